"""Patches that keep `DatabaseCache` reads working while the cluster has no majority.

Reading from this cache can cause writes: `get()` deletes expired entries, and `cache_page` stores
the page after every cache miss. Django ignores errors from `set()`, but the call still blocks until
the write fails. Errors from the other writes are propagated. Any of these failures would also abort
an enclosing transaction. As with `ReplicatedCache`, a `set()` that fails deletes its key later.
"""

from __future__ import annotations

import functools
import pickle
from contextlib import suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

from django.conf import settings
from django.core.cache.backends.base import DEFAULT_TIMEOUT
from django.core.cache.backends.db import DatabaseCache
from django.db import connections, router
from django.utils.module_loading import import_string

from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.conf import replicated_aliases
from raftdjango.exceptions import ClusterUnavailable, CommitUncertain, TransactionConflict

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from raftdjango.cache.django_table import DjangoCacheTable

_is_reading = ContextVar("raftdjango_cache_is_reading", default=False)


def is_replicated() -> bool:
    """Return whether `CACHES` may contain a `DatabaseCache` that uses a replicated database."""
    return any(map(_may_be_replicated, settings.CACHES.values()))


def _may_be_replicated(options: dict[str, Any]) -> bool:
    backend: Any = object
    with suppress(Exception):  # Django reports an invalid BACKEND when the cache is first used.
        backend = import_string(options["BACKEND"])
    if not (isinstance(backend, type) and issubclass(backend, DatabaseCache)):
        return False
    try:
        model = DatabaseCache(options.get("LOCATION", ""), {}).cache_model_class
        # Create a new router because, during `override_settings()`, the global `router` may still
        # be using the previous value of DATABASE_ROUTERS.
        return type(router)().db_for_write(model) in replicated_aliases()
    except Exception:  # Some routers work only during a request, so assume a replicated database.
        return True


def _is_read_only(alias: str) -> bool:
    """Return whether the local raftnode is rejecting all writes to a database."""
    with suppress(ClusterUnavailable):
        status = replication_of(connections[alias]).client.status(timeout_s=0)
        return bool(status.get("read_only"))
    return False


def _replicated_table(cache: DatabaseCache) -> DjangoCacheTable | None:
    """Return the cache's table, or None if it is not in a replicated database."""
    # Every project loads this module, but few need the package that this import loads.
    from raftdjango.cache.django_table import DjangoCacheTable

    alias = router.db_for_write(cache.cache_model_class)
    if alias not in replicated_aliases():
        return None
    return DjangoCacheTable(alias, cache._table)  # type: ignore[attr-defined]


def _try_write(table: DjangoCacheTable, write: Callable[[], bool]) -> bool:
    with suppress(ClusterUnavailable, CommitUncertain, TransactionConflict):
        if not _is_read_only(table.alias):
            with table.writing():
                return write()
    return False


def best_effort(base_set: Callable[..., bool]) -> Callable[..., bool]:
    """Wrap `_base_set()` to return False if the cluster cannot accept writes."""

    @functools.wraps(base_set)
    def wrapper(
        cache: DatabaseCache, mode: str, key: str, value: Any, timeout: Any = DEFAULT_TIMEOUT
    ) -> bool:
        write = functools.partial(base_set, cache, mode, key, value, timeout)
        table = _replicated_table(cache)
        if table is None:
            return write()
        is_stored = _try_write(table, write)
        if mode == "set" and not is_stored:
            expires = cache.get_backend_timeout(timeout)
            table.record_skipped_set(key, pickle.dumps(value, cache.pickle_protocol), expires)
        return is_stored

    return wrapper


def track_reads(get_many: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `get_many()` to record that a read is in progress, and to omit outdated values."""

    @functools.wraps(get_many)
    def wrapper(cache: DatabaseCache, keys: Iterable[Any], version: int | None = None) -> Any:
        table = _replicated_table(cache)
        if table is None or not keys:
            return get_many(cache, keys, version)
        token = _is_reading.set(True)
        try:
            if table.skipped_sets.are_pending():
                keys = [key for key in keys if not table.is_outdated(cache.make_key(key, version))]
            return get_many(cache, keys, version)
        finally:
            _is_reading.reset(token)

    return wrapper


def omit_outdated(has_key: Callable[..., bool]) -> Callable[..., bool]:
    """Wrap `has_key()` to agree with `get_many()`."""

    @functools.wraps(has_key)
    def wrapper(cache: DatabaseCache, key: Any, version: int | None = None) -> bool:
        table = _replicated_table(cache)
        if table is None:
            return has_key(cache, key, version)
        is_pending = table.skipped_sets.are_pending()
        if is_pending and table.is_outdated(cache.make_key(key, version)):
            return False
        return has_key(cache, key, version)

    return wrapper


def best_effort_expiry(delete_many: Callable[..., bool]) -> Callable[..., bool]:
    """Wrap `_base_delete_many()` to ignore cluster errors when a read deletes expired entries.

    An explicit call to `delete()` still raises these errors.
    """

    @functools.wraps(delete_many)
    def wrapper(cache: DatabaseCache, keys: list[str]) -> bool:
        table = _replicated_table(cache) if keys else None
        if table is None:
            return delete_many(cache, keys)
        if _is_reading.get():
            return _try_write(table, functools.partial(delete_many, cache, keys))
        with table.writing():
            return delete_many(cache, keys)

    return wrapper
