"""Supply the archiver with this node's applied entries, including their results and Unix times.

Entries are read from the log, which retains unarchived entries up to a size limit. The database
keeps apply results for only a few minutes, so they are also saved in an `EntryMetadataStore` for as
long as the entry remains in the log.

The event loop only queues each applied batch. All other work is done in background threads.
"""

from __future__ import annotations

import asyncio
import logging
import sqlite3
import threading
from bisect import bisect_right
from collections import deque
from contextlib import suppress
from operator import attrgetter
from typing import TYPE_CHECKING

from raftcore.storage.errors import StorageError
from raftcore.types import EntryKind, Role
from raftdjango.formats.data_dir import layout
from raftdjango.formats.entries import encode_apply_result, entry_pb2
from raftdjango.formats.entries.feed import FeedEntry
from raftdjango.formats.system_tables.schema import OUTCOME_GRACE_MS, stored_outcome
from raftdjango.node.applier import Applied
from raftdjango.node.archiving.applied import FeedGap, feed_entry, read_log, term_and_time
from raftdjango.node.archiving.clock import SteadyClock
from raftdjango.node.archiving.entry_metadata import EntryMetadataStore
from raftdjango.node.archiving.times import CommitTimes
from raftdjango.node.context import Component
from raftdjango.node.limits import APPLY_BATCH_BYTES_MAX, FEED_RETAINED_BYTES_MAX, LOG_COMPACT_BYTES
from raftdjango.node.problems import ProblemKind
from raftdjango.node.raft.loop import monotonic_ms
from raftdjango.node.tasks import offload, run_periodically

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from pathlib import Path

    from raftcore.types import Entry
    from raftdjango.formats.system_tables.schema import AppliedState
    from raftdjango.formats.wire.peer_pb2 import History
    from raftdjango.node.database.applier_runner import AppliedBatch
    from raftdjango.node.raft.state import GroupState

logger = logging.getLogger("raftdjango.node")


TICK_INTERVAL_S = 1.0
CLOSE_TIMEOUT_S = 5.0
CLOCK_WAIT_TICKS = 5
"""Maximum number of ticks to wait at startup for other members to confirm the time."""


def remove_entry_metadata(group_dir: Path) -> None:
    """Delete entry metadata that is no longer needed or that belongs to a previous database."""
    with suppress(OSError):
        EntryMetadataStore(group_dir / layout.FEED).remove()


class Feed(Component):
    """The stream of a group's applied entries. Must be created before the applier starts."""

    def __init__(self, state: GroupState, clocks: Callable[[], Sequence[int]] = tuple) -> None:
        """`clocks()` returns the current Unix time, in milliseconds, of each reachable member."""
        self._state = state
        self._log = state.opened.store
        self._metadata = EntryMetadataStore(state.directory / layout.FEED)
        self._member_clocks = clocks
        self._clock_wait_ticks = CLOCK_WAIT_TICKS
        self.clock = SteadyClock()
        self._commit_times = CommitTimes(monotonic_ms, self.clock.now_ms)
        self.read_index = 0
        """The archiver no longer needs the entries up to this index. Any thread may set it."""
        self._is_over_limit = False
        """Whether the archive is so far behind that log entries are no longer retained for it."""
        self._queue: deque[tuple[list[Applied], int, int | None]] = deque()
        """Applied batches, each with its last term and the monotonic time at which it was applied.

        The time is None if the node was still catching up or the batch is from an earlier term.
        """
        self._lock = threading.Lock()
        self._catch_up_task: asyncio.Task[None] | None = None
        self._is_closed = False
        self._has_failed = False
        self._first_metadata_index = state.applied_index + 1
        self.last_index = state.applied_index
        """Index of the last readable entry. `catch_up()` advances it to the applied index."""
        try:
            self._resume(state.opened.connection, state.opened.applier.state)
        except (sqlite3.Error, StorageError, OSError) as error:
            self.last_index = state.applied_index
            self._reset_after_error(error)

    @property
    def first_index(self) -> int:
        """Index of the first readable entry, or of the next entry if the feed is empty."""
        return max(self._first_metadata_index, self._log.first_index)

    @property
    def last_index_as_leader(self) -> int | None:
        """Index of the log's last entry if this node has every committed entry, otherwise None."""
        state = self._state
        return state.core.last_index if state.role is Role.LEADER and state.has_caught_up else None

    @property
    def is_clock_ready(self) -> bool:
        """Whether entries can be timestamped yet.

        The system clock may be wrong at startup, so wait briefly for other members to confirm it.
        """
        is_single_node = self._state.is_alone and len(self._state.settings.nodes) < 2
        return self.clock.was_confirmed or is_single_node or self._clock_wait_ticks <= 0

    # -- Event loop ----------------------------------------------------------------------------

    async def run(self) -> None:
        await run_periodically(TICK_INTERVAL_S, self._tick)

    async def close(self) -> None:
        """Save the metadata of any queued batches and close the metadata store."""
        with suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_TIMEOUT_S):
                await offload(self._close)

    def on_applied(self, batch: AppliedBatch) -> None:
        """Queue an applied batch for `catch_up()`."""
        is_live = self._state.has_caught_up and batch.last_term == self._state.term
        applied_at_ms = monotonic_ms() if is_live else None
        self._queue.append((batch.applied, batch.last_term, applied_at_ms))

    def unneeded_index(self, index: int) -> int:
        """Return the index up to which the log may be compacted, capped at `index`."""
        # When the disk is nearly full, accepting writes takes priority over archiving.
        problems = self._state.problems
        is_short = problems[ProblemKind.DISK_LOW] or problems[ProblemKind.DISK_FULL]
        limit_bytes = LOG_COMPACT_BYTES if is_short else FEED_RETAINED_BYTES_MAX
        read_index = max(self.read_index, self.first_index - 1)
        unread_bytes = self._log.bytes_after(read_index) - self._log.bytes_after(index)
        was_over_limit = self._is_over_limit
        self._is_over_limit = unread_bytes > limit_bytes
        if self._is_over_limit and not was_over_limit:
            logger.error(
                "Group %s: %d MiB of log entries after entry %d have not been archived. This node "
                "will no longer retain them for the archive.",
                self._state.name,
                unread_bytes >> 20,
                read_index,
            )
        return index if self._is_over_limit else min(index, read_index)

    def _tick(self) -> None:
        """Adjust the clock and drain the queue, even if the archiver is not reading the feed."""
        self.clock.compare(self._member_clocks())
        if not self._queue:
            return
        self._clock_wait_ticks -= 1
        if self.is_clock_ready and (self._catch_up_task is None or self._catch_up_task.done()):
            self._catch_up_task = self._state.tasks.start(offload(self.catch_up))

    # -- Background threads --------------------------------------------------------------------

    def read(self, after: int, bytes_max: int) -> list[FeedEntry]:
        """Return up to `bytes_max` bytes of entries, starting at index `after + 1`.

        Return at least one entry if there are any. Raise `FeedGap` if the first entry is no longer
        available.
        """
        if after >= self.last_index:
            return []
        entries = read_log(self._log, after, self.last_index, bytes_max)
        with self._lock:
            if self._is_closed or after + 1 < self._first_metadata_index:
                raise FeedGap(f"The apply result of entry {after + 1} is no longer available.")
            try:
                batch = self._metadata.read(after + 1, entries[-1].index)
            except sqlite3.Error as error:
                self._reset_after_error(error)
                raise FeedGap(str(error)) from error
        return [
            feed_entry(entry, *metadata) for entry, metadata in zip(entries, batch, strict=True)
        ]

    def cluster_ms(self, index: int) -> int | None:
        """Return the cluster time of an applied entry, or None if the entry is unavailable."""
        with suppress(FeedGap):
            if index <= self.last_index:
                _, cluster_ms = term_and_time(self._log, index)
                return cluster_ms
        return None

    def term_start(self, index: int) -> History.Term | None:
        """Return the start of an applied entry's term, even if the entry has been compacted."""
        terms = list(self._state.history.terms)  # The event loop modifies the history.
        position = bisect_right(terms, index, key=attrgetter("index"))
        return terms[position - 1] if position else None

    def catch_up(self) -> None:
        """Save the metadata of all queued batches, which makes their entries readable."""
        with self._lock:
            batches = [self._queue.popleft() for _ in range(len(self._queue))]
            if not batches or self._is_closed:
                return
            entries: list[Applied] = []
            for applied, term, applied_at_ms in batches:
                if applied_at_ms:
                    self._commit_times.observe(term, applied[-1].time_ms, applied_at_ms)
                entries.extend(applied)
            try:
                self._save_metadata(entries)
                self._metadata.delete_before(self._log.first_index)
            except (sqlite3.Error, IndexError) as error:
                self.last_index = entries[-1].index
                self._reset_after_error(error)

    def discard_apply_results(self) -> None:
        """Discard all saved apply results, because this node's database may have diverged."""
        self.catch_up()
        with self._lock:
            if not self._is_closed:
                self._clear_metadata()

    def _close(self) -> None:
        self.catch_up()
        with self._lock:
            self._is_closed = True
            self._metadata.close()

    def _save_metadata(self, entries: list[Applied]) -> None:
        first = entries[0].index
        last = entries[-1].index
        commit_times = self._commit_times
        rejections = self._state.opened.rejections.rejected
        term_of = self._log.term
        last_term = term_of(last)
        is_single_term = term_of(first) == last_term
        commit_times.update_offsets(self._state.cluster_time_ms())
        batch = []
        for entry in entries:
            term = last_term if is_single_term else term_of(entry.index)
            time_ms = commit_times.unix_time_ms(term, entry.time_ms, entry.proposal_id)
            batch.append((time_ms, entry.recorded, rejections.get(entry.index, "")))
        commit_times.forget_before(last_term)
        self._metadata.append(first, batch)
        self.last_index = last
        self._has_failed = False

    def _resume(self, database: sqlite3.Connection, applied_state: AppliedState) -> None:
        """Reconcile the metadata store with the applied index. They may differ after a crash."""
        applied_index = applied_state.applied_index
        self._metadata.delete_after(applied_index)
        first, last = self._metadata.index_range() or (0, -1)
        if last < self._log.first_index - 1:
            self._clear_metadata()
            return
        self._first_metadata_index = first
        self.last_index = last
        if last >= self._log.first_index:
            (entry,) = self._log.entries(last, last, 1)
            time_ms, _, _ = self._metadata.read(last, last)[0]
            self._commit_times.resume(entry.term, entry.time_ms, time_ms)
        recovered = []
        for entry in self._iter_log(last + 1, applied_index):
            applied = _recover_apply_result(entry, database, applied_state.time_ms)
            if applied is None:
                self.last_index = applied_index
                self._clear_metadata()
                return
            recovered.append(applied)
        if recovered:
            self._save_metadata(recovered)

    def _iter_log(self, first: int, last: int) -> Iterator[Entry]:
        while first <= last:
            entries = self._log.entries(first, last, APPLY_BATCH_BYTES_MAX)
            first = entries[-1].index + 1
            yield from entries

    def _reset_after_error(self, error: Exception) -> None:
        if not self._has_failed:
            logger.warning(
                "Group %s: The file %s is unusable, so this node cannot archive entries up to log "
                "index %d: %s",
                self._state.name,
                layout.FEED,
                self.last_index,
                error,
            )
        self._has_failed = True
        self._clear_metadata()

    def _clear_metadata(self) -> None:
        self._first_metadata_index = self.last_index + 1
        with suppress(OSError):
            self._metadata.remove()


def _recover_apply_result(
    entry: Entry, database: sqlite3.Connection, now_ms: int
) -> Applied | None:
    """Look up an entry's apply result in the database. Return None if it may have been pruned."""
    if entry.kind is not EntryKind.COMMAND:
        return Applied(entry.index, None, None, entry.time_ms)
    command = entry_pb2.Command.FromString(entry.data)
    result, result_index = stored_outcome(database, command.proposal_id) or (None, 0)
    has_expired = 0 < command.expires_at_ms < entry.time_ms
    may_be_pruned = (command.expires_at_ms or entry.time_ms) < now_ms - OUTCOME_GRACE_MS
    if result is None and may_be_pruned and not has_expired:
        return None
    encoded_result = encode_apply_result(result) if result and result_index == entry.index else b""
    return Applied(entry.index, command.proposal_id, result, entry.time_ms, encoded_result)
