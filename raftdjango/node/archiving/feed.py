"""Gives this node's applied entries to the archive, with their verdicts and times.

The entries come from the log, which is not compacted past the archive, within a bound. The database
keeps a verdict for minutes only, so `entry_metadata.py` keeps it for as long as the log has its entry.

The event loop only queues each applied batch; threads do the rest.
"""

from __future__ import annotations

import asyncio
import logging
import sqlite3
import threading
from collections import deque
from contextlib import suppress
from typing import TYPE_CHECKING

from raftcore.storage.errors import StorageError
from raftcore.types import EntryKind
from raftdjango.applier import Applied
from raftdjango.data_dir import layout
from raftdjango.entries import encode_apply_result, entry_pb2
from raftdjango.entries.feed import FeedEntry
from raftdjango.node.archiving.applied import FeedGap, feed_entry, read_log, term_and_time
from raftdjango.node.archiving.clock import SteadyClock
from raftdjango.node.archiving.entry_metadata import Notes
from raftdjango.node.archiving.times import CommitTimes
from raftdjango.node.context import Part
from raftdjango.node.limits import APPLY_BATCH_BYTES_MAX, FEED_KEPT_BYTES, LOG_COMPACT_BYTES
from raftdjango.node.problems import Kind
from raftdjango.node.raft.loop import monotonic_ms
from raftdjango.node.tasks import every, offload
from raftdjango.system_tables.schema import OUTCOME_GRACE_MS, stored_outcome

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from pathlib import Path

    from raftcore.types import Entry
    from raftdjango.node.database.applier_runner import AppliedBatch
    from raftdjango.node.raft.state import GroupState
    from raftdjango.system_tables.schema import AppliedState

logger = logging.getLogger("raftdjango.node")


CLOSE_S = 5.0
CLOCK_TICKS = 5
"""For how many seconds the first entries wait for the other members to confirm the time."""


def remove_notes(group_dir: Path) -> None:
    """Delete the notes of an earlier run, which no archive reads or another database has made."""
    with suppress(OSError):
        Notes(group_dir / layout.FEED).remove()


class Feed(Part):
    """The feed of one group on this node. Create it before the applier starts."""

    def __init__(self, state: GroupState, clocks: Callable[[], Sequence[int]] = tuple) -> None:
        """`clocks()` gives the present Unix time in milliseconds by each member that is heard."""
        self._state, self._log = state, state.opened.store
        self._notes = Notes(state.directory / layout.FEED)
        self._clocks = clocks
        self._ticks_left = CLOCK_TICKS
        self.clock = SteadyClock()
        self._times = CommitTimes(monotonic_ms, self.clock.now_ms)
        self.read_index = 0
        """The archive needs no entry up to this one. Any thread may set it."""
        self._is_let_go = False
        """Whether the archive is so far behind that the log is not kept for it."""
        self._queued: deque[tuple[list[Applied], int, int]] = deque()
        """Batches with their last term, and the time at which they were applied, or 0 if late."""
        self._lock = threading.Lock()
        self._noting: asyncio.Task[None] | None = None
        self._is_closed = self._has_failed = False
        self._first = state.applied_index + 1
        self.last_index = state.applied_index
        """The last entry that can be read. `catch_up()` brings it to the applied index."""
        try:
            self._resume(state.opened.connection, state.opened.applier.state)
        except (sqlite3.Error, StorageError, OSError) as error:
            self.last_index = state.applied_index
            self._begin_anew(error)

    @property
    def first_index(self) -> int:
        """The first entry that can be read, or the next one to come."""
        return max(self._first, self._log.first_index)

    @property
    def knows_time(self) -> bool:
        """Whether entries can be dated. A machine may have started with a wrong clock."""
        is_alone = self._state.is_alone and len(self._state.settings.nodes) < 2
        return self.clock.was_confirmed or is_alone or self._ticks_left <= 0

    # -- on the event loop ---------------------------------------------------------------------

    async def run(self) -> None:
        await every(1.0, self._tick)

    async def close(self) -> None:
        """Note what is queued, and close the file."""
        with suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_S):
                await offload(self._close)

    def on_applied(self, batch: AppliedBatch) -> None:
        """Queue an applied batch."""
        is_live = self._state.has_caught_up and batch.last_term == self._state.term
        self._queued.append((batch.applied, batch.last_term, is_live and monotonic_ms()))

    def unneeded_index(self, index: int) -> int:
        """Return the last entry up to `index` that the log need not keep for the archive."""
        # On a disk that is nearly full, writes matter more than the archive.
        kept_bytes = LOG_COMPACT_BYTES if self._state.problems[Kind.DISK_LOW] else FEED_KEPT_BYTES
        read = max(self.read_index, self.first_index - 1)
        unread = self._log.bytes_after(read) - self._log.bytes_after(index)
        was_let_go, self._is_let_go = self._is_let_go, unread > kept_bytes
        if self._is_let_go and not was_let_go:
            logger.error(
                "Group %s: the archive has not read the %d MiB of entries after entry %d. This "
                "node stops keeping them for it.",
                self._state.name,
                unread >> 20,
                read,
            )
        return index if self._is_let_go else min(index, read)

    def _tick(self) -> None:
        """Have the queued batches noted, even while the archive does not ask for them."""
        self.clock.compare(self._clocks())
        self._ticks_left -= bool(self._queued)
        if self._queued and self.knows_time and (self._noting is None or self._noting.done()):
            self._noting = self._state.tasks.start(offload(self.catch_up))

    # -- in threads ----------------------------------------------------------------------------

    def read(self, after: int, bytes_max: int) -> list[FeedEntry]:
        """Return the entries after an index that fit into `bytes_max`, and at least one if any is
        there. Raise `FeedGap` if the first of them is gone.
        """
        if after >= self.last_index:
            return []
        entries = read_log(self._log, after, self.last_index, bytes_max)
        with self._lock:
            if self._is_closed or after + 1 < self._first:
                raise FeedGap(f"it does not have the verdict of entry {after + 1}")
            try:
                notes = self._notes.read(after + 1, entries[-1].index)
            except sqlite3.Error as error:
                self._begin_anew(error)
                raise FeedGap(str(error)) from error
        return [feed_entry(each, *note) for each, note in zip(entries, notes, strict=True)]

    def cluster_ms(self, index: int) -> int | None:
        """Return the cluster time of an applied entry, or None if this node does not know it."""
        with suppress(FeedGap):
            if index <= self.last_index:
                return term_and_time(self._log, index)[1]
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
        times, rejected, term_of = (
            self._times,
            self._state.opened.rejections.rejected,
            self._log.term,
        )
        term = term_of(last)
        is_one_term = term_of(first) == term
        times.read_clock(self._state.cluster_time_ms())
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
                "Group %s: %s cannot be used, so this node gives no entry up to %d to the "
                "archive: %s",
                self._state.name,
                layout.FEED,
                self.last_index,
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
    recorded = encode_apply_result(verdict) if verdict and index == entry.index else b""
    return Applied(entry.index, command.proposal_id, verdict, entry.time_ms, recorded)
