"""Defines the rows of the cache's tables, and modifies them in a transaction.

`raft_cache` has a row for each entry. `raft_cache_usage` has running totals of their sizes, so
that a write never has to scan the cache. The tables are not Django models. The first write creates
them, so the database needs neither a router nor `migrate`.

A caller's transaction that yields the write lock is replayed, and conflicts if any of its queries
then returns a different result. Every write changes the totals, so they must not take part in that
comparison. The totals are therefore adjusted in SQL, from the rows as they are when the statement
runs, and the queries that choose entries to evict are left out of the replay. A replayed eviction
may free too little space, which later writes correct.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

from django.core.exceptions import ImproperlyConfigured
from django.db import OperationalError

from raftdjango.backends.sqlite3.tracing import executemany_untraced
from raftdjango.cache import loading, marks
from raftdjango.cache.eviction import Eviction
from raftdjango.cache.options import Options
from raftdjango.formats.system_tables.cache import CLEAR_SQL, SCHEMA

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping, Sequence

    from django.db.backends.utils import CursorWrapper

    from raftdjango.transaction.positions import Position

T = TypeVar("T")

SELECT_VALUE = (
    "SELECT value FROM raft_cache "
    "WHERE namespace = %s AND name = %s AND (expires IS NULL OR expires > %s)"
)
ROW_OVERHEAD_BYTES = 100
"""Approximate space that a row and its index entries need in addition to the key and the value."""
SMALL_ENTRY_BYTES_MAX = 1024
HIDDEN_SUFFIX = b"?"
"""Follows a value that reads must not return. A pickle ends with a period, and ignores the rest."""
PIN_OFFSET_S = 3e9
"""Added to the write time of a pinned entry, so that it sorts after all other entries."""
EXPIRED_ROWS_PER_WRITE = 2
"""Number of expired entries that each stored entry removes even if the cache is not full."""
SHRINK_BYTES_PER_WRITE = 16 * 1024
"""Extra space that a write frees if the cache exceeds its limit, as when `MAX_BYTES` is lowered."""
KEYS_PER_STATEMENT = 500


class EntryRow(NamedTuple):
    """A row of `raft_cache`."""

    namespace: str
    name: str
    size: int
    is_large: int
    written: float
    expires: float | None
    value: bytes


class Entry(NamedTuple):
    """An unexpired entry. `expires` is a Unix timestamp, or None if the entry never expires."""

    value: bytes
    expires: float | None

    def is_readable(self) -> bool:
        """Return whether a read would return the value instead of a miss."""
        return not self.value.endswith(HIDDEN_SUFFIX) and loading.can_load(self.value)


def entry_size(key: str, value: bytes) -> int:
    """Return the number of bytes that an entry counts toward `MAX_BYTES`."""
    return 2 * len(key.encode()) + len(value) + ROW_OVERHEAD_BYTES  # The index repeats the key.


def new_row(namespace: str, key: str, value: bytes, expires: float | None) -> EntryRow:
    """Return the row for an entry that is written now."""
    size = entry_size(key, value)
    return EntryRow(namespace, key, size, int(size > SMALL_ENTRY_BYTES_MAX), now(), expires, value)


def split_by_size(values: Mapping[str, bytes], size_bytes: int) -> Iterator[dict[str, bytes]]:
    """Split entries into batches. A batch ends once it has reached the given size."""
    batch: dict[str, bytes] = {}
    size = 0
    for key, value in values.items():
        batch[key] = value
        size += entry_size(key, value)
        if size >= size_bytes:
            yield batch
            batch = {}
            size = 0
    if batch:
        yield batch


def raise_unless_missing_table(error: Exception) -> None:
    """Raise a statement's error, unless it only means that the cache's tables do not exist yet."""
    message = str(error)
    if message.startswith("no such column: "):
        raise ImproperlyConfigured(
            "The cache cannot use its database, which already has an unrelated table named "
            "raft_cache, raft_cache_usage or raft_cache_position. Rename that table, or set the "
            "cache's LOCATION to another database."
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

    Call `begin()` before any other method.
    """

    def __init__(self, cursor: CursorWrapper, options: Options) -> None:
        self._cursor = cursor
        self._namespace = options.namespace
        self._max_bytes = options.max_bytes
        self._entry_bytes_max = options.entry_bytes_max
        self.read_buckets: set[int] = set()
        """The buckets of the keys on which the operation's result depends (see `marks.py`)."""
        self.written_buckets: set[int] = set()
        self.has_replaced_data = False
        """Whether the caller still sees data that a restore has replaced (see `restores.py`)."""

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
            self.create_tables()

    def create_tables(self) -> None:
        """Create the tables that do not exist."""
        for sql in SCHEMA:
            self._cursor.execute(sql)

    def find(self, key: str) -> Entry | None:
        """Return the entry for a key, or None if it is missing or has expired."""
        self.read_buckets.add(marks.bucket_of(key))
        rows = self._query(
            "SELECT value, expires FROM raft_cache "
            "WHERE namespace = %s AND name = %s AND (expires IS NULL OR expires > %s)",
            key,
            now(),
        )
        return Entry(*rows[0]) if rows else None

    def put(self, key: str, value: bytes, expires: float | None) -> None:
        """Store an entry, and evict other entries if it does not fit."""
        self.put_many({key: value}, expires)

    def put_many(self, values: Mapping[str, bytes], expires: float | None) -> None:
        """Store entries, and evict other entries if they do not fit."""
        self.discard(*values)
        if expires is not None and expires <= now():
            return
        # The values may exceed the whole cache, so a later batch can evict an earlier batch.
        for batch in split_by_size(values, self._entry_bytes_max):
            self._insert([new_row(self._namespace, *entry, expires) for entry in batch.items()])

    def _insert(self, rows: list[EntryRow]) -> None:
        size = sum(row.size for row in rows)
        large_bytes = sum(row.size for row in rows if row.is_large)
        self._make_room(size, expired_rows=EXPIRED_ROWS_PER_WRITE * len(rows))
        sql = "INSERT INTO raft_cache VALUES (%s, %s, %s, %s, %s, %s, %s)"
        executemany_untraced(self._cursor, sql, list(map(tuple, rows)))
        self._query(
            "INSERT INTO raft_cache_usage VALUES (%s, %s, %s) ON CONFLICT (namespace) DO UPDATE "
            "SET small_bytes = small_bytes + excluded.small_bytes, "
            "large_bytes = large_bytes + excluded.large_bytes",
            size - large_bytes,
            large_bytes,
        )

    def add(self, key: str, value: bytes, expires: float | None, *, is_fill: bool) -> bool:
        """Store an entry if the key has none, and return whether it was stored.

        An entry that reads treat as missing may be a lock or a counter, so only a fill may replace
        its value.
        """
        entry = self.find(key)
        if entry is None or (is_fill and not entry.is_readable()):
            self.put(key, value, expires)
            return True
        return False

    def reveal(self, key: str, value: bytes) -> None:
        """Let reads return a hidden entry if it has this value, which is known to be current."""
        entry = self.find(key)
        if entry is not None and entry.value == value + HIDDEN_SUFFIX:
            self.put(key, value, entry.expires)

    def touch(self, key: str, expires: float | None) -> bool:
        """Change an entry's expiry time. Return False if the entry is missing or has expired."""
        if expires is not None and expires <= now():
            return bool(self.remove(key))
        self.read_buckets.add(marks.bucket_of(key))
        self.written_buckets.add(marks.bucket_of(key))
        self._cursor.execute(
            "UPDATE raft_cache SET expires = %s, written = max(written, %s) "
            "WHERE namespace = %s AND name = %s AND (expires IS NULL OR expires > %s)",
            [expires, now(), self._namespace, key, now()],
        )
        return bool(self._cursor.rowcount)

    def pin(self, key: str) -> None:
        """Make an entry the last of its size class to be evicted, until it is replaced."""
        self._cursor.execute(
            "UPDATE raft_cache SET written = %s WHERE namespace = %s AND name = %s",
            [now() + PIN_OFFSET_S, self._namespace, key],
        )

    def remove(self, *keys: str) -> int:
        """Delete up to `KEYS_PER_STATEMENT` entries, and return how many were unexpired."""
        self.read_buckets.update(map(marks.bucket_of, keys))
        rows = self._query(
            f"SELECT 1 FROM raft_cache WHERE namespace = %s AND {_is_in('name', keys)} "  # noqa: S608
            "AND (expires IS NULL OR expires > %s)",
            *keys,
            now(),
        )
        self.discard(*keys)
        return len(rows)

    def discard(self, *keys: str) -> None:
        """Delete the entries that exist. Unlike `remove()`, this cannot cause a conflict."""
        self.written_buckets.update(map(marks.bucket_of, keys))
        for batch in _split_by_count(keys):
            self._delete_where(_is_in("name", batch), *batch)

    def remove_all(self) -> None:
        """Delete all entries in the namespace."""
        self.mark_all_keys()
        # Replicate the statement, because the deleted rows may exceed the transaction size limit.
        with self._cursor.db.replication.as_statements():
            self._query(CLEAR_SQL)
        self._query("DELETE FROM raft_cache_usage WHERE namespace = %s")

    def reset(self, baselines: Sequence[Position]) -> None:
        """Empty every namespace, and replace all marks of the baselines' databases."""
        for writer in self._for_each_namespace():
            writer.remove_all()
        for baseline in baselines:
            sql = "DELETE FROM raft_cache_position WHERE alias = %s"
            self._cursor.execute(sql, [baseline.alias])
        self.add_marks(marks.BASELINES, baselines)
        self.add_marks(marks.ALL_KEYS, baselines)

    def discard_values(self, session_prefix: str | None) -> None:
        """Delete the entries of every namespace, except for sessions and pinned entries."""
        self.mark_all_keys()
        sql = f"{CLEAR_SQL} AND written < %s AND NOT ifnull(instr(name, %s), 0)"
        for writer in self._for_each_namespace():
            with self._cursor.db.replication.as_statements():
                writer._query(sql, now() + PIN_OFFSET_S / 2, session_prefix)
            writer._recount()

    def _for_each_namespace(self) -> list[CacheWriter]:
        # Always include this namespace. Clearing it advances the schema version even if it is
        # empty, so the applier rejects the blind writes that were planned before.
        rows = self._query("SELECT %s UNION SELECT namespace FROM raft_cache_usage")
        return [CacheWriter(self._cursor, Options(name, self._max_bytes)) for (name,) in rows]

    def add_marks(self, bucket: int, positions: Sequence[Position]) -> None:
        """Add positions to a bucket, and keep its other marks."""
        rows: list[marks.Mark] = [(bucket, *position) for position in positions]
        self.change_marks(marks.MarkChanges(deleted=rows, inserted=rows))

    def mark_all_keys(self) -> None:
        """Treat this write as an invalidation of every key (see `marks.py`)."""
        self.written_buckets.add(marks.ALL_KEYS)

    def change_marks(self, changes: marks.MarkChanges) -> None:
        """Record the writer's positions."""
        if changes.inserted:
            executemany_untraced(
                self._cursor,
                "DELETE FROM raft_cache_position "
                "WHERE bucket = %s AND alias = %s AND cluster = %s AND log_index = %s",
                changes.deleted,
            )
            executemany_untraced(
                self._cursor,
                "INSERT INTO raft_cache_position VALUES (%s, %s, %s, %s)",
                changes.inserted,
            )

    def _delete_where(self, condition: str, *params: Any) -> None:
        """Delete the entries that match `condition`, and subtract their sizes from the totals."""
        self._query(
            "UPDATE raft_cache_usage SET small_bytes = small_bytes - deleted.small, "  # noqa: S608
            "large_bytes = large_bytes - deleted.large FROM ("
            "SELECT namespace, sum(size * (1 - is_large)) AS small, sum(size * is_large) AS large "
            f"FROM raft_cache WHERE namespace = %s AND {condition} GROUP BY namespace) AS deleted "
            "WHERE raft_cache_usage.namespace = deleted.namespace",
            *params,
        )
        self._query(f"DELETE FROM raft_cache WHERE namespace = %s AND {condition}", *params)  # noqa: S608

    # -- Eviction ------------------------------------------------------------------------------

    def _make_room(self, size: int, *, expired_rows: int) -> None:
        """Free space for new entries. The work depends on `size`, not on the size of the cache."""
        while True:
            eviction = Eviction(self._query_without_replay, self._namespace, now())
            target = max(self._max_bytes, eviction.total_bytes - SHRINK_BYTES_PER_WRITE) - size
            if eviction.choose(target, expired_rows):
                break
            self._recount()
        for victims in _split_by_count(eviction.expired + eviction.oldest):
            keys = [victim.key for victim in victims]
            # A replay must not delete a newer entry, such as a lock that another process has taken.
            times = [victim.written for victim in victims]
            condition = f"{_is_in('name', keys)} AND {_is_in('written', times)}"
            self._delete_where(condition, *keys, *times)

    def _recount(self) -> None:
        self._query(
            "UPDATE raft_cache_usage SET (small_bytes, large_bytes) = ("
            "SELECT ifnull(sum(size * (1 - is_large)), 0), ifnull(sum(size * is_large), 0) "
            "FROM raft_cache WHERE namespace = raft_cache_usage.namespace) WHERE namespace = %s"
        )

    # -- Statements ----------------------------------------------------------------------------

    def _query(self, sql: str, *params: Any) -> list[Any]:
        """Execute a statement whose first parameter is the namespace, and return its rows."""
        self._cursor.execute(sql, [self._namespace, *params])
        return list(self._cursor.fetchall())

    def _query_without_replay(self, sql: str, params: Sequence[Any]) -> list[Any]:
        """Execute a query whose result may become outdated without causing a conflict."""
        self._cursor.execute(sql, params)
        rows = list(self._cursor.fetchall())
        self._cursor.db.replication.transaction.forget_query(self._cursor.recorded_result)
        return rows


def _split_by_count(items: Sequence[T]) -> Iterator[Sequence[T]]:
    for start in range(0, len(items), KEYS_PER_STATEMENT):
        yield items[start : start + KEYS_PER_STATEMENT]


def _is_in(column: str, values: Collection[object]) -> str:
    return f"{column} IN ({', '.join(['%s'] * len(values))})"
