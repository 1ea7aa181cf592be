"""Patches Django's `DatabaseCache` so that reading through it needs no majority.

That cache writes while it reads: `get()` deletes expired entries, and `cache_page` stores each page
that it has missed. Django already lets a failed `set()` pass, but waits for it, and lets the other
writes raise. Inside a transaction, any of them would end that transaction.
"""

from __future__ import annotations

import functools
from contextlib import suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

from django.conf import settings
from django.core.cache.backends.db import DatabaseCache
from django.db import connections, router
from django.utils.module_loading import import_string

from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.conf import replicated_aliases
from raftdjango.exceptions import ClusterUnavailable, CommitUncertain

if TYPE_CHECKING:
    from collections.abc import Callable

_is_reading = ContextVar("raftdjango_cache_is_reading", default=False)


def is_replicated() -> bool:
    """Return whether one of `CACHES` may be a `DatabaseCache` in a replicated database."""
    return any(map(_may_be_replicated, settings.CACHES.values()))


def _may_be_replicated(options: dict[str, Any]) -> bool:
    backend: Any = object
    with suppress(Exception):  # Django reports such a setting when the cache is used.
        backend = import_string(options["BACKEND"])
    if not (isinstance(backend, type) and issubclass(backend, DatabaseCache)):
        return False
    try:
        model = DatabaseCache(options.get("LOCATION", ""), {}).cache_model_class
        # Django's own `router` may still have the routers from before `override_settings()`.
        return type(router)().db_for_write(model) in replicated_aliases()
    except Exception:  # A router may be able to answer only during a request.
        return True


def _is_read_only(cache: DatabaseCache) -> bool:
    """Return whether this machine's raftnode refuses all writes to the cache's database."""
    alias = router.db_for_write(cache.cache_model_class)
    if alias in replicated_aliases():
        with suppress(ClusterUnavailable):
            return bool(
                replication_of(connections[alias]).client.status(timeout_s=0).get("read_only")
            )
    return False


def if_possible(write: Callable[..., bool]) -> Callable[..., bool]:
    """Wrap a method of the cache so that it returns False if the cluster takes no writes."""

    @functools.wraps(write)
    def tried(cache: DatabaseCache, *args: Any, **kwargs: Any) -> bool:
        with suppress(ClusterUnavailable, CommitUncertain):
            return not _is_read_only(cache) and write(cache, *args, **kwargs)
        return False

    return tried


def reading(get_many: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `get_many()` so that `deleting` can tell its deletions from the project's."""

    @functools.wraps(get_many)
    def read(*args: Any, **kwargs: Any) -> Any:
        token = _is_reading.set(True)
        try:
            return get_many(*args, **kwargs)
        finally:
            _is_reading.reset(token)

    return read


def deleting(delete_many: Callable[..., bool]) -> Callable[..., bool]:
    """Let only the deletion of expired entries fail silently, and not the project's `delete()`."""
    delete_expired = if_possible(delete_many)

    @functools.wraps(delete_many)
    def delete(cache: DatabaseCache, keys: list[str]) -> bool:
        return (delete_expired if keys and _is_reading.get() else delete_many)(cache, keys)

    return delete
