"""Read applied entries from a member's log, on behalf of the archiver and of replicas."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftcore.storage.errors import StorageError
from raftcore.types import EntryKind
from raftdjango.formats.entries.feed import FeedEntry

if TYPE_CHECKING:
    from raftcore.storage.protocol import LogReader
    from raftcore.types import Entry


class FeedGap(Exception):
    """The requested entries are not available on this node, but may be on another node."""


def read_log(log: LogReader, after: int, last: int, bytes_max: int) -> list[Entry]:
    """Return the entries from `after + 1` to `last`, or raise `FeedGap`.

    The result is limited to `bytes_max` bytes, but always contains at least one entry.
    """
    try:
        return list(log.entries(after + 1, last, bytes_max))
    except (IndexError, StorageError, OSError) as error:
        raise FeedGap(f"Entry {after + 1} could not be read from the log: {error}") from error


def term_and_time(log: LogReader, index: int) -> tuple[int, int]:
    """Return the term and cluster time of an entry, or raise `FeedGap`."""
    snapshot = log.snapshot
    if snapshot is not None and snapshot.index == index:
        return snapshot.term, snapshot.time_ms
    (entry,) = read_log(log, after=index - 1, last=index, bytes_max=1)
    return entry.term, entry.time_ms


def feed_entry(entry: Entry, time_ms: int, apply_result: bytes, rejection: str) -> FeedEntry:
    """Combine a log entry with its Unix time, encoded apply result and rejection reason."""
    command = entry.data if entry.kind is EntryKind.COMMAND else None
    return FeedEntry(
        entry.index, entry.term, entry.time_ms, time_ms, command, apply_result, rejection
    )
