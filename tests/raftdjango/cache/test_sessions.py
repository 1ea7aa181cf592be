"""Django's cached session engines neither lose a change nor revive a session that has ended."""

import sys
from importlib import import_module
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from asgiref.sync import async_to_sync
from django.contrib.sessions.backends import cached_db
from django.contrib.sessions.backends.base import UpdateError
from django.contrib.sessions.middleware import SessionMiddleware
from django.http import HttpResponse

from raftdjango.cache.database import CacheDatabase
from raftdjango.exceptions import ClusterUnavailable, CommitUncertain
from raftdjango.testing.faults import failed_wait, inject, unavailable, uncertain

pytestmark = [
    pytest.mark.django_db(databases=["default", "other"]),
    pytest.mark.usefixtures("cache"),
]

CACHE = "django.contrib.sessions.backends.cache"
CACHED_DB = "django.contrib.sessions.backends.cached_db"


class SessionStore(cached_db.SessionStore):
    """This class lets the tests use this module as a custom session engine."""

    cache_key_prefix = "shop.sessions"


def start_session(settings, engine):
    """Select an engine, and return its store class and the key of a saved session."""
    settings.SESSION_ENGINE = engine
    store = import_module(engine).SessionStore
    session = store()
    session["cart"] = [1]
    session.save()
    assert store(session.session_key)["cart"] == [1]
    return store, session.session_key


def request_with_session(rf, key, view):
    request = rf.get("/")
    request.COOKIES["sessionid"] = key
    return SessionMiddleware(view)(request)


def change_cart(request):
    request.session["cart"] = [2]
    return HttpResponse()


@pytest.mark.parametrize("engine", [CACHE, CACHED_DB])
def test_a_failed_logout_is_reported(settings, engine):
    store, key = start_session(settings, engine)
    with inject(unavailable, using="other"), pytest.raises(ClusterUnavailable):
        store(key).flush()
    store(key).flush()
    assert store(key).load() == {}


def test_a_change_that_the_cache_engine_cannot_save_returns_503(settings, rf):
    store, key = start_session(settings, CACHE)
    with inject(unavailable, times=None, using="other"):
        assert request_with_session(rf, key, change_cart).status_code == 503
    assert store(key)["cart"] == [1]
    assert request_with_session(rf, key, change_cart).status_code == 200
    assert store(key)["cart"] == [2]


@pytest.mark.parametrize(
    "read", [lambda session: session.get("cart"), lambda s: async_to_sync(s.aget)("cart")]
)
def test_a_session_that_cannot_be_read_does_not_end(settings, read):
    store, key = start_session(settings, CACHE)
    session = store(key)
    with inject(failed_wait, times=None, using="other"), pytest.raises(ClusterUnavailable):
        read(session)
    assert read(session) == [1]
    assert read(store("missing" * 4)) is None


def test_an_asynchronous_save_reports_an_uncertain_commit(settings):
    store, key = start_session(settings, CACHE)
    session = store(key)
    session["cart"] = [2]
    with inject(uncertain, using="other"), pytest.raises(CommitUncertain):
        async_to_sync(session.asave)()


def test_an_unchanged_session_is_served_during_an_outage(settings, rf):
    settings.SESSION_SAVE_EVERY_REQUEST = True
    _, key = start_session(settings, CACHE)
    with inject(unavailable, times=None, using="other"):
        response = request_with_session(rf, key, lambda r: HttpResponse(str(r.session["cart"])))
    assert (response.status_code, response.content) == (200, b"[1]")


def test_a_save_after_a_stale_read_does_not_undo_a_logout(settings, cache, monkeypatch):
    store, key = start_session(settings, CACHE)
    session = store(key)
    session["cart"] = [2]
    store(key).flush()
    with monkeypatch.context() as patch, pytest.raises(UpdateError):
        patch.setattr(cache, "get", lambda key: {"cart": [1]})  # This machine is behind.
        session.save()
    assert store(key).load() == {}


@pytest.mark.parametrize("engine", [CACHED_DB, __name__])
def test_cached_db_is_current_after_an_outage_of_the_cache(settings, rf, monkeypatch, engine):
    store, key = start_session(settings, engine)
    with monkeypatch.context() as patch:
        patch.setattr(CacheDatabase, "write", Mock(side_effect=ClusterUnavailable("No majority.")))
        assert request_with_session(rf, key, change_cart).status_code == 200
    assert store(key)["cart"] == [2]


def test_a_stale_load_by_cached_db_does_not_undo_a_logout(settings, monkeypatch):
    store, key = start_session(settings, CACHED_DB)
    stale_row = store.get_model_class().objects.get(pk=key)
    store(key).flush()
    behind = store(key)
    monkeypatch.setattr(behind, "_get_session_from_db", lambda: stale_row)
    assert behind.load() == {"cart": [1]}
    assert store(key).load() == {}


@pytest.mark.parametrize("engine", [CACHE, CACHED_DB])
def test_other_keys_are_not_affected(settings, cache, engine):
    settings.SESSION_ENGINE = engine
    cache.set(7, "old")
    assert cache.get(7) == "old"


def test_an_engine_with_a_computed_key_prefix_does_not_break_the_cache(
    settings, cache, monkeypatch
):
    class TenantStore(cached_db.SessionStore):
        @property
        def cache_key_prefix(self):
            return "tenant.sessions"

    monkeypatch.setitem(sys.modules, "tenant_sessions", SimpleNamespace(SessionStore=TenantStore))
    settings.SESSION_ENGINE = "tenant_sessions"
    cache.set("page", "text")
    assert cache.get("page") == "text"
