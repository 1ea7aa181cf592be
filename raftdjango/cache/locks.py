"""Implements `cache.lock()`, with the interface of the locks that django-redis returns.

As on Redis, a lock is an entry that contains its owner's token, so deleting the key frees the lock.
The entry is pinned, which means that it is evicted only after all other entries of its size class.
`raftdjango.locks` would not serve here: it renews its leases, and it needs migrated tables.
"""

from __future__ import annotations

import functools
import math
import pickle
import secrets
import sys
import threading
import time
from contextlib import suppress
from types import SimpleNamespace
from typing import TYPE_CHECKING, Self

from django.db import Error
from django.db.transaction import TransactionManagementError

from raftdjango.backends.node_client.waits import waiting
from raftdjango.backends.sqlite3.fences import unfenced
from raftdjango.cache import tables
from raftdjango.cache.event_loop import call_on_transaction_thread
from raftdjango.cache.failures import FailurePolicy
from raftdjango.exceptions import CommitUncertain
from raftdjango.transaction.yielding import resume_after_waiting, yield_before_waiting

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.cache.database import CacheDatabase
    from raftdjango.cache.tables import CacheWriter, Entry


class LockError(ValueError):
    """A cache lock could not be acquired, released or extended."""


class LockNotOwnedError(LockError):
    """A cache lock has expired or has been deleted, so another process may hold it."""


class CacheLock:
    """A lock that expires after `timeout` seconds, or never if `timeout` is None."""

    def __init__(
        self,
        database: CacheDatabase,
        name: str,
        *,
        timeout: float | None,
        sleep: float,
        blocking: bool,
        blocking_timeout: float | None,
        thread_local: bool,
    ) -> None:
        self._database = database
        self.name = name
        self.timeout = timeout
        self.sleep = sleep
        self.blocking = blocking
        self.blocking_timeout = blocking_timeout
        self.local = threading.local() if thread_local else SimpleNamespace()
        self.local.token = None

    def __enter__(self) -> Self:
        if not self.acquire():
            raise _error(
                LockError,
                f"The lock {self.name!r} was not acquired because it is already held. Try again "
                "later, or allow a longer blocking_timeout.",
            )
        return self

    def __exit__(self, *exception: object) -> None:
        self.release()

    def acquire(
        self,
        sleep: float | None = None,
        blocking: bool | None = None,  # noqa: FBT001 - redis-py's signature
        blocking_timeout: float | None = None,
        token: str | bytes | None = None,
    ) -> bool:
        """Try to acquire the lock, and return whether that succeeded."""
        self._reject_transaction()
        interval_s = self.sleep if sleep is None else sleep
        deadline = self._deadline(blocking=blocking, timeout_s=blocking_timeout)
        own_token = _as_bytes(token or secrets.token_hex(16))
        if self._try_acquire(own_token):
            return True
        if time.monotonic() + interval_s > deadline:
            return False
        # The caller may be in a transaction on another database.
        yielded = call_on_transaction_thread(yield_before_waiting)
        if not self._poll(own_token, interval_s, deadline):
            return False
        if yielded:
            try:
                call_on_transaction_thread(functools.partial(resume_after_waiting, yielded))
            except BaseException:
                # The caller will not release the lock, which may have no timeout.
                with suppress(Error, LockError):
                    self.release()
                raise
        return True

    def _poll(self, token: bytes, interval_s: float, deadline: float) -> bool:
        """Try to acquire the lock at intervals. Return False once the deadline is too near."""
        with waiting(self._database.alias):
            while True:
                time.sleep(interval_s)
                # Poll the local database, so that waiting doesn't occupy the write lock.
                if self._database.read(self.name) is None and self._try_acquire(token):
                    return True
                if time.monotonic() + interval_s > deadline:
                    return False

    def _deadline(self, *, blocking: bool | None, timeout_s: float | None) -> float:
        if blocking is None:
            blocking = self.blocking
        if timeout_s is None:
            timeout_s = self.blocking_timeout
        if not blocking:
            return -math.inf
        return math.inf if timeout_s is None else time.monotonic() + timeout_s

    def _reject_transaction(self) -> None:
        alias = self._database.alias
        if FailurePolicy(alias).in_transaction():
            raise TransactionManagementError(
                f"The lock {self.name!r} cannot be acquired inside an atomic() block for the "
                f"cache's database {alias!r}, because other processes would not see the lock. "
                "Acquire the lock before the block, or give the cache its own database."
            )

    def _try_acquire(self, token: bytes) -> bool:
        def add(writer: CacheWriter) -> bool:
            if writer.find(self.name) is not None:
                return False
            expires = tables.now() + self.timeout if self.timeout else None
            writer.put(self.name, _stored_form(token), expires)
            writer.pin(self.name)
            return True

        try:
            is_acquired = self._database.write(add)
        except CommitUncertain:
            self.local.token = token  # The lock may be held, so allow the caller to release it.
            raise
        if is_acquired:
            self.local.token = token
        return is_acquired

    def locked(self) -> bool:
        """Return whether any process holds the lock."""
        return self._current_entry() is not None

    def owned(self) -> bool:
        """Return whether this object holds the lock."""
        token = getattr(self.local, "token", None)
        if token is None:
            return False
        entry = self._current_entry()
        return entry is not None and entry.value == _stored_form(token)

    def _current_entry(self) -> Entry | None:
        # A local read could be stale.
        return self._database.write(lambda writer: writer.find(self.name))

    def release(self) -> None:
        """Release the lock. If the cluster is unavailable, you can call this method again."""
        token = self._token()
        try:
            self.do_release(token)
        except LockNotOwnedError:
            self._forget(token)
            raise
        self._forget(token)

    def _forget(self, token: bytes) -> None:
        # Another thread that shares this object may already have acquired the lock again.
        if self.local.token == token:
            self.local.token = None

    @unfenced()
    def do_release(self, expected_token: str | bytes) -> None:
        """Release a lock that was acquired with this token, possibly by another process."""
        self._change(expected_token, lambda writer, entry: writer.discard(self.name))

    def extend(self, additional_time: float, replace_ttl: bool = False) -> bool:  # noqa: FBT001, FBT002
        """Add seconds to the lock's remaining time, or replace it if `replace_ttl` is set."""

        def postpone_expiry(writer: CacheWriter, entry: Entry) -> None:
            start = tables.now() if replace_ttl or entry.expires is None else entry.expires
            writer.touch(self.name, start + additional_time)

        if not self.timeout:
            raise _error(
                LockError,
                f"The lock {self.name!r} cannot be extended because it never expires. Pass a "
                "timeout to lock().",
            )
        self._change(self._token(), postpone_expiry)
        return True

    def reacquire(self) -> bool:
        """Reset the lock's remaining time to its timeout."""
        return self.extend(self.timeout or 0, replace_ttl=True)

    def _token(self) -> bytes:
        token: bytes | None = getattr(self.local, "token", None)
        if token is None:
            raise _error(
                LockError,
                f"The lock {self.name!r} has not been acquired. Call acquire() first. To share a "
                "lock between threads, pass thread_local=False to lock().",
            )
        return token

    def _change(self, token: str | bytes, change: Callable[[CacheWriter, Entry], None]) -> None:
        def change_if_owned(writer: CacheWriter) -> bool:
            entry = writer.find(self.name)
            if entry is None or entry.value != _stored_form(token):
                return False
            change(writer, entry)
            return True

        if not self._database.write(change_if_owned):
            raise _error(
                LockNotOwnedError,
                f"The lock {self.name!r} has expired or been deleted, so another process may have "
                "acquired it. Use a timeout that is longer than the work that the lock protects.",
            )


def _as_bytes(token: str | bytes) -> bytes:
    return token if isinstance(token, bytes) else str(token).encode()


def _stored_form(token: str | bytes) -> bytes:
    return pickle.dumps(_as_bytes(token), protocol=5)


def _error(kind: type[LockError], message: str) -> LockError:
    """Return an error that a handler for redis-py's exception of the same name also catches."""
    # Importing redis-py is slow, and any code that catches its exceptions has already imported it.
    redis_kind = getattr(sys.modules.get("redis.exceptions"), kind.__name__, None)
    if redis_kind is not None:
        kind = _subclass_of_both(kind, redis_kind)  # type: ignore[arg-type]
    return kind(message)


@functools.cache
def _subclass_of_both(kind: type[LockError], redis_kind: type) -> type[LockError]:
    # Pickle cannot find a generated class by its name, so tell it how to recreate the error.
    methods = {"__reduce__": lambda error: (_error, (kind, str(error)))}
    return type(kind.__name__, (kind, redis_kind), methods)
