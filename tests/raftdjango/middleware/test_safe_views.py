"""Under `ATOMIC_REQUESTS`, a safe view runs once, and locks first if it has recently written."""

from __future__ import annotations

import threading
from unittest import mock

import pytest
from asgiref.sync import async_to_sync
from django.db import connection, connections, transaction
from django.db.models import F
from django.http import HttpResponse
from django.test import AsyncClient, Client
from django.urls import path

from raftdjango.backends.sqlite3.safe_requests import CREDIT_MAX, CREDIT_PER_WRITE
from tests.support.backend.block_support import balance, create, has_lock
from tests.support.backend.helpers import elsewhere, together
from tests.support.backend.models import Account

pytestmark = [
    pytest.mark.django_db(transaction=True, databases=["default", "other"]),
    pytest.mark.urls(__name__),
]

publish = mock.Mock()
"""A side effect that leaves no trace, like a command on an open Redis connection."""


def count_visit():
    Account.objects.update(balance=F("balance") + 1)


def page(request, slug):
    """Serve every page, as Wagtail does. The response says whether the first query has locked."""
    if "locked" in request.GET:
        Account.objects.select_for_update().get()
    account = Account.objects.get()
    was_locked = has_lock()
    publish()
    if "count" in request.GET:
        account.balance += 1
        account.save()
    if "later" in request.GET:
        transaction.on_commit(transaction.atomic(count_visit))
    if "other" in request.GET:
        Account.objects.using("other").create(name=slug)
    return HttpResponse(str(was_locked))


urlpatterns = [path("another/<slug>", page), path("<slug>", page)]


@pytest.fixture(autouse=True)
def site(settings):
    settings.MIDDLEWARE = ["raftdjango.middleware.ClusterErrorMiddleware"]
    settings.RAFTDJANGO = {"KEEP_LOCK": True}
    publish.reset_mock(side_effect=True)
    create("ada")
    with mock.patch.dict(connection.settings_dict, ATOMIC_REQUESTS=True):
        yield


def locks_first(url, **options):
    return {b"True": True, b"False": False}[Client().get(url, **options).content]


def be_overtaken():
    """Let another visitor count between the view's read and its write, unless it has the lock."""
    publish.side_effect = lambda: has_lock() or elsewhere(count_visit)


async def get_async(url):
    return await AsyncClient().get(url)


@pytest.mark.parametrize("get", [lambda url: Client().get(url), async_to_sync(get_async)])
def test_conflict_repeats_nothing_and_protects_the_next_request(get):
    be_overtaken()
    response = get("/home?count")
    assert (response.status_code, publish.call_count, balance()) == (503, 1, 1)
    assert "Retry-After" not in response
    assert get("/home?count").status_code == 200
    assert (publish.call_count, balance()) == (2, 2)


@pytest.mark.parametrize("url", ["/home?count", "/token-{}?count"])
def test_simultaneous_visitors_of_a_view_that_has_written_each_publish_once(url):
    Client().get(url.format("first"))
    all_have_read = threading.Barrier(4)
    publish.side_effect = lambda: has_lock() or all_have_read.wait(60)
    assert together(lambda number: Client().get(url.format(number)).status_code, 4) == [200] * 4
    assert (publish.call_count, balance()) == (5, 5)


def test_page_that_has_written_keeps_the_lock_as_a_post_does():
    modes = []
    publish.side_effect = lambda: modes.append(connection.replication.transaction.state.mode)
    Client().get("/home?count")
    Client().get("/home")
    Client().post("/home")
    assert modes[0] != modes[1] == modes[2]


@pytest.mark.parametrize(("writes", "turns"), [(0, 0), (1, CREDIT_PER_WRITE), (8, CREDIT_MAX)])
def test_page_that_rarely_writes_soon_stops_locking(writes, turns):
    for _ in range(writes):
        Client().get("/home?count")
    assert [locks_first("/home") for _ in range(turns + 2)] == [True] * turns + [False] * 2


def test_page_that_always_writes_does_not_make_its_views_other_pages_lock():
    assert not locks_first("/about")
    Client().get("/counter?count")
    new_pages = []
    for number in range(CREDIT_PER_WRITE + 2):
        assert locks_first("/counter?count")
        assert not locks_first("/about")
        new_pages.append(locks_first(f"/page-{number}"))
        assert not locks_first(f"/page-{number}")
    assert new_pages == [True] * CREDIT_PER_WRITE + [False] * 2


def test_write_does_not_affect_other_views_or_sites(settings):
    settings.ALLOWED_HOSTS = ["*"]
    assert not locks_first("/home", headers={"Host": "other.test"})
    Client().get("/home?count")
    assert not locks_first("/another/home")
    assert not locks_first("/home", headers={"Host": "other.test"})


@pytest.mark.parametrize(
    ("method", "url"), [("POST", "/home?count"), ("GET", "/home?later"), ("GET", "/home?other")]
)
def test_only_a_write_in_the_same_safe_transaction_counts(monkeypatch, method, url):
    monkeypatch.setitem(connections.settings["other"], "ATOMIC_REQUESTS", value=True)
    assert Client().generic(method, url).status_code == 200
    assert not locks_first("/home")


def test_conflict_before_any_write_also_protects_the_next_request():
    def overtake_and_lock():
        if not has_lock():
            elsewhere(count_visit)
        Account.objects.select_for_update().get()

    publish.side_effect = overtake_and_lock
    assert [Client().get("/home").status_code for _ in range(2)] == [503, 200]


def test_row_lock_protects_even_the_first_request():
    be_overtaken()
    assert Client().get("/home?locked&count").status_code == 200


def test_retry_middleware_repeats_the_view_for_a_project_that_asks(settings):
    settings.MIDDLEWARE = [*settings.MIDDLEWARE, "raftdjango.middleware.RetryMiddleware"]
    be_overtaken()
    assert Client().get("/home?count").status_code == 200
    assert publish.call_count == 2
