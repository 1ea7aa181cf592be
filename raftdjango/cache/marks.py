"""Stores the positions of the cache's writers in the table `raft_cache_position`.

A position cannot be stored in its entry, because a deletion leaves no entry. A single position for
the whole cache would make every reader wait for every writer, and would make nearly all of a busy
site's transactions seem outdated. Keys are therefore hashed into a fixed number of *buckets*. A
*mark* records that a key in a bucket was written by a process that had reached some position.

A write inserts its marks atomically with its other changes, and deletes the lower marks that it
knows of. It never updates a row, so concurrent blind writes cannot lower a bucket's position.
"""

from __future__ import annotations

import zlib
from typing import TYPE_CHECKING, Any, NamedTuple

from raftdjango.transaction.positions import Position

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    Query = Callable[[str, Sequence[Any]], list[Any]]
    Mark = tuple[int, str, str, int]

BUCKETS = 16384
"""The number of buckets. This number and the hash function are part of the stored format."""
ALL_KEYS = -1
"""The bucket that applies to every key. `clear()` uses this bucket."""
RESTORE_PENDING = -2
BASELINES = -3
"""No key belongs to `RESTORE_PENDING` or `BASELINES`. `restores.py` explains their marks."""
_SELECT_ALL = "SELECT bucket, alias, cluster, log_index FROM raft_cache_position"
_SELECT = "SELECT alias, cluster, log_index FROM raft_cache_position WHERE bucket = %s"
_SELECT_RANGE = f"{_SELECT_ALL} WHERE bucket BETWEEN %s AND %s"
_SELECT_FOR_READER = f"{_SELECT_ALL} WHERE bucket = %s UNION ALL {_SELECT_RANGE}"


class MarkChanges(NamedTuple):
    """The rows that a write deletes and then inserts."""

    deleted: list[Mark]
    """This includes the new rows, which a concurrent write may already have inserted."""
    inserted: list[Mark]


def bucket_of(key: str) -> int:
    """Return a key's bucket. All namespaces share the same buckets."""
    return zlib.crc32(key.encode()) % BUCKETS


def read(query: Query, bucket: int) -> tuple[list[Position], list[Position]]:
    """Return the positions that a reader of this bucket must reach, and the announced restores."""
    return _split_off_pending(query(_SELECT_FOR_READER, (bucket, RESTORE_PENDING, ALL_KEYS)))


def read_restores(query: Query) -> tuple[dict[str, Position], list[Position]]:
    """Return the baselines by alias, and the announced restores."""
    baselines, pending = _split_off_pending(query(_SELECT_RANGE, (BASELINES, RESTORE_PENDING)))
    return {baseline.alias: baseline for baseline in baselines}, pending


def _split_off_pending(rows: Iterable[Mark]) -> tuple[list[Position], list[Position]]:
    others: list[Position] = []
    pending: list[Position] = []
    for bucket, alias, cluster, log_index in rows:
        positions = pending if bucket == RESTORE_PENDING else others
        positions.append(Position(alias, cluster, log_index))
    return others, pending


def plan(query: Query, buckets: Iterable[int], positions: Sequence[Position]) -> MarkChanges:
    """Return the changes that record the writer's positions in the given buckets."""
    changes = MarkChanges([], [])
    if not positions:
        return changes
    for bucket in buckets:
        stored = [Position(*row) for row in query(_SELECT, (bucket,))]
        for position in positions:
            # A higher mark is no substitute, because it may belong to a log that has reverted.
            if position not in stored:
                changes.inserted.append((bucket, *position))
                changes.deleted.extend((bucket, *old) for old in stored if _precedes(old, position))
    changes.deleted.extend(changes.inserted)
    return changes


def _precedes(first: Position, second: Position) -> bool:
    is_same_log = first.alias == second.alias and first.cluster == second.cluster
    return is_same_log and first.log_index < second.log_index
