"""Recognizes the keys of Django's cached session engines, for which `set()` needs special care.

Before it saves, the `cache` engine checks with `get()` that the session still exists. A logout on
another machine can follow that read, and the save would undo it. The cache therefore repeats the
check while it holds the write lock.

The `cached_db` engine cannot keep a replicated cache correct. It ignores all errors from `set()`,
and it fills the cache from a read that may predate a logout. Either leaves an outdated session in
the cache until it expires. The cache therefore stores nothing for this engine, which then reads
every session from the local database, as the `db` engine does.
"""

from __future__ import annotations

from enum import Enum, auto
from functools import cache
from importlib import import_module

from django.conf import settings
from django.contrib.sessions.backends import cache as cache_engine
from django.contrib.sessions.backends import cached_db


class SessionEngine(Enum):
    """The session engines that use a cache. A project's engine may be a subclass of either."""

    CACHE = auto()
    CACHED_DB = auto()


def engine_of(key: object) -> SessionEngine | None:
    """Return the project's session engine if `key` is one of its keys, or else None."""
    engine, prefix = _engine_and_key_prefix(settings.SESSION_ENGINE)
    # A subclass may compute its prefix in a property, whose value is not available on the class.
    if prefix and isinstance(prefix, str) and isinstance(key, str) and key.startswith(prefix):
        return engine
    return None


def session_key_prefix() -> str | None:
    """Return the prefix of the keys of sessions, or None if there is no known prefix."""
    _, prefix = _engine_and_key_prefix(settings.SESSION_ENGINE)
    return prefix if prefix and isinstance(prefix, str) else None


@cache
def _engine_and_key_prefix(module_name: str) -> tuple[SessionEngine | None, object]:
    store = import_module(module_name).SessionStore
    if isinstance(store, type) and issubclass(store, cached_db.SessionStore):
        return SessionEngine.CACHED_DB, store.cache_key_prefix
    if isinstance(store, type) and issubclass(store, cache_engine.SessionStore):
        return SessionEngine.CACHE, store.cache_key_prefix
    return None, ""
