"""Checks and limits on sequences of entries, shared by `WriteAheadLog` and `MemoryLog`."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from raftcore.storage.protocol import LogReader
from raftcore.types import Entry, SnapshotMeta


def check_contiguous(entries: Sequence[Entry], first_index: int, last_index: int) -> int:
    """Return the first entry's index, or raise `ValueError` unless the entries are consecutive and
    leave no gap in the log.
    """
    first = entries[0].index
    if not first_index <= first <= last_index + 1:
        raise ValueError(
            f"Entry {first} does not continue the log, which contains entries {first_index} to "
            f"{last_index}."
        )
    for index, entry in enumerate(entries, first):
        if entry.index != index:
            raise ValueError(
                f"The entries are not consecutive: expected {index}, got {entry.index}."
            )
    return first


def check_compaction(log: LogReader, meta: SnapshotMeta, through: int) -> None:
    """Raise `ValueError` unless `meta` is a snapshot of this log that covers the entries up to
    `through`.
    """
    if not through <= meta.index <= log.last_index:
        raise ValueError(
            f"Cannot compact the log through index {through} with a snapshot at index "
            f"{meta.index}. The snapshot must cover the compacted entries and must not extend "
            f"beyond the log's last index, {log.last_index}."
        )
    if log.snapshot is not None and meta.index < log.snapshot.index:
        raise ValueError(
            f"The log's snapshot at index {log.snapshot.index} is newer than the snapshot at "
            f"index {meta.index}."
        )
    if meta.index >= log.first_index and log.term(meta.index) != meta.term:
        raise ValueError(f"The snapshot at index {meta.index} belongs to a different log.")


def within_bytes(entries: Iterable[Entry], bytes_max: int) -> tuple[Entry, ...]:
    """Return the leading entries whose data fits in `bytes_max`, but at least the first entry."""
    taken: list[Entry] = []
    size = 0
    for entry in entries:
        size += len(entry.data)
        if taken and size > bytes_max:
            break
        taken.append(entry)
    return tuple(taken)
