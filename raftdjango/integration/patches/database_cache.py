"""Patches that make `DatabaseCache` store a value or raise, as `ReplicatedCache` does.

Django ignores database errors from `set()`, `add()` and `touch()`, so an outage would silently lose
a one-time code. Only the writes that a caller can do without may be skipped: recognized refills
(see `cache/failures.py`), and the deletion of expired entries by a read.

The `cache` session engine likewise ignores errors from reads, with either cache.
"""

from __future__ import annotations

import functools
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

from django.conf import settings
from django.core.cache import caches
from django.core.cache.backends.base import DEFAULT_TIMEOUT
from django.core.cache.backends.db import DatabaseCache
from django.db import DatabaseError, connections, router
from django.utils import timezone
from django.utils.module_loading import import_string

from raftdjango.conf import replicated_aliases

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

# Every project loads this module, but few need `raftdjango.cache`, so the functions import it.

_is_reading = ContextVar("raftdjango_cache_is_reading", default=False)
_refilled_key: ContextVar[str | None] = ContextVar("raftdjango_cache_refilled_key", default=None)


def is_replicated() -> bool:
    """Return whether `CACHES` may contain a cache that uses a replicated database."""
    return any(map(_may_be_replicated, settings.CACHES.values()))


def _may_be_replicated(options: dict[str, Any]) -> bool:
    backend: Any = object
    with suppress(Exception):  # Django reports an invalid BACKEND when the cache is first used.
        backend = import_string(options["BACKEND"])
    if not (isinstance(backend, type) and issubclass(backend, DatabaseCache)):
        return hasattr(backend, "_update_atomically")  # This identifies `ReplicatedCache`.
    try:
        model = DatabaseCache(options.get("LOCATION", ""), {}).cache_model_class
        # Create a new router because, during `override_settings()`, the global `router` may still
        # be using the previous value of DATABASE_ROUTERS.
        return type(router)().db_for_write(model) in replicated_aliases()
    except Exception:  # Some routers work only during a request, so assume a replicated database.
        return True


def _replicated_alias(cache: DatabaseCache) -> str | None:
    alias = router.db_for_write(cache.cache_model_class)
    return alias if alias in replicated_aliases() else None


# -- Writes ---------------------------------------------------------------------------------------


def store_or_raise(base_set: Callable[..., bool]) -> Callable[..., bool]:
    """Wrap `_base_set()` to raise the errors that it ignores, unless the write is a refill."""

    @functools.wraps(base_set)
    def wrapper(
        cache: DatabaseCache, mode: str, key: str, value: Any, timeout: Any = DEFAULT_TIMEOUT
    ) -> bool:
        from raftdjango.cache.failures import PAGE_KEY_PREFIXES, FailurePolicy

        write = functools.partial(base_set, cache, mode, key, value, timeout)
        alias = _replicated_alias(cache)
        if alias is None:
            return write()
        is_page = key.startswith(tuple(map(cache.make_key, PAGE_KEY_PREFIXES)))
        if (mode == "set" and is_page) or (mode == "add" and key == _refilled_key.get()):
            return FailurePolicy(alias).try_refill(functools.partial(_write, alias, write))
        return _write(alias, write)

    return wrapper


def _write(alias: str, write: Callable[[], bool]) -> bool:
    """Call `_base_set()`, and raise any error of its statements or its commit."""
    from raftdjango.cache import known_outages
    from raftdjango.transaction import atomic_retry

    connection = connections[alias]

    def write_or_raise() -> bool:
        errors: list[DatabaseError] = []

        def record_error(execute: Callable[..., Any], *args: Any) -> Any:
            try:
                return execute(*args)
            except DatabaseError as error:
                errors.append(error)
                raise

        with connection.execute_wrapper(record_error):
            is_stored = write()
        if errors and not is_stored:
            raise errors[0]
        return is_stored

    with known_outages.writing(alias):
        if not connection.get_autocommit():
            return write_or_raise()
        # An outer transaction moves the commit out of the reach of Django's error handler. It takes
        # the lock at once, because Django's count of the entries would conflict with any insertion.
        return atomic_retry(alias, exclusive_after=0)(write_or_raise)()


@contextmanager
def _refilling(full_key: str) -> Iterator[None]:
    token = _refilled_key.set(full_key)
    try:
        yield
    finally:
        _refilled_key.reset(token)


def recognize_refill(get_or_set: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `get_or_set()` to treat its write as a refill."""

    @functools.wraps(get_or_set)
    def wrapper(
        cache: DatabaseCache,
        key: Any,
        default: Any,
        timeout: Any = DEFAULT_TIMEOUT,
        version: int | None = None,
    ) -> Any:
        with _refilling(cache.make_key(key, version)):
            return get_or_set(cache, key, default, timeout, version)

    return wrapper


def recognize_async_refill(aget_or_set: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `aget_or_set()` in the same way as `recognize_refill()`."""

    @functools.wraps(aget_or_set)
    async def wrapper(
        cache: DatabaseCache,
        key: Any,
        default: Any,
        timeout: Any = DEFAULT_TIMEOUT,
        version: int | None = None,
    ) -> Any:
        with _refilling(cache.make_key(key, version)):
            return await aget_or_set(cache, key, default, timeout, version)

    return wrapper


# -- Reads ----------------------------------------------------------------------------------------


def track_reads(get_many: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `get_many()` to record that a read is in progress."""

    @functools.wraps(get_many)
    def wrapper(cache: DatabaseCache, keys: Iterable[Any], version: int | None = None) -> Any:
        token = _is_reading.set(True)
        try:
            return get_many(cache, keys, version)
        finally:
            _is_reading.reset(token)

    return wrapper


def best_effort_expiry(delete_many: Callable[..., bool]) -> Callable[..., bool]:
    """Wrap `_base_delete_many()` to ignore cluster errors when a read deletes expired entries.

    An explicit call to `delete()` still raises these errors.
    """

    @functools.wraps(delete_many)
    def wrapper(cache: DatabaseCache, keys: list[str]) -> bool:
        alias = _replicated_alias(cache) if keys and _is_reading.get() else None
        if alias is None:
            return delete_many(cache, keys)
        from raftdjango.cache.failures import FailurePolicy

        table = cache._table  # type: ignore[attr-defined]
        return FailurePolicy(alias).try_refill(lambda: _delete_expired(alias, table, keys))

    return wrapper


def _delete_expired(alias: str, table: str, keys: list[str]) -> None:
    """Delete entries, unless another process has stored a new value since they were read."""
    from raftdjango.cache import known_outages

    connection = connections[alias]
    sql = (
        f"DELETE FROM {connection.ops.quote_name(table)} "  # noqa: S608
        f"WHERE cache_key IN ({', '.join(['%s'] * len(keys))}) AND expires < %s"
    )
    with known_outages.writing(alias), connection.cursor() as cursor:
        cursor.execute(sql, [*keys, connection.ops.adapt_datetimefield_value(timezone.now())])


def keep_session(load: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap the `cache` engine's `load()`, which ends the visitor's session if its read fails."""

    @functools.wraps(load)
    def wrapper(session: Any) -> Any:
        cache = caches[settings.SESSION_CACHE_ALIAS]
        with _raising_only_database_errors():
            if (data := cache.get(session.cache_key)) is not None:
                return data
        return load(session)

    return wrapper


def keep_session_async(aload: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `aload()` in the same way as `keep_session()`."""

    @functools.wraps(aload)
    async def wrapper(session: Any) -> Any:
        cache = caches[settings.SESSION_CACHE_ALIAS]
        with _raising_only_database_errors():
            if (data := await cache.aget(await session.acache_key())) is not None:
                return data
        return await aload(session)

    return wrapper


@contextmanager
def _raising_only_database_errors() -> Iterator[None]:
    try:
        yield
    except Exception as error:  # For example, Memcached rejects a malformed session key.
        if isinstance(error, DatabaseError):
            raise
