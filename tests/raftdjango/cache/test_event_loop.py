"""Async code can call the cache's synchronous methods."""

import asyncio
import threading

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.contrib.auth import aget_user, alogin
from django.contrib.auth.models import User
from django.contrib.sessions.backends import cached_db
from django.core.exceptions import SynchronousOnlyOperation
from django.db import connections, transaction
from django.http import HttpResponse
from django.template import Context, Template
from django.views.decorators.cache import cache_page

from raftdjango.backends.node_client import event_loops
from raftdjango.cache import event_loop
from raftdjango.consistency import at_least, last_write
from raftdjango.exceptions import ClusterUnavailable
from tests.raftdjango.cache.event_loop import on_a_loop

in_test_case = pytest.mark.django_db(databases=["default", "other"])
with_commits = pytest.mark.django_db(transaction=True, databases=["default", "other"])


@in_test_case
def test_cache_page_caches_an_async_view(cache, rf):
    bodies = iter(["first", "second"])

    @cache_page(3600)
    async def view(request):
        return HttpResponse(next(bodies))

    assert [async_to_sync(view)(rf.get("/")).content for _ in range(2)] == [b"first"] * 2


@in_test_case
def test_a_template_fragment_is_cached(cache):
    template = Template("{% load cache %}{% cache 3600 name %}{{ text }}{% endcache %}")
    assert [on_a_loop(template.render, Context({"text": text})) for text in "ab"] == ["a", "a"]


@in_test_case
def test_alogin_works_with_cached_db_sessions(cache, rf, settings):
    settings.SESSION_ENGINE = cached_db.__name__
    user = User.objects.create(username="ann")
    request = rf.get("/")
    request.session = cached_db.SessionStore()
    async_to_sync(alogin)(request, user)
    assert async_to_sync(aget_user)(request) == user


@in_test_case
def test_the_orm_is_still_protected(cache):
    with pytest.raises(SynchronousOnlyOperation):
        on_a_loop(cache.get_or_set, "count", User.objects.count)
    with pytest.raises(SynchronousOnlyOperation):
        on_a_loop(cache.set, "users", User.objects.all())


@in_test_case
def test_a_loop_on_the_tests_own_thread_shares_the_tests_entries(cache):
    async def increment():
        return cache.incr("key")

    cache.set("key", 1)
    assert asyncio.run(increment()) == cache.get("key") == 2


@in_test_case
def test_a_call_finishes_while_the_tests_thread_waits_for_the_loop(cache, monkeypatch):
    monkeypatch.setattr(event_loop, "CALLING_THREAD_TIMEOUT_S", 0)
    finished = threading.Event()

    async def increment():
        try:
            cache.incr("key")
        finally:
            finished.set()

    async def both():
        await asyncio.gather(sync_to_async(finished.wait)(), increment())

    cache.set("key", 1)
    async_to_sync(both)()
    assert cache.get("key") == 2


@with_commits
def test_a_write_finishes_while_the_lock_holder_waits_for_the_loop(
    cache, leave_no_tables, monkeypatch
):
    # As in production, the cache must not borrow this thread's connection.
    monkeypatch.setitem(event_loop.test_runner_connections, "other", connections["default"])
    cache.set("key", 1)
    monkeypatch.setattr(event_loops, "DEADLOCK_S", 0)
    with transaction.atomic("other"):
        cache.set("uncommitted", 1)
        assert on_a_loop(cache.get, "uncommitted") is None
        assert on_a_loop(cache.incr, "key") == 2
    assert cache.get_many(["key", "uncommitted"]) == {"key": 2, "uncommitted": 1}


@with_commits
def test_context_variables_pass_in_both_directions(cache, leave_no_tables):
    cache.set("key", 1)
    before = last_write("other")
    on_a_loop(cache.incr, "key")
    assert last_write("other") > before
    with at_least(10**9, using="other", timeout_s=0.01), pytest.raises(ClusterUnavailable):
        on_a_loop(cache.get, "key")
