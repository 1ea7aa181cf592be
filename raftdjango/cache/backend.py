"""Implements Django's cache API on a replicated database.

As with Redis, a write either takes effect or raises. Only a recognized refill may be skipped: a
page, a template fragment, `get_or_set()`, or a value that a `FILL_ONLY` cache has missed (see
`failures.py`). `sessions.py` explains why `set()` treats sessions differently.
"""

from __future__ import annotations

import logging
import pickle
from functools import partial
from typing import TYPE_CHECKING, Any

from asgiref.sync import sync_to_async
from django.contrib.sessions.backends.base import UpdateError
from django.core.cache.backends.base import DEFAULT_TIMEOUT
from django.db import DatabaseError
from django.utils.functional import cached_property

from raftdjango.backends.node_client.consistency_scopes import is_explicitly_local, unchecked
from raftdjango.backends.sqlite3.fences import unfenced
from raftdjango.cache import loading, refills, tables
from raftdjango.cache.database import CacheDatabase
from raftdjango.cache.failures import VIEW_KEY_PREFIX, FailurePolicy, is_page_key
from raftdjango.cache.options import ENTRIES_MIN, ENTRY_BYTES_MAX, parse_location, parse_options
from raftdjango.cache.redis_methods import RedisMethods
from raftdjango.cache.sessions import SessionEngine, engine_of
from raftdjango.exceptions import CommitUncertain

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from raftdjango.cache.tables import CacheWriter

logger = logging.getLogger("raftdjango.cache")

BATCH_BYTES_MAX = 1024 * 1024
"""`set_many()` starts a new transaction after it has stored this many bytes."""
_MISSING = object()


class ValueTooLarge(ValueError):
    """A value exceeds the cache's size limit for a single entry. The cache was not changed."""


class ReplicatedCache(RedisMethods):
    """A cache that all machines share. Reads are local, and writes are atomic and replicated."""

    def __init__(self, location: str, params: dict[str, Any]) -> None:
        # Validate the settings on first use. Django's system checks create every cache, and an
        # exception here would hide their messages.
        super().__init__({**params, "OPTIONS": {}})
        self._location = location
        self._options = params.get("OPTIONS", {})
        self._reverse_key_function = params.get("REVERSE_KEY_FUNCTION")

    @cached_property
    def _database(self) -> CacheDatabase:
        return CacheDatabase(parse_location(self._location), parse_options(self._options))

    @cached_property
    def _failures(self) -> FailurePolicy:
        return FailurePolicy(self._database.alias)

    # -- Reads ---------------------------------------------------------------------------------

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        """Return the value from this machine's database, or `default` if there is none."""
        value = self._read(key, version)
        return default if value is _MISSING else value

    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        """Return the values that this machine's database has for the keys."""
        full_keys = {key: self.make_and_validate_key(key, version) for key in keys}
        try:
            values = self._database.read_many(full_keys.values()) if full_keys else {}
        except DatabaseError as error:
            if not (all(map(self._is_fill, full_keys)) and self._failures.hides(error)):
                raise
            return {}
        found = {
            key: _load_or_miss(full_key, values[full_key]) for key, full_key in full_keys.items()
        }
        return {key: value for key, value in found.items() if value is not _MISSING}

    def has_key(self, key: Any, version: int | None = None) -> bool:
        """Return whether `get()` would find a value for the key."""
        return self._read(key, version) is not _MISSING

    def _read(self, key: Any, version: int | None, *, is_fill: bool = False) -> Any:
        full_key = self.make_and_validate_key(key, version)
        try:
            data = self._database.read(full_key)
        except DatabaseError as error:
            if not ((is_fill or self._is_fill(key)) and self._failures.hides(error)):
                raise
            return _MISSING
        return _load_or_miss(full_key, data)

    def _is_fill(self, key: Any) -> bool:
        """Return whether the caller is known to be able to compute a key's value again."""
        return is_page_key(key) or (self._database.options.fill_only and engine_of(key) is None)

    # -- Writes --------------------------------------------------------------------------------

    def set(  # type: ignore[override]
        self,
        key: Any,
        value: Any,
        timeout: Any = DEFAULT_TIMEOUT,
        version: int | None = None,
        *,
        nx: bool = False,
        xx: bool = False,
    ) -> bool | None:
        """Store a value, or raise an exception.

        As in django-redis, `nx` requires that the key is missing, and `xx` requires that it exists.
        Such a conditional write returns whether it stored the value.
        """
        full_key = self.make_and_validate_key(key, version)
        if nx and xx:
            raise ValueError("set() was called with both nx and xx. Pass only one of them.")
        if nx:
            return self._add(full_key, self._serialize(full_key, value), timeout, is_fill=False)
        if xx:
            return self._store_if(full_key, self._serialize(full_key, value), timeout, exists=True)
        session_engine = engine_of(key)
        if session_engine is SessionEngine.CACHE:
            self._update_session(full_key, self._serialize(full_key, value), timeout)
        elif is_page_key(key):
            self._set_page(key, full_key, value, timeout)
        elif session_engine is None:
            self._set_values({full_key: key}, {key: value}, timeout)
        return None

    def _set_page(self, key: str, full_key: str, value: Any, timeout: Any) -> None:
        data = self._serialize_if_it_fits(full_key, value, is_fill=True)
        if refills.take_stale_keys({full_key: value}, is_fill=True):
            return
        # If Django misses a page's list of headers, it stores the page without looking it up.
        if key.startswith(VIEW_KEY_PREFIX) and refills.is_outdated():
            refills.log_stale_value(full_key, is_fill=True)
        elif data is not None:
            store = partial(self._store_all, {full_key: data}, timeout, is_fill=True)
            self._failures.store_page(store)

    def set_many(
        self, data: dict[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        """Store several values, or raise an exception. Return the keys of any skipped refills."""
        keys = {self.make_and_validate_key(key, version): key for key in data}
        return self._set_values(keys, data, timeout) if keys else []

    def _set_values(self, keys: dict[str, Any], data: dict[Any, Any], timeout: Any) -> list[Any]:
        """Implement `set_many()`. `keys` maps the full keys to the keys of `data`."""
        is_fill = self._database.options.fill_only
        objects = {full_key: data[key] for full_key, key in keys.items()}
        values = {
            full_key: self._serialize_if_it_fits(full_key, value, is_fill=is_fill)
            for full_key, value in objects.items()
        }
        # A page under `local()` must stay up in an outage, although its apps call `get()` and then
        # `set()`. A value that does not follow a miss may be an invalidation, however.
        may_refill = is_fill or is_explicitly_local(self._database.alias)
        is_refill = may_refill and None not in map(refills.risk_of_refill, keys)
        values |= dict.fromkeys(refills.take_stale_keys(objects, is_fill=is_fill))
        store = partial(self._store_all, values, timeout, is_fill=is_fill)
        if not is_refill:
            self._failures.write_repeatable(store)
        elif not self._failures.try_refill(store):
            return list(data)
        return [key for full_key, key in keys.items() if values[full_key] is None]

    def _store_all(
        self, values: Mapping[str, bytes | None], timeout: Any, *, is_fill: bool
    ) -> None:
        """Store values in batches. None deletes a key whose new value is too large or stale."""
        fitting = {key: data for key, data in values.items() if data is not None}
        if deleted := values.keys() - fitting.keys():
            self._store_all(dict.fromkeys(deleted, b""), timeout=0, is_fill=is_fill)
        for batch in tables.split_by_size(fitting, BATCH_BYTES_MAX):
            self._database.store(batch, partial(self._expiry, timeout), is_fill=is_fill)

    def get_or_set(
        self, key: Any, default: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> Any:
        """Return the cached value, or else `default`, which is stored if possible."""
        value = self._read(key, version, is_fill=True)
        if value is not _MISSING:
            return value
        if callable(default):
            default = default()
        full_key = self.make_and_validate_key(key, version)
        data = self._serialize_if_it_fits(full_key, default, is_fill=self._is_fill(key))
        if data is None:
            return default
        if not self._failures.try_refill(partial(self._add, full_key, data, timeout, is_fill=True)):
            return default
        with unchecked():  # The write has brought this machine up to date.
            return self.get(key, default, version)  # Another process may have added a value first.

    def _update_atomically(self, key: Any, update: Callable[[Any], Any], timeout: Any) -> None:
        """Replace a value with `update(value)`, for the throttles in `throttling.py`.

        The function receives None for a missing value, and returns None to change nothing. It is
        called again after a conflict.
        """
        full_key = self.make_and_validate_key(key)

        def replace(writer: CacheWriter) -> None:
            entry = writer.find(full_key)
            value = update(None if entry is None else loading.load(entry.value, None))
            if value is not None:
                writer.put(full_key, self._serialize(full_key, value), self._expiry(timeout))

        self._failures.write_repeatable(partial(self._database.write, replace))

    def _update_session(self, key: str, data: bytes, timeout: Any) -> None:
        """Replace a session. Like the session engine, raise `UpdateError` if it has ended."""

        def replace(writer: CacheWriter) -> bool:
            if not writer.remove(key):
                return False
            writer.put(key, data, self._expiry(timeout))
            return True

        if not self._database.write(replace):
            raise UpdateError("The session was not saved because it has expired or been deleted.")

    def add(
        self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> bool:
        """Atomically store a value if the key has none. Return whether the value was stored."""
        full_key = self.make_and_validate_key(key, version)
        if self._database.options.fill_only and engine_of(key) is None:
            data = self._serialize_if_it_fits(full_key, value, is_fill=True)
            return data is not None and self._try_add(full_key, data, timeout)
        data = self._serialize(full_key, value)
        if engine_of(key) is not None:  # A new session is never a refill.
            return self._store_if(full_key, data, timeout, exists=False)
        return self._add(full_key, data, timeout, is_fill=False)

    def _add(self, key: str, data: bytes, timeout: Any, *, is_fill: bool) -> bool:
        return self._database.add(key, data, partial(self._expiry, timeout), is_fill=is_fill)

    def _try_add(self, key: str, data: bytes, timeout: Any) -> bool:
        """Add a value. Return False instead of raising if it has certainly not been stored."""
        outcome: bool | CommitUncertain = False

        def add() -> None:
            nonlocal outcome
            try:
                outcome = self._add(key, data, timeout, is_fill=True)
            except CommitUncertain as error:
                outcome = error  # `try_refill()` would hide this error.

        self._failures.try_refill(add)
        if isinstance(outcome, CommitUncertain):
            raise outcome
        return outcome

    def _store_if(self, key: str, data: bytes, timeout: Any, *, exists: bool) -> bool:
        """Atomically store a value only if the key exists, or only if it does not exist."""

        def store(writer: CacheWriter) -> bool:
            if (writer.find(key) is not None) != exists:
                return False
            writer.put(key, data, self._expiry(timeout))
            return True

        return self._database.write(store)

    def incr(
        self,
        key: Any,
        delta: int = 1,
        version: int | None = None,
        *,
        ignore_key_check: bool = False,
    ) -> Any:
        """Atomically add `delta` to a value and return the result. The expiry time is unchanged.

        As in django-redis, `ignore_key_check` creates a missing counter, which never expires.
        """
        full_key = self.make_and_validate_key(key, version)

        def increment(writer: CacheWriter) -> Any:
            entry = writer.find(full_key)
            value: Any = _MISSING if entry is None else loading.load(entry.value, _MISSING)
            if entry is None or value is _MISSING:
                if not ignore_key_check:
                    return _MISSING  # Don't raise yet, because only the commit confirms this.
                writer.put(full_key, self._serialize(full_key, delta), expires=None)
                return delta
            value = value + delta
            writer.put(full_key, self._serialize(full_key, value), entry.expires)
            return value

        result = self._database.write(increment)
        if result is _MISSING:
            raise ValueError(
                f"The key {key!r} is not in the cache. Create it with add() first, or use "
                "set() to replace a value that can no longer be loaded."
            )
        return result

    def incr_version(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        """Atomically move a value to another version of its key, and return that version.

        As in Django's other backends, the entry gets the default timeout.
        """
        old_version = self.version if version is None else version
        old_key = self.make_and_validate_key(key, old_version)
        new_key = self.make_and_validate_key(key, old_version + delta)

        def move(writer: CacheWriter) -> bool:
            entry = writer.find(old_key)
            if entry is None:
                return False
            writer.discard(old_key)
            writer.put(new_key, entry.value, self._expiry(DEFAULT_TIMEOUT))
            return True

        if not self._database.write(move):
            raise ValueError(f"The key {key!r} is not in the cache. Create it with add() first.")
        return old_version + delta

    def touch(self, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        """Give an entry a new timeout. Return whether the entry exists."""
        full_key = self.make_and_validate_key(key, version)
        return self._database.write(lambda writer: writer.touch(full_key, self._expiry(timeout)))

    @unfenced()  # A lost lock must not leave outdated values in the cache.
    def delete(self, key: Any, version: int | None = None) -> bool:
        """Delete an entry. Return whether the entry existed."""
        full_key = self.make_and_validate_key(key, version)
        self._failures.cancel_pending_pages()
        return bool(self._database.write(lambda writer: writer.remove(full_key)))

    @unfenced()
    def delete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        """Delete several entries in one transaction."""
        full_keys = [self.make_and_validate_key(key, version) for key in keys]
        if full_keys:
            self._failures.cancel_pending_pages()
            self._database.write(lambda writer: writer.discard(*full_keys))

    @unfenced()
    def clear(self) -> None:
        """Delete all entries in this cache's namespace, regardless of their key prefix."""
        self._failures.cancel_pending_pages()
        self._database.write(tables.CacheWriter.remove_all)

    def close(self, **kwargs: Any) -> None:
        """Forget the caller's misses. Celery calls this method after each task."""
        refills.forget_all()

    # -- Asynchronous methods ------------------------------------------------------------------

    # Django 5.2 builds these methods from `aget()`, `aset()` and `aadd()`. Its `aincr()` and
    # `aincr_version()` are not atomic, its `aget_or_set()` raises during an outage, and the others
    # handle each key separately.

    async def aincr(self, key: Any, delta: int = 1, version: int | None = None) -> Any:
        """See `incr()`."""
        return await sync_to_async(self.incr)(key, delta, version)

    async def aincr_version(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        """See `incr_version()`."""
        return await sync_to_async(self.incr_version)(key, delta, version)

    async def aget_or_set(
        self, key: Any, default: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> Any:
        """See `get_or_set()`."""
        return await sync_to_async(self.get_or_set)(key, default, timeout, version)

    async def aget_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        """See `get_many()`."""
        return await sync_to_async(self.get_many)(keys, version)

    async def aset_many(
        self, data: dict[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        """See `set_many()`."""
        return await sync_to_async(self.set_many)(data, timeout, version)

    async def adelete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        """See `delete_many()`."""
        await sync_to_async(self.delete_many)(keys, version)

    # -- Helpers -------------------------------------------------------------------------------

    def _expiry(self, timeout: Any) -> float | None:
        """Convert a timeout to a Unix time.

        Call this as late as possible, so that waiting for the lock doesn't shorten the timeout.
        """
        if timeout is DEFAULT_TIMEOUT:
            timeout = self.default_timeout
        if timeout is None:
            return None
        return tables.now() + float(timeout) if timeout > 0 else 0.0

    def _serialize_if_it_fits(self, full_key: str, value: Any, *, is_fill: bool) -> bytes | None:
        """Serialize a value. Return None if it is too large and the caller can do without it."""
        try:
            return self._serialize(full_key, value)
        except ValueTooLarge as error:
            if not is_fill:
                raise
            logger.warning("%s", error)
            return None

    def _serialize(self, key: str, value: Any) -> bytes:
        # Use a fixed protocol, because the machines may run different versions of Python.
        data = pickle.dumps(value, protocol=5)
        size = tables.entry_size(key, data)
        limit = self._database.options.entry_bytes_max
        if size <= limit:
            return data
        if size <= ENTRY_BYTES_MAX:
            advice = f"Store a smaller value, or set OPTIONS['MAX_BYTES'] to {size * ENTRIES_MIN}."
        else:
            advice = "Store a smaller value, or save the data as a file."
        raise ValueTooLarge(
            f"The value was not cached because it needs {size:,} bytes, and this cache's limit "
            f"for one entry is {limit:,} bytes. {advice}"
        )


def _load_or_miss(key: str, data: bytes | None) -> Any:
    """Return the value that a read has found, or `_MISSING` if there is no usable value."""
    if data is None:
        return _MISSING
    value = loading.load(data, _MISSING)
    if value is _MISSING:
        refills.count_as_miss(key)
    return value
