"""Builds the blind writes for `set()`, which need no write lock and are committed in batches.

The operations are planned from the local database, but other writes may be applied before them.
They must therefore be correct for any contents of the cache:

* The totals are adjusted by a subquery, from the rows as they are when the entry is applied. The
  subquery only compares stored values and adds integers, so every SQLite version agrees on it.
* An eviction deletes a range of expiry times or write times. It cannot remove an entry that has
  been written again, and it does nothing if a concurrent write has deleted the same range.
* Concurrent writes choose the same entries to evict, and so free too little space. Eviction starts
  below `MAX_BYTES` to leave room for that. The applier rejects a write that would still exceed the
  limit, and the caller then uses a transaction.

A write that evicts is slower to apply, so one write makes room for many later writes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.cache import tables
from raftdjango.cache.eviction import Eviction
from raftdjango.formats.entries import BlindDelete, BlindInsert, ChangeWhere
from raftdjango.formats.system_tables.cache import ADJUST_TOTALS_SQL, ENTRIES, POSITIONS, USAGE

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from raftdjango.cache.marks import MarkChanges, Query
    from raftdjango.cache.options import Options
    from raftdjango.formats.entries import Operation, Row, Table

KEYS_MAX = 500
"""Maximum number of keys in a blind write. Each key is a parameter of one SQL statement."""
HEADROOM_DIVISOR = 16
"""Eviction starts when less than `MAX_BYTES` divided by this number is free."""
WRITES_PER_EVICTION = 256
"""An eviction makes room for up to this many writes of the same size."""
EVICTION_BYTES_MAX = 1024 * 1024
"""Maximum space that an eviction frees for later writes."""
EXPIRED_ROWS_MIN = 16
"""Expired entries stay until there are this many, unless their space is needed."""
EXPIRED_ROWS_MAX = 128
"""Maximum number of expired entries that a write removes without needing their space."""

_TOTAL_COLUMNS = (USAGE.columns.index("small_bytes"), USAGE.columns.index("large_bytes"))


def entry_operations(
    query: Query, options: Options, values: Mapping[str, bytes | None], expires: float | None
) -> list[Operation] | None:
    """Return the operations that store the values, or None if that requires a transaction.

    A value of None deletes its key.
    """
    namespace = options.namespace
    rows = [
        tables.new_row(namespace, key, value, expires)
        for key, value in values.items()
        if value is not None
    ]
    size = sum(row.size for row in rows)
    if len(values) > KEYS_MAX or size > options.entry_bytes_max:
        return None
    evictions = _make_room(query, options, size)
    if evictions is None:
        return None
    return [*evictions, *_replace(options, list(values), rows)]


def mark_operations(changes: MarkChanges) -> list[Operation]:
    """Return the operations that record a writer's positions."""
    if not changes.inserted:
        return []
    inserts = [_insert(POSITIONS, mark) for mark in changes.inserted]
    return [BlindDelete(POSITIONS, tuple(changes.deleted)), *inserts]


def _make_room(query: Query, options: Options, size: int) -> list[Operation] | None:
    """Return the operations that evict entries, or None if that requires a transaction."""
    eviction = Eviction(query, options.namespace, tables.now())
    total_bytes = eviction.total_bytes
    if not eviction.has_totals or total_bytes > options.max_bytes:
        return None
    headroom = options.max_bytes // HEADROOM_DIVISOR
    target = options.max_bytes - headroom - size
    if total_bytes > target:
        spare_bytes = min(WRITES_PER_EVICTION * size, EVICTION_BYTES_MAX)
        target = max(target - max(0, headroom - size), total_bytes - size - spare_bytes)
    elif not eviction.has_expired(EXPIRED_ROWS_MIN):
        return []
    if not eviction.choose(target, expired_rows=EXPIRED_ROWS_MAX):
        return None
    return list(_evict(options.namespace, eviction))


def _evict(namespace: str, eviction: Eviction) -> Iterator[Operation]:
    if eviction.expired:
        yield from _delete_where(namespace, "expires <= ?", (eviction.expired[-1].expires,))
    last_written_by_class = {victim.is_large: victim.written for victim in eviction.oldest}
    for is_large, written in last_written_by_class.items():
        yield from _delete_where(namespace, "is_large = ? AND written <= ?", (is_large, written))


def _delete_where(namespace: str, condition: str, params: Row) -> Iterator[Operation]:
    sql = ADJUST_TOTALS_SQL.format(condition=condition)
    yield ChangeWhere(USAGE, _TOTAL_COLUMNS, sql, (0, 0, namespace, *params, namespace))
    yield ChangeWhere(ENTRIES, (), f"WHERE namespace = ? AND {condition}", (namespace, *params))


def _replace(options: Options, keys: list[str], rows: list[tables.EntryRow]) -> Iterator[Operation]:
    """Yield the operations that delete the keys and insert the rows, if the rows fit."""
    namespace = options.namespace
    size = sum(row.size for row in rows)
    large_bytes = sum(row.size for row in rows if row.is_large)
    sql = ADJUST_TOTALS_SQL.format(condition=f"name IN ({', '.join('?' * len(keys))})")
    yield ChangeWhere(
        USAGE,
        _TOTAL_COLUMNS,
        f"{sql} AND small_bytes + large_bytes <= ?",
        (size - large_bytes, large_bytes, namespace, *keys, namespace, options.max_bytes - size),
        expected_rows=1,
    )
    yield BlindDelete(ENTRIES, tuple((namespace, key) for key in keys))
    for row in rows:
        yield _insert(ENTRIES, tuple(row))


def _insert(table: Table, row: Row) -> BlindInsert:
    return BlindInsert(table, tuple(range(len(row))), row)
