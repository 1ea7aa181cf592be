"""Finds the replicated databases that hold the sessions."""

from __future__ import annotations

from importlib import import_module
from typing import Any

from django.conf import settings
from django.contrib.sessions.backends import cache, cached_db, db
from django.core.cache import caches
from django.core.cache.backends.db import DatabaseCache
from django.db import router

from raftdjango.conf import followed_alias, replicated_aliases


def session_aliases() -> set[str]:
    """Return the replicated databases from which the project's session engine reads."""
    store = import_module(settings.SESSION_ENGINE).SessionStore
    aliases = set()
    if _extends(store, db.SessionStore):
        aliases.add(router.db_for_read(store.get_model_class()))
    if _extends(store, cache.SessionStore, cached_db.SessionStore):
        aliases.add(_cache_alias(caches[settings.SESSION_CACHE_ALIAS]))
    return {followed_alias(alias) for alias in aliases}.intersection(replicated_aliases())


def _extends(store: object, *engines: type) -> bool:
    return isinstance(store, type) and issubclass(store, engines)


def _cache_alias(backend: Any) -> str:
    """Return the database of a cache, or an empty string if the cache uses none."""
    if isinstance(backend, DatabaseCache):
        return router.db_for_read(backend.cache_model_class)
    # `isinstance()` would import `ReplicatedCache` into projects that don't use it.
    return getattr(getattr(backend, "_database", None), "alias", "")
