"""Implements the methods that django-redis adds to Django's cache API.

Libraries detect these methods with `hasattr()`, and then expect django-redis's arguments and
results. For the same reason, a feature that is not supported, such as `client`, must be absent.
"""

from __future__ import annotations

import re
from datetime import datetime, timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache
from django.utils.module_loading import import_string

from raftdjango.backends.node_client.consistency_scopes import unchecked
from raftdjango.backends.sqlite3.fences import unfenced
from raftdjango.cache import tables
from raftdjango.cache.locks import CacheLock

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raftdjango.cache.database import CacheDatabase
    from raftdjango.cache.failures import FailurePolicy
    from raftdjango.cache.tables import CacheWriter

SCAN_ROWS = 500
"""Number of keys that one query fetches."""
DELETION_BYTES_MAX = 256 * 1024
"""`delete_pattern()` starts a new transaction after it has deleted this many bytes."""
_SELECT_KEYS = (
    "SELECT name, size, expires FROM raft_cache WHERE namespace = %s AND name >= %s "
    "ORDER BY name LIMIT %s"
)
_SELECT_EXPIRY = "SELECT expires FROM raft_cache WHERE namespace = %s AND name = %s"

_SPECIAL = re.compile(r"[*?\[\\]")
_SET_ITEM = re.compile(
    rb"\\(?P<escaped>.)|(?P<first>[^\]])-(?P<last>.)|(?P<plain>[^\]])", re.DOTALL
)
_TOKEN = re.compile(
    rb"\[(?P<negated>\^?)(?P<items>(?:" + _SET_ITEM.pattern + rb")*)\]?|\\?.", re.DOTALL
)


def default_reverse_key(full_key: str, prefix: str) -> str:
    """Undo Django's default key function."""
    return full_key.removeprefix(prefix).split(":", 2)[-1]


class RedisMethods(BaseCache):
    """The part of `ReplicatedCache` that is compatible with django-redis."""

    if TYPE_CHECKING:
        _reverse_key_function: Callable[[str], str] | str | None

        @property
        def _database(self) -> CacheDatabase: ...

        @property
        def _failures(self) -> FailurePolicy: ...

    def lock(
        self,
        key: Any,
        version: int | None = None,
        timeout: float | None = None,
        sleep: float = 0.1,
        blocking: bool = True,  # noqa: FBT001, FBT002 - django-redis's signature
        blocking_timeout: float | None = None,
        *,
        thread_local: bool = True,
    ) -> CacheLock:
        """Return a lock that all machines share, without acquiring it."""
        return CacheLock(
            self._database,
            self.make_key(key, version),
            timeout=timeout,
            sleep=sleep,
            blocking=blocking,
            blocking_timeout=blocking_timeout,
            thread_local=thread_local,
        )

    # -- Expiry --------------------------------------------------------------------------------

    def ttl(self, key: Any, version: int | None = None) -> int | None:
        """Return the seconds until an entry expires: None if never, and 0 if it is missing."""
        milliseconds = self.pttl(key, version)
        return None if milliseconds is None else (milliseconds + 500) // 1000

    def pttl(self, key: Any, version: int | None = None) -> int | None:
        """Like `ttl()`, but in milliseconds."""
        if not self.has_key(key, version):
            return 0
        with unchecked():  # `has_key()` has waited for current data.
            rows = self._database.query(_SELECT_EXPIRY, self.make_key(key, version))
        expires = rows[0][0] if rows else 0
        return None if expires is None else max(0, round(1000 * (expires - tables.now())))

    def expire(self, key: Any, timeout: Any, version: int | None = None) -> bool:
        """Set an entry's timeout, in seconds or as a `timedelta`. Return whether it exists."""
        if isinstance(timeout, timedelta):
            timeout = timeout.total_seconds()
        return self.touch(key, timeout, version)

    def pexpire(self, key: Any, timeout: Any, version: int | None = None) -> bool:
        """Like `expire()`, but a number is in milliseconds."""
        if timeout is not DEFAULT_TIMEOUT and not isinstance(timeout, timedelta):
            timeout /= 1000
        return self.expire(key, timeout, version)

    def expire_at(self, key: Any, when: datetime | float, version: int | None = None) -> bool:
        """Set an entry's expiry time to a `datetime` or a Unix time. Return whether it exists."""
        full_key = self.make_and_validate_key(key, version)
        expires = when.timestamp() if isinstance(when, datetime) else float(when)
        return self._database.write(lambda writer: writer.touch(full_key, expires))

    def pexpire_at(self, key: Any, when: datetime | float, version: int | None = None) -> bool:
        """Like `expire_at()`, but a number is in milliseconds."""
        return self.expire_at(key, when if isinstance(when, datetime) else when / 1000, version)

    def persist(self, key: Any, version: int | None = None) -> bool:
        """Remove an entry's timeout. Return False if the entry is missing or has no timeout."""
        full_key = self.make_and_validate_key(key, version)

        def remove_timeout(writer: CacheWriter) -> bool:
            entry = writer.find(full_key)
            return entry is not None and entry.expires is not None and writer.touch(full_key, None)

        return self._database.write(remove_timeout)

    # -- Patterns ------------------------------------------------------------------------------

    def keys(self, search: str, version: int | None = None) -> list[str]:
        """Return the keys in this machine's database that match a glob pattern."""
        return list(self.iter_keys(search, version=version))

    def iter_keys(
        self, search: str, itersize: int | None = None, *, version: int | None = None
    ) -> Iterator[str]:
        """Like `keys()`, but without loading all keys into memory. `itersize` is ignored."""
        reverse = self._reverse_key_function or partial(default_reverse_key, prefix=self.key_prefix)
        if isinstance(reverse, str):
            reverse = cast("Callable[[str], str]", import_string(reverse))
        for full_key, _size in self._scan(search, self.key_prefix, version):
            with unchecked():  # The scan has waited for current data, but not for the key's writer.
                value = self._database.read(full_key)
            if value is not None:
                yield reverse(full_key)

    @unfenced()
    def delete_pattern(
        self,
        pattern: str,
        version: int | None = None,
        prefix: str | None = None,
        *,
        itersize: int | None = None,
    ) -> int:
        """Delete the entries that match a glob pattern, and return their number.

        As on Redis, the deletion is not atomic. `itersize` is ignored.
        """
        self._failures.cancel_pending_pages()
        # The pattern also covers keys that are missing now, which a slow machine must not refill
        # with old data. This write has a second purpose: it brings the local database up to date.
        self._database.write(tables.CacheWriter.mark_all_keys)
        entries = self._scan(pattern, self.key_prefix if prefix is None else prefix, version)
        count = 0
        while batch := _next_batch(entries):
            count += self._database.write(partial(_remove_keys, batch))
        return count

    def _scan(self, search: str, prefix: str, version: int | None) -> Iterator[tuple[str, int]]:
        """Yield the full key and the size of each unexpired entry that matches a pattern."""
        version_pattern = escape_pattern(str(self.version if version is None else version))
        pattern = KeyPattern(self.key_func(search, escape_pattern(prefix), version_pattern))
        rows = self._database.query(_SELECT_KEYS, pattern.prefix, SCAN_ROWS)
        while rows:
            for full_key, size, expires in rows:
                if not full_key.startswith(pattern.prefix):
                    return
                if pattern.matches(full_key) and (expires is None or expires > tables.now()):
                    yield full_key, size
            start = rows[-1][0] + "\0"  # This is the lowest possible key after the last row.
            with unchecked():  # The first query has waited for current data.
                rows = self._database.query(_SELECT_KEYS, start, SCAN_ROWS)


def _next_batch(entries: Iterator[tuple[str, int]]) -> list[str]:
    keys = []
    total_size = 0
    for key, size in entries:
        keys.append(key)
        total_size += size
        if total_size >= DELETION_BYTES_MAX or len(keys) >= tables.KEYS_PER_STATEMENT:
            break
    return keys


def _remove_keys(keys: list[str], writer: CacheWriter) -> int:
    return writer.remove(*keys)


def escape_pattern(text: str) -> str:
    """Return a pattern that matches only this text."""
    return _SPECIAL.sub(r"\\\g<0>", text)


class KeyPattern:
    """A compiled glob pattern.

    `*` matches any bytes, `?` matches one byte, `[a-c]` and `[^a-c]` match one byte of a set, and a
    backslash escapes the next character. Every pattern is valid, even if a set is never closed.
    """

    def __init__(self, pattern: str) -> None:
        self.prefix = _SPECIAL.split(pattern, maxsplit=1)[0]
        """The text with which every matching key begins."""
        segments = [b""]
        for token in _TOKEN.finditer(pattern.encode()):
            if token[0] == b"*":
                segments.append(b"")
            else:
                segments[-1] += _translate(token)
        # Atomic groups keep a pattern with many asterisks from taking exponential time.
        expression = segments[0] + b"".join(b"(?>.*?%b)" % middle for middle in segments[1:-1])
        if len(segments) > 1:
            expression += b".*" + segments[-1]
        self._expression = re.compile(expression, re.DOTALL)

    def matches(self, key: str) -> bool:
        """Return whether the whole key matches."""
        return self._expression.fullmatch(key.encode()) is not None


def _translate(token: re.Match[bytes]) -> bytes:
    """Return a regular expression for a token that matches one byte."""
    if token[0] == b"?":
        return b"."
    if token["items"] is None:
        return re.escape(token[0][-1:])
    members: set[int] = set()
    for item in _SET_ITEM.finditer(token["items"]):
        ends = item["escaped"] or item["plain"] or item["first"] + item["last"]
        members.update(range(min(ends), max(ends) + 1))
    if token["negated"]:
        members = set(range(256)) - members
    return b"[%b]" % re.escape(bytes(members)) if members else b"(?!)"
