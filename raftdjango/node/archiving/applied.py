"""Reads a member's applied entries from its log, for the archive and for replicas."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftcore.storage.errors import StorageError
from raftcore.types import EntryKind
from raftdjango.entries.feed import FeedEntry

if TYPE_CHECKING:
    from raftcore.storage.protocol import LogReader
    from raftcore.types import Entry


class FeedGap(Exception):
    """This node cannot give the entries that were asked for. Another node may."""


def read_log(log: LogReader, after: int, last: int, bytes_max: int) -> list[Entry]:
    """Return the entries after an index that fit into `bytes_max`, at least one, up to `last`."""
    try:
        return list(log.entries(after + 1, last, bytes_max))
    except (IndexError, StorageError, OSError) as error:
        raise FeedGap(f"its log cannot give entry {after + 1} ({error})") from error


def term_and_time(log: LogReader, index: int) -> tuple[int, int]:
    """Return the term and the cluster time of an entry, or raise `FeedGap`."""
    if (base := log.snapshot) is not None and base.index == index:
        return base.term, base.time_ms
    (entry,) = read_log(log, index - 1, index, 1)
    return entry.term, entry.time_ms


def feed_entry(entry: Entry, time_ms: int, verdict: bytes, rejection: str) -> FeedEntry:
    """Return an entry of the log with what only applying it has shown."""
    command = entry.data if entry.kind is EntryKind.COMMAND else None
    return FeedEntry(entry.index, entry.term, entry.time_ms, time_ms, command, verdict, rejection)
