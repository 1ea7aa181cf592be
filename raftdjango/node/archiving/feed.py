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
import zlib
from bisect import bisect_right
from collections import deque
from contextlib import suppress
from operator import attrgetter
from typing import TYPE_CHECKING

import msgpack  # type: ignore[import-untyped]

from raftcore.storage.errors import StorageError
from raftcore.types import EntryKind, Role
from raftdjango.formats.data_dir import layout
from raftdjango.formats.entries import encode_apply_result, entry_pb2
from raftdjango.formats.entries.feed import FeedEntry
from raftdjango.formats.system_tables.schema import OUTCOME_GRACE_MS, stored_outcome
from raftdjango.node.applier import Applied, remove_database
from raftdjango.node.archiving.applied import FeedGap, feed_entry, read_log, term_and_time
from raftdjango.node.archiving.clock import SteadyClock
from raftdjango.node.context import Component
from raftdjango.node.limits import APPLY_BATCH_BYTES_MAX, FEED_RETAINED_BYTES_MAX, LOG_COMPACT_BYTES
from raftdjango.node.problems import ProblemKind
from raftdjango.node.raft.loop import monotonic_ms
from raftdjango.node.tasks import offload, run_periodically
from raftdjango.utils.files.modes import create_private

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

EntryMetadata = tuple[int, bytes, str]
"""The Unix time, encoded apply result and rejection reason of an entry."""

CLOCK_DRIFT_MAX = 1e-4
"""Maximum assumed drift of this machine's clock relative to the leader's, as a fraction."""
PROPOSAL_TIMESTAMP_BYTES = 8
"""The length of the timestamp at the start of a proposal id (a Unix time in nanoseconds)."""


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


class EntryMetadataStore:
    """A SQLite file that holds the metadata of consecutive entries, one batch per row.

    This class is not thread-safe. Callers must handle `sqlite3.Error`.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._connection: sqlite3.Connection | None = None

    def index_range(self) -> tuple[int, int] | None:
        """Return the first and last stored log indexes, or None if the store is empty."""
        first, last = self._execute("SELECT min(first), max(last) FROM notes").fetchone()
        return None if first is None else (first, last)

    def append(self, first: int, batch: list[EntryMetadata]) -> None:
        """Store a batch that starts at log index `first`, directly after the last stored entry."""
        data = msgpack.packb(batch)
        last = first + len(batch) - 1
        self._execute("INSERT INTO notes VALUES (?, ?, ?, ?)", last, first, data, zlib.crc32(data))

    def read(self, first: int, last: int) -> list[EntryMetadata]:
        """Return the metadata of the entries from `first` to `last`, inclusive.

        Raise `sqlite3.DatabaseError` if any metadata is missing or corrupt.
        """
        metadata: list[EntryMetadata] = []
        next_index = first
        rows = self._execute("SELECT first, data, crc FROM notes WHERE last >= ?", first)
        for batch_first, data, crc in rows:
            if batch_first > next_index or zlib.crc32(data) != crc:
                break
            metadata += msgpack.unpackb(data, use_list=False)[next_index - batch_first :]
            next_index = first + len(metadata)
            if next_index > last:
                rows.close()
                return metadata[: last - first + 1]
        raise sqlite3.DatabaseError(f"The metadata for entry {next_index} is missing or corrupt.")

    def delete_before(self, index: int) -> None:
        """Delete the batches that end before `index`. Some earlier entries may remain."""
        if self._execute("DELETE FROM notes WHERE last < ?", index).rowcount:
            # An apply result can contain a row's values, which must not outlive the log entry.
            self._execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()

    def delete_after(self, index: int) -> None:
        """Delete every batch that ends after `index`, even if it starts at or before `index`."""
        self._execute("DELETE FROM notes WHERE last > ?", index)

    def remove(self) -> None:
        """Close the connection and delete the database file."""
        self.close()
        remove_database(self._path)

    def close(self) -> None:
        """Close the connection if it is open."""
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def _execute(self, sql: str, *parameters: object) -> sqlite3.Cursor:
        if self._connection is None:
            create_private(self._path)
            self._connection = sqlite3.connect(
                self._path, isolation_level=None, check_same_thread=False
            )
            # After a crash, the feed resumes from the last stored batch. Without syncs, a power
            # failure on all machines could lose every batch, and leave a gap in the archive. The
            # syncs are cheap, because a background thread stores a batch about once a second.
            self._connection.executescript(
                "PRAGMA auto_vacuum = FULL; PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL;"
                "PRAGMA wal_autocheckpoint = 100; PRAGMA secure_delete = ON;"
                "CREATE TABLE IF NOT EXISTS notes (last INTEGER PRIMARY KEY, first, data, crc)"
            )
        return self._connection.execute(sql, parameters)


class CommitTimes:
    """Converts cluster times to Unix times. Entries must be processed in log order.

    Within a term, cluster time is the leader's monotonic clock plus a constant. The best estimate
    of that constant comes from the entry that this node applied with the least delay. Using that
    estimate for the whole term yields the commit time of every entry, even if the entry had to wait
    for the applier. Each term needs its own estimate, because cluster time may be paused between
    terms.
    """

    def __init__(self, monotonic_ms: Callable[[], int], wall_ms: Callable[[], int]) -> None:
        self._monotonic_ms = monotonic_ms
        self._wall_ms = wall_ms
        self._min_delay_by_term: dict[int, tuple[int, int]] = {}
        """For each term, the smallest observed delay and the time of that observation.

        The delay is the monotonic time minus the cluster time.
        """
        self._offset_by_term: dict[int, int] = {}
        """For each term, the difference between Unix time and cluster time."""
        self._last_offset: int | None = None
        self._current_offset = 0

    def resume(self, term: int, cluster_ms: int, time_ms: int) -> None:
        """Resume after a restart, given the last entry that already has a Unix time."""
        offset = time_ms - cluster_ms
        self._offset_by_term[term] = offset
        self._last_offset = offset

    def observe(self, term: int, cluster_ms: int, applied_at_ms: int) -> None:
        """Record the monotonic time at which an entry was applied while the node was caught up."""
        delay = applied_at_ms - cluster_ms
        min_delay, seen_at_ms = self._min_delay_by_term.get(term, (delay, applied_at_ms))
        if delay <= min_delay + CLOCK_DRIFT_MAX * (applied_at_ms - seen_at_ms):
            self._min_delay_by_term[term] = (delay, applied_at_ms)

    def update_offsets(self, cluster_ms: int) -> None:
        """Update the offsets from the wall clock. `cluster_ms` is the current cluster time."""
        self._current_offset = self._wall_ms() - cluster_ms
        monotonic_to_unix_ms = self._wall_ms() - self._monotonic_ms()
        for term, (delay, _) in self._min_delay_by_term.items():
            self._offset_by_term[term] = delay + monotonic_to_unix_ms

    def unix_time_ms(self, term: int, cluster_ms: int, proposal_id: bytes | None) -> int:
        """Return the Unix time of the next entry in the log."""
        offset = self._offset_by_term.get(term)
        if offset is None:
            offset = self._estimate_offset(cluster_ms, proposal_id)
        self._last_offset = offset
        return cluster_ms + offset

    def _estimate_offset(self, cluster_ms: int, proposal_id: bytes | None) -> int:
        """Estimate the offset of an entry from a term that this node did not observe.

        A proposal id starts with a timestamp from the application process, whose clock may be
        wrong. The true offset increases while cluster time is paused and never decreases, so the
        estimate is clamped between the previous entry's offset and the current offset.
        """
        offset = self._current_offset
        if proposal_id or self._last_offset is not None:
            timestamp_bytes = (proposal_id or b"")[:PROPOSAL_TIMESTAMP_BYTES]
            proposed_ms = int.from_bytes(timestamp_bytes) // 1_000_000
            offset = min(proposed_ms - cluster_ms, offset)
        if self._last_offset is not None:
            offset = max(offset, self._last_offset)
        return offset

    def forget_before(self, term: int) -> None:
        """Discard the estimates for all terms before `term`."""
        old_terms = [known_term for known_term in self._offset_by_term if known_term < term]
        for old_term in old_terms:
            del self._offset_by_term[old_term]
            self._min_delay_by_term.pop(old_term, None)
