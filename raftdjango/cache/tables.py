"""Stores cache entries in two tables, and decides which entries to evict.

`raft_cache` has a row for each entry. `raft_cache_usage` has running totals of their sizes, so
that a write never has to scan the cache. The tables are not Django models. The first write creates
them, so the database needs neither a router nor `migrate`.

Reads never write, so the cache cannot know which entries were used recently. When it is full, it
evicts expired entries first, and then the least recently written entries of one *size class*: small
or large, whichever occupies more space. Counters and locks are small, so cached pages cannot evict
them unless small entries fill about half of the cache. Likewise, small entries cannot take all the
space away from large entries.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any, NamedTuple

from django.core.exceptions import ImproperlyConfigured
from django.db import OperationalError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from django.db.backends.utils import CursorWrapper

    from raftdjango.cache.options import Options

# `system_tables/cache.py` recognizes these tables by their columns.
SCHEMA = (
    # `value` is the last column, so that SQLite can read the others without loading a large value.
    """CREATE TABLE IF NOT EXISTS raft_cache (
        namespace text NOT NULL, name text NOT NULL, size integer NOT NULL,
        is_large integer NOT NULL, written real NOT NULL, expires real, value blob NOT NULL,
        PRIMARY KEY (namespace, name))""",
    "CREATE INDEX IF NOT EXISTS raft_cache_expires ON raft_cache (namespace, expires)",
    "CREATE INDEX IF NOT EXISTS raft_cache_written ON raft_cache (namespace, is_large, written)",
    """CREATE TABLE IF NOT EXISTS raft_cache_usage (
        namespace text NOT NULL PRIMARY KEY,
        small_bytes integer NOT NULL, large_bytes integer NOT NULL)""",
)
SELECT_VALUE = (
    "SELECT value FROM raft_cache "
    "WHERE namespace = %s AND name = %s AND (expires IS NULL OR expires > %s)"
)
ROW_OVERHEAD_BYTES = 100
"""Approximate space that a row and its index entries need in addition to the key and the value."""
SMALL_ENTRY_BYTES_MAX = 1024
EXPIRED_ROWS_PER_WRITE = 2
"""Number of expired entries that each stored entry removes even if the cache is not full."""
EVICTION_PAGE_ROWS = 32
"""Number of candidates for eviction that are fetched per query."""
SHRINK_BYTES_PER_WRITE = 16 * 1024
"""Extra space that a write frees if the cache exceeds its limit, as when `MAX_BYTES` is lowered."""


class Footprint(NamedTuple):
    """The space that a stored entry occupies."""

    key: str
    size: int
    is_large: int


class Entry(NamedTuple):
    """An unexpired entry. `expires` is a Unix timestamp, or None if the entry never expires."""

    value: bytes
    expires: float | None


def entry_size(key: str, value: bytes) -> int:
    """Return the number of bytes that an entry counts toward `MAX_BYTES`."""
    return 2 * len(key.encode()) + len(value) + ROW_OVERHEAD_BYTES  # The index repeats the key.


def raise_unless_missing_table(error: Exception) -> None:
    """Raise a statement's error, unless it only means that the cache's tables do not exist yet."""
    message = str(error)
    if message.startswith("no such column: "):
        raise ImproperlyConfigured(
            "The cache cannot use its database, which already has an unrelated table named "
            "raft_cache or raft_cache_usage. Rename that table, or set the cache's LOCATION to "
            "another database."
        ) from error
    if not message.startswith(("no such table: raft_cache", "no such table: main.raft_cache")):
        raise error


def now() -> float:
    """Return the current Unix time.

    Expiry cannot use cluster time. In the local database, cluster time advances only with writes,
    and asking the raftnode for it would make reads slower and dependent on the raftnode.
    """
    return time.time()  # noqa: TID251


class CacheWriter:
    """Modifies the entries of one namespace within a single transaction.

    Call `begin()` before any other method, and `finish()` before the transaction commits.
    """

    def __init__(self, cursor: CursorWrapper, options: Options) -> None:
        self._cursor = cursor
        self._namespace = options.namespace
        self._max_bytes = options.max_bytes
        self._stored_usage = [0, 0]
        self._usage = [0, 0]
        """The total size of the small entries and of the large entries, indexed by `is_large`."""

    def begin(self) -> None:
        """Acquire the write lock, and create the tables if they do not exist."""
        # These statements change no rows, but they make this a writing transaction. The backend
        # then guarantees that all reads are current, even if the operation changes nothing.
        # Otherwise `add()` could return False because of a key that has already been deleted.
        try:
            self._cursor.execute("UPDATE raft_cache SET is_large = 0 WHERE 0")
            self._cursor.execute("UPDATE raft_cache_usage SET small_bytes = 0 WHERE 0")
        except OperationalError as error:
            raise_unless_missing_table(error)
            for sql in SCHEMA:
                self._cursor.execute(sql)
        rows = self._query(
            "SELECT small_bytes, large_bytes FROM raft_cache_usage WHERE namespace = %s"
        )
        if rows:
            self._stored_usage = list(rows[0])
            self._usage = list(rows[0])

    def finish(self) -> None:
        """Store the new totals, if they have changed."""
        if self._usage != self._stored_usage:
            self._query("INSERT OR REPLACE INTO raft_cache_usage VALUES (%s, %s, %s)", *self._usage)

    def find(self, key: str) -> Entry | None:
        """Return the entry for a key, or None if it is missing or has expired."""
        rows = self._query(
            "SELECT value, expires FROM raft_cache "
            "WHERE namespace = %s AND name = %s AND (expires IS NULL OR expires > %s)",
            key,
            now(),
        )
        return Entry(*rows[0]) if rows else None

    def put(self, key: str, value: bytes, expires: float | None) -> None:
        """Store an entry, and evict other entries if it does not fit."""
        self.remove(key)
        if expires is not None and expires <= now():
            return
        size = entry_size(key, value)
        self._make_room(size)
        is_large = int(size > SMALL_ENTRY_BYTES_MAX)
        sql = "INSERT INTO raft_cache VALUES (%s, %s, %s, %s, %s, %s, %s)"
        # Unlike `execute()`, `executemany()` doesn't keep the value in `connection.queries` when
        # DEBUG is on.
        self._cursor.executemany(
            sql, [(self._namespace, key, size, is_large, now(), expires, value)]
        )
        self._usage[is_large] += size

    def touch(self, key: str, expires: float | None) -> bool:
        """Change an entry's expiry time. Return False if the entry is missing or has expired."""
        if expires is not None and expires <= now():
            return self.remove(key)
        self._cursor.execute(
            "UPDATE raft_cache SET expires = %s, written = %s "
            "WHERE namespace = %s AND name = %s AND (expires IS NULL OR expires > %s)",
            [expires, now(), self._namespace, key, now()],
        )
        return bool(self._cursor.rowcount)

    def remove(self, key: str) -> bool:
        """Delete an entry. Return False if the entry was missing or had expired."""
        rows = self._query(
            "SELECT size, is_large, expires FROM raft_cache WHERE namespace = %s AND name = %s", key
        )
        if not rows:
            return False
        size, is_large, expires = rows[0]
        self._delete([Footprint(key, size, is_large)])
        return expires is None or expires > now()

    def remove_all(self) -> None:
        """Delete all entries in the namespace."""
        # Replicate the statement, because the deleted rows may exceed the transaction size limit.
        with self._cursor.db.replication.as_statements():
            self._query("DELETE FROM raft_cache WHERE namespace = %s")
        self._usage = [0, 0]

    # -- Eviction ------------------------------------------------------------------------------

    def _make_room(self, size: int) -> None:
        """Free space for a new entry. The work depends on `size`, not on the size of the cache."""
        self._delete(self._expired(EXPIRED_ROWS_PER_WRITE))
        used = sum(self._usage)
        target = max(self._max_bytes - size, used - size - SHRINK_BYTES_PER_WRITE)
        while sum(self._usage) > target:
            is_large = int(self._usage[1] >= self._usage[0])
            candidates = self._expired(EVICTION_PAGE_ROWS) or self._oldest(is_large)
            if not candidates:
                # The total is wrong because rows were deleted with raw SQL.
                self._usage[is_large] = 0
            self._delete(_take_bytes(candidates, sum(self._usage) - target))

    def _expired(self, limit: int) -> list[Footprint]:
        rows = self._query(
            "SELECT name, size, is_large FROM raft_cache WHERE namespace = %s AND expires <= %s "
            "ORDER BY expires LIMIT %s",
            now(),
            limit,
        )
        return [Footprint(*row) for row in rows]

    def _oldest(self, is_large: int) -> list[Footprint]:
        rows = self._query(
            "SELECT name, size, is_large FROM raft_cache WHERE namespace = %s AND is_large = %s "
            "ORDER BY written LIMIT %s",
            is_large,
            EVICTION_PAGE_ROWS,
        )
        return [Footprint(*row) for row in rows]

    def _delete(self, entries: Sequence[Footprint]) -> None:
        for entry in entries:
            self._query("DELETE FROM raft_cache WHERE namespace = %s AND name = %s", entry.key)
            self._usage[entry.is_large] -= entry.size

    def _query(self, sql: str, *params: Any) -> list[Any]:
        """Execute a statement whose first parameter is the namespace, and return its rows."""
        self._cursor.execute(sql, [self._namespace, *params])
        return list(self._cursor.fetchall())


def _take_bytes(entries: Sequence[Footprint], size: int) -> Sequence[Footprint]:
    """Return the shortest prefix of `entries` that occupies `size` bytes, or else all entries."""
    for count, entry in enumerate(entries, start=1):
        size -= entry.size
        if size <= 0:
            return entries[:count]
    return entries
