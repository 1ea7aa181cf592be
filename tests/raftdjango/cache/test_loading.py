"""A value that the current code cannot load is a miss, but still counts as a lock."""

import uuid
from importlib import import_module
from operator import getitem
from unittest import mock

import pytest
from asgiref.sync import async_to_sync
from celery.exceptions import SoftTimeLimitExceeded
from django.contrib.sessions.backends.cache import SessionStore
from django.db.models.base import model_unpickle
from django.http import HttpResponse
from django.views.decorators.cache import cache_page

from raftdjango.cache import ReplicatedCache
from raftdjango.exceptions import ClusterUnavailable

pytestmark = [pytest.mark.extended, pytest.mark.django_db(databases=["default", "other"])]


class LoadedBy:
    """A value that is unpickled by calling a function."""

    def __init__(self, function, *args):
        self.call = (function, args)

    def __reduce__(self):
        return self.call


RENAMED_MODEL = LoadedBy(model_unpickle, ("auth", "Team"))


@pytest.fixture
def outdated(cache):
    cache.set("key", RENAMED_MODEL)
    return cache


@pytest.mark.parametrize(
    ("value", "reason"),
    [
        (RENAMED_MODEL, "'Team' model"),
        (LoadedBy(import_module, "moved_away"), "moved_away"),
        (LoadedBy(getattr, object, "Renamed"), "Renamed"),
        (LoadedBy(uuid.SafeUUID, "secret"), "ValueError"),
        (LoadedBy(getitem, {}, "secret"), "KeyError"),
        (LoadedBy(object, "secret"), "TypeError"),
    ],
)
def test_reads_miss_and_log_neither_the_key_nor_the_value(cache, caplog, value, reason):
    cache.set_many({"secret": value, "other": None})
    assert cache.get("secret", 1) == 1
    assert cache.get_many(["secret", "other"]) == {"other": None}
    assert "secret" not in cache
    assert "other" in cache
    assert not async_to_sync(cache.ahas_key)("secret")
    assert async_to_sync(cache.aget)("secret") is None
    assert reason in caplog.text
    assert "secret" not in caplog.text


REPLACEMENTS = {
    "get_or_set": lambda cache: cache.get_or_set("key", 1),
    "aget_or_set": lambda cache: async_to_sync(cache.aget_or_set)("key", 1),
    "fill": lambda cache: ReplicatedCache("other", {"OPTIONS": {"FILL_ONLY": True}}).add("key", 1),
    "counter": lambda cache: cache.incr("key", ignore_key_check=True),
    "throttle": lambda cache: cache._update_atomically("key", lambda old: old or 1, 60),
}


@pytest.mark.parametrize("name", REPLACEMENTS)
def test_the_value_can_be_replaced(outdated, name):
    REPLACEMENTS[name](outdated)
    assert outdated.get("key") == 1


def test_add_respects_the_lock_of_another_release(outdated):
    assert outdated.get("key") is None
    assert not outdated.add("key", 1)
    assert not outdated.set("key", 1, nx=True)
    assert outdated.delete("key")
    assert outdated.add("key", 1)


def test_incr_says_how_to_replace_the_value(outdated):
    with pytest.raises(ValueError, match=r"use set\(\)"):
        outdated.incr("key")
    outdated.set("key", 1)
    assert outdated.incr("key") == 2


@pytest.mark.parametrize("error", [ClusterUnavailable, SoftTimeLimitExceeded, MemoryError])
def test_errors_that_are_unrelated_to_the_value_are_raised(outdated, error):
    with mock.patch("django.db.models.base.model_unpickle", side_effect=error):
        with pytest.raises(error):
            outdated.get("key")
        with pytest.raises(error):
            outdated.get_many(["key"])


def test_a_page_is_rendered_and_cached_again(cache, rf):
    old_page = HttpResponse("old")
    old_page.team = RENAMED_MODEL
    pages = iter([old_page, HttpResponse("new")])
    view = cache_page(60)(lambda request: next(pages))
    assert [view(rf.get("/")).content for _ in range(3)] == [b"old", b"new", b"new"]


def test_a_visitor_gets_a_new_session(cache, settings, caplog):
    settings.SESSION_ENGINE = SessionStore.__module__
    old = SessionStore()
    old["team"] = RENAMED_MODEL
    old.save()
    new = SessionStore(old.session_key)
    new["visits"] = 1
    new.save()
    assert SessionStore(new.session_key).load() == {"visits": 1}
    assert "could not be loaded" in caplog.text
    assert old.session_key not in caplog.text
