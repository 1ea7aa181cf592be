"""Gives this node's applied entries to readers, with their verdicts and times.

The entries come from the log, which is not compacted past a reader, within a bound. The database
keeps a verdict for minutes only, so `notes.py` keeps it for as long as the log has its entry.

The event loop only queues each applied batch; threads do the rest. Without a reader, nothing is
queued and no file exists.
"""

from __future__ import annotations

import asyncio
import logging
import sqlite3
import threading
from collections import deque
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftcore.storage.errors import StorageError
from raftcore.types import EntryKind
from raftdjango.applier import Applied
from raftdjango.entries import encode_verdict, entry_pb2
from raftdjango.entries.feed import FeedEntry
from raftdjango.node.archiving.notes import FILE_NAME, Notes
from raftdjango.node.archiving.times import CommitTimes
from raftdjango.node.limits import APPLY_BATCH_BYTES_MAX, FEED_KEPT_BYTES, LOG_COMPACT_BYTES
from raftdjango.node.raft.loop import monotonic_ms
from raftdjango.system_tables.schema import OUTCOME_GRACE_MS, stored_outcome

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping
    from pathlib import Path

    from raftcore.storage.protocol import LogReader
    from raftcore.types import Entry
    from raftdjango.node.database.applier_runner import AppliedBatch
    from raftdjango.node.raft.state import GroupState
    from raftdjango.system_tables.schema import AppliedState

logger = logging.getLogger("raftdjango.node")


class FeedGap(Exception):
    """This node cannot give the entries that were asked for. Another node may."""


@dataclass(slots=True)
class Reader:
    """One who follows the feed."""

    name: str
    """What the node's log calls it."""
    index: int
    """The reader needs no entry up to this one. Its owner sets this, from any thread."""
    is_let_go: bool = False
    """Whether it is so far behind that the log is not kept for it."""


class Feed:
    """The feed of one group on this node."""

    def __init__(
        self,
        state: GroupState,
        log: LogReader,
        group_dir: Path,
        *,
        rejected: Callable[[], Mapping[int, str]],
    ) -> None:
        """`rejected()` has the reasons of the entries that all nodes have rejected, by index."""
        self._state = state
        self._log = log
        self._rejected = rejected
        self._notes = Notes(group_dir / FILE_NAME)
        self._times = CommitTimes(monotonic_ms)
        self._readers: list[Reader] = []
        self._queued: deque[tuple[list[Applied], int, int]] = deque()
        """Batches with their last term, and the time at which they were applied, or 0 if late."""
        self._lock = threading.Lock()
        self._noting: asyncio.Future[None] | None = None
        self._is_closed = self._has_failed = False
        self._first = state.applied_index + 1
        self.last_index = state.applied_index
        """The last entry that can be read. `catch_up()` brings it to the applied index."""

    @property
    def first_index(self) -> int:
        """The first entry that can be read, or the next one to come."""
        return max(self._first, self._log.first_index)

    # -- on the event loop ---------------------------------------------------------------------

    def register(self, name: str) -> Reader:
        """Add a reader, before `start`. It needs all that the feed has until it says otherwise."""
        self._readers.append(reader := Reader(name, 0))
        return reader

    def start(self, database: sqlite3.Connection, applied: AppliedState) -> None:
        """Take over the notes of the last run. Call this before the applier starts."""
        if not self._readers or self._state.is_from_copy:
            self._remove_notes()
            return
        try:
            self._resume(database, applied)
        except (sqlite3.Error, StorageError, OSError) as error:
            self.last_index = applied.applied_index
            self._begin_anew(error)

    def on_applied(self, batch: AppliedBatch) -> None:
        """Queue an applied batch."""
        if self._readers:
            state = self._state
            is_live = state.has_caught_up and batch.last_term == state.term
            self._queued.append((batch.applied, batch.last_term, is_live and monotonic_ms()))

    def tick(self) -> None:
        """Have the queued batches noted, even while no reader asks for them."""
        if self._queued and (self._noting is None or self._noting.done()):
            self._noting = asyncio.ensure_future(asyncio.to_thread(self.catch_up))

    async def close(self, timeout_s: float) -> None:
        """Note what is queued, and close the file. Call this while the log is still open."""
        if self._readers:
            await asyncio.wait(
                [asyncio.create_task(asyncio.to_thread(self._close))], timeout=timeout_s
            )

    def unneeded_index(self, index: int) -> int:
        """Return the last entry up to `index` that the log need not keep for a reader."""
        # On a disk that is nearly full, writes matter more than readers.
        kept_bytes = LOG_COMPACT_BYTES if self._state.disk_low else FEED_KEPT_BYTES
        for reader in self._readers:
            read = max(reader.index, self.first_index - 1)
            unread = self._log.bytes_after(read) - self._log.bytes_after(index)
            was_let_go, reader.is_let_go = reader.is_let_go, unread > kept_bytes
            if not reader.is_let_go:
                index = min(index, read)
            elif not was_let_go:
                logger.error(
                    "Group %s: %s has not read the %d MiB of entries after entry %d. This node "
                    "stops keeping them for it.",
                    self._state.name,
                    reader.name,
                    unread >> 20,
                    read,
                )
        return index

    # -- in threads ----------------------------------------------------------------------------

    def read(self, after: int, bytes_max: int) -> list[FeedEntry]:
        """Return the entries after an index that fit into `bytes_max`, and at least one if any is
        there. Raise `FeedGap` if the first of them is gone.
        """
        if after >= self.last_index:
            return []
        try:
            entries = self._log.entries(after + 1, self.last_index, bytes_max)
        except (IndexError, StorageError, OSError) as error:
            raise FeedGap(f"its log cannot give entry {after + 1} ({error})") from error
        with self._lock:
            if self._is_closed or after + 1 < self._first:
                raise FeedGap(f"it does not have the verdict of entry {after + 1}")
            try:
                notes = self._notes.read(after + 1, entries[-1].index)
            except sqlite3.Error as error:
                self._begin_anew(error)
                raise FeedGap(str(error)) from error
        command = EntryKind.COMMAND
        return [
            FeedEntry(
                each.index,
                each.term,
                each.time_ms,
                time_ms,
                each.data if each.kind is command else None,
                verdict,
                rejection,
            )
            for each, (time_ms, verdict, rejection) in zip(entries, notes, strict=True)
        ]

    def cluster_ms(self, index: int) -> int | None:
        """Return the cluster time of an applied entry, or None if this node does not know it."""
        if (snapshot := self._log.snapshot) is not None and snapshot.index == index:
            return snapshot.time_ms
        with suppress(IndexError, StorageError, OSError):
            if index <= self.last_index:
                return self._log.entries(index, index, 1)[0].time_ms
        return None

    def catch_up(self) -> None:
        """Make the queued batches readable."""
        with self._lock:
            batches = [self._queued.popleft() for _ in range(len(self._queued))]
            if not batches or self._is_closed:
                return
            for applied, term, applied_at_ms in batches:
                if applied_at_ms:
                    self._times.observe(term, applied[-1].time_ms, applied_at_ms)
            entries = [each for applied, _, _ in batches for each in applied]
            try:
                self._note(entries)
                self._notes.drop_before(self._log.first_index)
            except (sqlite3.Error, IndexError) as error:
                self.last_index = entries[-1].index
                self._begin_anew(error)

    def forget(self) -> None:
        """Drop all verdicts so far, because this node's database may have given wrong ones."""
        self.catch_up()
        with self._lock:
            if not self._is_closed:
                self._remove_notes()

    def _close(self) -> None:
        self.catch_up()
        with self._lock:
            self._is_closed = True
            self._notes.close()

    def _note(self, entries: list[Applied]) -> None:
        first, last = entries[0].index, entries[-1].index
        times, rejected, term_of = self._times, self._rejected(), self._log.term
        term = term_of(last)
        is_one_term = term_of(first) == term
        times.read_clock()
        notes = [
            (
                times.time_of(
                    term if is_one_term else term_of(each.index), each.time_ms, each.proposal_id
                ),
                each.recorded,
                rejected.get(each.index, ""),
            )
            for each in entries
        ]
        times.forget_before(term)
        self._notes.add(first, notes)
        self.last_index, self._has_failed = last, False

    def _resume(self, database: sqlite3.Connection, applied: AppliedState) -> None:
        """Complete the notes up to the applied index. A crash leaves them short, or ahead."""
        index = applied.applied_index
        self._notes.drop_after(index)
        first, last = self._notes.extent() or (0, -1)
        if last < self._log.first_index - 1:
            self._remove_notes()
            return
        self._first, self.last_index = first, last
        if last >= self._log.first_index:
            (entry,) = self._log.entries(last, last, 1)
            self._times.resume(entry.term, entry.time_ms, self._notes.read(last, last)[0][0])
        found = []
        for entry in self._entries(last + 1, index):
            if (done := _as_it_was_applied(entry, database, applied.time_ms)) is None:
                self.last_index = index
                self._remove_notes()
                return
            found.append(done)
        if found:
            self._note(found)

    def _entries(self, first: int, last: int) -> Iterator[Entry]:
        while first <= last:
            entries = self._log.entries(first, last, APPLY_BATCH_BYTES_MAX)
            first = entries[-1].index + 1
            yield from entries

    def _begin_anew(self, error: Exception) -> None:
        if not self._has_failed:
            logger.warning(
                "Group %s: %s cannot be used, so this node gives no entry up to %d to %s: %s",
                self._state.name,
                FILE_NAME,
                self.last_index,
                " or ".join(reader.name for reader in self._readers),
                error,
            )
        self._has_failed = True
        self._remove_notes()

    def _remove_notes(self) -> None:
        self._first = self.last_index + 1
        with suppress(OSError):
            self._notes.remove()


def _as_it_was_applied(entry: Entry, database: sqlite3.Connection, now_ms: int) -> Applied | None:
    """Look an entry's verdict up in the database. Return None if that may have pruned it."""
    if entry.kind is not EntryKind.COMMAND:
        return Applied(entry.index, None, None, entry.time_ms)
    command = entry_pb2.Command.FromString(entry.data)
    verdict, index = stored_outcome(database, command.proposal_id) or (None, 0)
    has_expired = 0 < command.expires_at_ms < entry.time_ms
    may_be_pruned = (command.expires_at_ms or entry.time_ms) < now_ms - OUTCOME_GRACE_MS
    if verdict is None and may_be_pruned and not has_expired:
        return None
    recorded = encode_verdict(verdict) if verdict and index == entry.index else b""
    return Applied(entry.index, command.proposal_id, verdict, entry.time_ms, recorded)
