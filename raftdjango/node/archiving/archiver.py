"""Run continuous archiving for one Raft group and report its status.

The *segment thread* writes new entries to the archive. The *maintenance thread* does the slow work:
taking base backups, merging and pruning. Neither the event loop nor the applier ever waits for
these threads, so a missing, full or slow archive cannot delay writes. The threads are long-lived,
unlike those of `offload()`, because storage backends such as S3 keep one connection per thread.

Nodes do not elect a writer. The node that wrote the newest segment keeps writing, and another node
takes over when entries have remained unarchived for too long. Each node uses a different takeover
delay, so that they don't all take over at once. See `Archiver._should_write()`.

Only entries that are *due* cause a segment, lag or a takeover. `heartbeats.py` describes the
entries that may wait.
"""

from __future__ import annotations

import asyncio
import logging
import math
import threading
from collections import deque
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from raftcore.types import Role
from raftdjango.conf import group_of, main_alias
from raftdjango.formats.archive import Archive, ArchiveError, files, markers
from raftdjango.formats.archive.errors import FileLeftBehind
from raftdjango.formats.archive.reader import main_group
from raftdjango.formats.data_dir.identity import cluster_ids
from raftdjango.formats.entries import RESTORE_FORMAT_VERSION, Barrier, member_name
from raftdjango.node.archiving import claim, heartbeats, maintenance
from raftdjango.node.archiving.applied import FeedGap
from raftdjango.node.archiving.base_backups import BaseBackupStaging
from raftdjango.node.archiving.base_schedule import DAY_MS
from raftdjango.node.archiving.missing_writes import MissingWrites
from raftdjango.node.archiving.other_timelines import OtherTimelines
from raftdjango.node.archiving.segments import SegmentWriter
from raftdjango.node.context import Component
from raftdjango.node.limits import LOG_RETAINED_BYTES_MAX
from raftdjango.node.problems import (
    DIVERGED_KINDS,
    Blocks,
    ProblemKind,
    join_sentences,
    sentence,
    with_reason,
)
from raftdjango.node.tasks import Stopped, offload, post_to_loop, run_periodically
from raftdjango.utils.files.locations import DirectoryLocation
from raftdjango.utils.files.privacy import open_private_location
from raftdjango.utils.files.space import describe_shortage

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from raftdjango.formats.archive import Timeline
    from raftdjango.formats.wire.status import ArchiveStatus, Status
    from raftdjango.node.archiving.feed import Feed
    from raftdjango.node.database.comparing import Comparer
    from raftdjango.node.raft.replication import RaftReplication
    from raftdjango.node.raft.state import GroupState

logger = logging.getLogger("raftdjango.node")

TICK_INTERVAL_S = 1.0
"""Interval between the archiver's bookkeeping runs on the event loop."""
WRITE_INTERVAL_S = 2.0
"""Interval between segments. Nodes other than the writer poll the archive half as often."""
TAKEOVER_DELAY_S = 4.0
"""How long an entry may remain unarchived before the first standby node takes over as writer.

Each subsequent node waits an additional `WRITE_INTERVAL_S`.
"""
GAP_DELAY_S = 30.0
"""Additional takeover delay for a node that is missing some of the unarchived entries.

The delay lets a node that has those entries take over first, which avoids a gap in the archive.
"""
MAINTENANCE_INTERVAL_S = 300.0
"""Maximum interval between maintenance runs."""
IDLE_POLL_INTERVAL_S = 30.0
"""Interval between checks for files that other clusters have written to the archive."""
RESOLUTION_POLL_INTERVAL_S = 5.0
"""Interval between checks whether the operator has restored or dismissed the missing writes."""
RECHECK_INTERVAL_S_MAX = 6 * 3600.0
"""Maximum interval between checks for missing writes while no other timeline changes.

The interval doubles from `IDLE_POLL_INTERVAL_S`, because a node that was lagging or blocked may
learn more from a later check.
"""
INITIAL_RETRY_DELAY_S = 2.0
"""Initial delay before retrying maintenance after an error or while a base backup is missing.

The delay doubles after each attempt, up to `RETRY_DELAY_S_MAX`.
"""
RETRY_DELAY_S_MAX = 30.0
INITIAL_PAUSE_S = 60.0
"""How long a job pauses after it has left a file behind in the archive, as each retry would.

The pause doubles after each attempt, up to `PAUSE_S_MAX`.
"""
PAUSE_S_MAX = 3600.0
SHUTDOWN_TIMEOUT_S = 3.0
"""How long a graceful shutdown waits for the remaining entries to be archived."""
PROBLEM_THRESHOLD_S = 60.0
"""How long archiving must lag or fail before it is reported as a cluster health problem."""
COMPARISON_TIMEOUT_S = 30.0
"""How long a starting container waits for a node that cannot tell whether it is only lagging."""

_SEGMENTS_JOB = "segments"
_MAINTENANCE_JOB = "maintenance"
_OTHER_TIMELINES_JOB = "other timelines"
_MARKER_JOB = "marker"
_MISSING_WRITES_JOB = "missing writes"


class _Failure(NamedTuple):
    """The time at which a job started failing, and its most recent error message."""

    since: float
    message: str
    pause_s: float = 0.0
    """The length of the job's most recent pause."""
    paused_until: float = -math.inf


class _PendingEntries(NamedTuple):
    """A range of entries that are due, but are not yet known to be archived."""

    since: float
    last_index: int


class Archiver(Component):
    """Keeps one group's archive up to date, in cooperation with the archivers on other nodes."""

    def __init__(
        self, state: GroupState, feed: Feed, comparer: Comparer, raft: RaftReplication
    ) -> None:
        self._state = state
        self._opened = state.opened
        self._feed = feed
        self._comparer = comparer
        self._proposals = raft.proposals
        loop = asyncio.get_running_loop()
        propose_comparison = partial(post_to_loop, loop, comparer.propose)
        self._propose_barrier_threadsafe = partial(
            post_to_loop, loop, raft.proposals.submit_internal, Barrier()
        )
        self._staging = BaseBackupStaging(
            state.database, state.directory, propose_comparison=propose_comparison
        )
        comparer.on_comparison = self._staging.on_comparison
        state.opened.applier.on_restore = self._on_restore
        raft.compaction.cap_at_archived_index = feed.unneeded_index
        state.problems.watch(ProblemKind.ARCHIVE, lambda: self._archive_status()["problem"])
        state.problems.watch(ProblemKind.ARCHIVE_HAS_THE_SITE, self._empty_cluster_problem)
        self._missing_writes = MissingWrites(
            feed, group=state.name, data_dir=state.settings.data_dir
        )
        state.problems.watch(ProblemKind.MISSING_WRITES, lambda: self._missing_writes.problem)
        self._checked_timelines: tuple[object, ...] = ()
        """What was known about the timelines at the last check for missing writes."""
        self._missing_writes_due_at = 0.0
        self._recheck_interval_s = 0.0
        self.failed_base_index: Callable[[str], int] = lambda _timeline: 0
        """Returns the index of the timeline's base backup that has failed a rehearsal, or 0."""
        self._restore_index = 0
        """Log index of the last restore that this process has applied, or 0."""
        self._archive: Archive | None = None
        self._other_timelines: OtherTimelines | None = None
        self._seen_active_timelines: set[str] = set()
        self._marked_timeline: str | None = None
        """Name of the timeline for which `mark_site()` has already succeeded."""
        self._writer: SegmentWriter | None = None
        self._maintenance: maintenance.TimelineMaintenance | None = None
        self._pending: deque[_PendingEntries] = deque()
        self._due_entries = heartbeats.DueEntries(state.opened.store)
        self._is_deferring = False
        self._due_index = 0
        """Index of the last entry that has been recorded as pending, or is already archived."""
        self._takeover_rank = 0
        now = state.now()
        self._claim = claim.of_this_process()
        if self._claim:
            self._claim.uncompared_groups.add(state.name)
        self._first_polled_at = math.inf
        has_marker = self._claim is not None and state.name == group_of(main_alias())
        self._marker_due_at = now if has_marker else math.inf
        self._polled_at = now
        self._last_had_base_at = now
        self._barrier_proposed_at = now
        self._poll_duration_s = 0.0
        """Duration of the last poll, used to extend the takeover delay when storage is slow."""
        self._archive_ahead_since = 0.0
        """The time at which the archive was first seen to be ahead of this node, or 0."""
        self._failure_by_job: dict[str, _Failure] = {}
        """The failing jobs. Each thread changes only its own job's key, which is atomic.

        Iterate over a copy, because another thread may add or remove a key at any time.
        """
        self._is_stopping = threading.Event()
        self._is_closed = threading.Event()
        self._needs_maintenance = threading.Event()
        self._segment_thread = threading.Thread(
            target=self._segment_loop, name=f"raft-archive-{state.name}", daemon=True
        )
        self._maintenance_thread = threading.Thread(
            target=self._maintenance_loop, name=f"raft-maintenance-{state.name}", daemon=True
        )

    # -- Event loop ----------------------------------------------------------------------------

    async def run(self) -> None:
        self._segment_thread.start()
        self._maintenance_thread.start()
        await run_periodically(TICK_INTERVAL_S, self._tick)

    def status(self) -> Status:
        return {"archive": self._archive_status()}

    async def finish(self) -> None:
        """Archive the remaining entries before shutdown, waiting at most `SHUTDOWN_TIMEOUT_S`."""
        self._is_stopping.set()
        await offload(self._segment_thread.join, SHUTDOWN_TIMEOUT_S)

    async def close(self) -> None:
        """Signal both threads to stop, but don't wait, because they may be blocked on I/O."""
        if self._claim:
            self._claim.uncompared_groups.discard(self._state.name)
        self._is_closed.set()
        self._is_stopping.set()
        self._needs_maintenance.set()

    def _tick(self) -> None:
        now = self._state.now()
        self._update_due_index()
        self._track_pending_entries(now)
        self._update_takeover_rank()
        self._report_other_writers()
        if not self._needs_base:
            self._last_had_base_at = now
        elif self._is_stalled(now):
            # Only entries that are due trigger a segment or a takeover. An idle cluster produces
            # none, so propose a barrier. The writer will then archive the entries that this node
            # is missing, or a node will take over and take the missing base backup.
            self._barrier_proposed_at = now
            self._proposals.submit_internal(Barrier())

    def _update_due_index(self) -> None:
        state = self._state
        self._due_entries.update(state.applied_index, state.cluster_time_ms())
        # A command flushes the deferred entries by committing a barrier, which requires a leader.
        self._is_deferring = state.leader is not None
        due_index = self._due_entries.last_index if self._is_deferring else state.applied_index
        self._due_index = max(self._due_index, due_index)

    def _track_pending_entries(self, now: float) -> None:
        """Record newly due entries as pending, and discard the ranges that are now archived."""
        pending = self._pending
        archived_index = self._writer.index if self._writer else self._feed.first_index - 1
        while pending and pending[0].last_index <= archived_index:
            pending.popleft()
        tracked_index = pending[-1].last_index if pending else archived_index
        if self._due_index <= tracked_index:
            return
        # To keep the queue short during a long outage, extend the newest range if its age is less
        # than 1% of the total lag.
        since = now
        if len(pending) > 1 and 100 * (now - pending[-1].since) < now - pending[0].since:
            since = pending.pop().since
        pending.append(_PendingEntries(since, self._due_index))

    def _update_takeover_rank(self) -> None:
        """Compute this node's position in the order in which nodes take over as writer."""
        state = self._state
        # The leader is ranked last because it has the highest load.
        leader = member_name(state.leader or "")
        machines = sorted(
            {*self._opened.roster.members, state.machine}, key=lambda name: (name == leader, name)
        )
        self._takeover_rank = machines.index(state.machine)

    def _report_other_writers(self) -> None:
        other_timelines = self._other_timelines
        if other_timelines is None:
            return
        self._state.problems[ProblemKind.ARCHIVE_IS_SHARED] = other_timelines.shared_archive_problem
        if new_timelines := set(other_timelines.active_names) - self._seen_active_timelines:
            # Write an entry to show that this site is still active. Otherwise, readers could
            # mistake the other cluster for this cluster's successor.
            self._seen_active_timelines |= new_timelines
            self._proposals.submit_internal(Barrier())

    def _empty_cluster_problem(self) -> str:
        # Withdraw the advice to restore as soon as a restore is applied. The next check may be
        # minutes away, and a second restore would discard all writes made in the meantime.
        if self._other_timelines and not self._restore_index:
            return self._other_timelines.empty_cluster_problem
        return ""

    def _on_restore(self, index: int, path: Path) -> None:
        self._restore_index = index
        self._staging.on_restore(index, path)

    def _is_stalled(self, now: float) -> bool:
        """Return whether a new entry is needed before this node can take a base backup."""
        writer = self._writer
        if writer is None or self._failure_by_job or self._is_blocked():
            return False
        if self._pending and self._feed.first_index <= self._due_entries.last_index:
            return False
        if writer.is_writer and not writer.would_leave_gap:
            return False
        return now - max(self._last_had_base_at, self._barrier_proposed_at) >= TAKEOVER_DELAY_S

    @property
    def _needs_base(self) -> bool:
        """Whether a base backup may be needed.

        This is False only if this node's latest entries are known to be restorable from an existing
        base backup.
        """
        if self._maintenance is None or self._writer is None:
            return True
        has_gap = self._writer.would_leave_gap and not self._is_blocked()
        return self._maintenance.needs_base or has_gap

    def _archive_status(self) -> ArchiveStatus:
        """Return the archive section of this node's status."""
        now = self._state.now()
        writer = self._writer
        spans = self._maintenance.spans if self._maintenance else []
        has_base = not self._needs_base
        lag_s = self._estimate_lag_s(now)
        failure = min(self._failure_by_job.copy().values(), default=_Failure(now, ""))
        problem = self._describe_problem(now, lag_s, failure, has_base=has_base)
        timeline_name, index, writer_name = _writer_status(writer)
        return {
            "place": str(self._state.settings.archive),
            "timeline": timeline_name,
            "index": index,
            "writer": writer_name,
            "lag_s": round(lag_s, 1),
            "deferred_entries": self._count_deferred_entries(),
            "scanned": bool(self._other_timelines and self._other_timelines.is_scanned),
            "oldest_time": spans[0].first_ms / 1000 if spans else None,
            "complete_since": spans[-1].first_ms / 1000 if spans and has_base else None,
            "clock_ahead_s": round(self._feed.clock.ahead_ms() / 1000),
            "error": failure.message,
            "problem": problem or "",
        }

    def _count_deferred_entries(self) -> int:
        archived_index = self._writer.index if self._writer else 0
        return max(self._due_entries.examined_index - max(self._due_index, archived_index), 0)

    def _estimate_lag_s(self, now: float) -> float:
        # If the last poll is recent and succeeded, assume that the writer has kept up since then.
        if (
            now - self._polled_at < 3 * WRITE_INTERVAL_S
            and _SEGMENTS_JOB not in self._failure_by_job
        ):
            return self._oldest_pending_age_s(self._polled_at)
        return self._oldest_pending_age_s(now)

    def _describe_problem(
        self, now: float, lag_s: float, failure: _Failure, *, has_base: bool
    ) -> str | None:
        """Describe the most serious archiving problem, or return None if there is none."""
        machine = self._state.machine
        if lag_s >= PROBLEM_THRESHOLD_S:
            return join_sentences(
                f"Node {machine} reports that the latest writes have not been archived.",
                failure.message,
            )
        if now - self._last_had_base_at >= PROBLEM_THRESHOLD_S and not has_base:
            return join_sentences(
                "The archive does not yet have a base backup from which the latest writes can be "
                "restored.",
                failure.message,
            )
        if now - failure.since >= PROBLEM_THRESHOLD_S:
            return join_sentences(f"Archiving is failing on node {machine}.", failure.message)
        if self._maintenance and self._maintenance.corruption_errors:
            return f"{self._maintenance.corruption_errors[0]} Delete this file."
        return None

    # -- Segment thread ------------------------------------------------------------------------

    def _segment_loop(self) -> None:
        while not self._is_stopping.wait(self._segment_interval_s()):
            if self._state.now() >= self._marker_due_at:
                self._run_job(_MARKER_JOB, self._renew_claim)
            self._run_job(_SEGMENTS_JOB, self._archive_new_entries)
            self._run_job(_MISSING_WRITES_JOB, self._check_missing_writes)
            self._report_comparison()
        self._run_job(_SEGMENTS_JOB, self._archive_new_entries)

    def _renew_claim(self) -> None:
        state = self._state
        if not state.cluster_id or self._claim is None or not self._claim.files.is_claimed:
            return
        started_at = state.now()
        archive = self._archive or self._open_archive()
        self._claim.renew(archive.location, state.cluster_id.hex(), archive.last_writes)
        if self._claim.may_write():
            self._marker_due_at = started_at + markers.REFRESH_INTERVAL_S

    def _open_archive(self) -> Archive:
        return Archive(open_private_location(self._state.settings.archive), self._state.name)

    def _report_comparison(self) -> None:
        """Let a starting container serve once this node would have found any missing writes."""
        writer = self._writer
        if self._claim is None or writer is None or self._first_polled_at == math.inf:
            return
        is_compared = self._checked_timelines and writer.index <= self._feed.last_index
        has_given_up = self._polled_at - self._first_polled_at >= COMPARISON_TIMEOUT_S
        if has_given_up or (is_compared and _MISSING_WRITES_JOB not in self._failure_by_job):
            self._claim.uncompared_groups.discard(self._state.name)
            self._claim.record()

    def _check_missing_writes(self) -> None:
        """Look for missing writes. This takes no request if the archive has only one timeline."""
        writer = self._writer
        if self._archive is None or writer is None or writer.is_timeline_uncertain:
            return
        end_by_name = self._other_timelines.end_by_name if self._other_timelines else {}
        names = {*writer.timeline_names, *end_by_name}
        is_trusted = not self._is_blocked()
        own = (writer.timeline.name, bool(writer.verified_index), is_trusted, self._restore_index)
        timelines = (own, names, end_by_name)
        has_changed = timelines != self._checked_timelines
        if not has_changed and self._state.now() < self._missing_writes_due_at:
            return
        self._missing_writes.check(self._archive, writer, names, is_trusted=is_trusted)
        self._checked_timelines = timelines
        self._schedule_recheck(has_changed=has_changed)

    def _schedule_recheck(self, *, has_changed: bool) -> None:
        if self._missing_writes.problem:
            interval_s = RESOLUTION_POLL_INTERVAL_S
        elif has_changed:
            interval_s = IDLE_POLL_INTERVAL_S
        else:
            interval_s = min(2 * self._recheck_interval_s, RECHECK_INTERVAL_S_MAX)
        self._recheck_interval_s = interval_s
        self._missing_writes_due_at = self._state.now() + interval_s

    def _segment_interval_s(self) -> float:
        if self._failure_by_job or (self._writer is not None and self._writer.end):
            return WRITE_INTERVAL_S
        # Nothing can be restored from an empty timeline, so its first base backup is urgent.
        return WRITE_INTERVAL_S / 4

    def _archive_new_entries(self) -> None:
        """Poll the archive, and write any new entries if this node should be the writer."""
        state = self._state
        self._update_feed()
        # Base backups depend on database comparisons, which require this format version.
        if not state.cluster_id or state.format_version < RESTORE_FORMAT_VERSION:
            return
        if self._claim and not self._claim.may_write():
            return
        if self._writer is None:
            self._archive = self._open_archive()
            self._writer = SegmentWriter(
                self._archive, self._feed, cluster_id=state.cluster_id, machine=state.machine
            )
        elif not self._is_poll_due(self._writer):
            return
        writer = self._writer
        self._poll(writer)
        if not self._is_blocked():
            writer.fill_gaps(self._before_segment)
            self._write_if_due(writer)
        if self._staging.restore_indexes():
            self._needs_maintenance.set()
        self._polled_at = state.now()
        self._first_polled_at = min(self._first_polled_at, self._polled_at)
        if writer.end is not None:
            # Keep the last segment's entries in the log, because that segment may be incomplete
            # or belong to a different history.
            self._feed.read_index = min(writer.end.first - 2, writer.verified_index - 1)

    def _update_feed(self) -> None:
        """Bring the feed up to date, first discarding unreliable data if this node has diverged."""
        feed = self._feed
        if any(self._state.problems[kind] for kind in DIVERGED_KINDS):
            feed.discard_apply_results()
            for index in self._staging.restore_indexes():
                self._staging.delete_restore(index)
        if feed.is_clock_ready or self._is_stopping.is_set():
            feed.catch_up()

    def _poll(self, writer: SegmentWriter) -> None:
        """Poll the archive. Request maintenance if the timeline is new or empty, or has shrunk."""
        previous_end = writer.end
        previous_name = writer.timeline.name
        started_at = self._state.now()
        writer.poll()
        self._poll_duration_s = self._state.now() - started_at
        self._check_archive_ahead(writer)
        if (
            previous_end is None
            or writer.end is None
            or writer.end.last < previous_end.last
            or writer.timeline.name != previous_name
        ):
            self._needs_maintenance.set()

    def _last_due_index(self) -> int:
        """Return the index of the feed's last entry that is due."""
        last_index = self._feed.last_index
        if not self._is_deferring or self._is_stopping.is_set():
            return last_index
        # Search again, so that a write does not have to wait for the event loop's next tick.
        return min(max(self._due_entries.find_last(last_index), self._due_index), last_index)

    def _write_if_due(self, writer: SegmentWriter) -> None:
        has_due_entries = self._last_due_index() > max(writer.index, self._feed.first_index - 1)
        if not has_due_entries or not self._should_write(writer):
            return
        may_need_base = writer.would_leave_gap or not writer.is_writer
        previous_restore_count = writer.restore_count
        try:
            writer.write(self._before_segment)
        finally:
            if writer.restore_count > previous_restore_count:
                may_need_base = True
            is_merge_due = writer.recent_count >= maintenance.MERGE_COUNT
            if writer.is_writer and (may_need_base or is_merge_due):
                self._needs_maintenance.set()

    def _is_poll_due(self, writer: SegmentWriter) -> bool:
        elapsed_s = self._state.now() - self._polled_at
        is_up_to_date = writer.is_up_to_date(self._last_due_index())
        if is_up_to_date and _SEGMENTS_JOB not in self._failure_by_job:
            return elapsed_s >= IDLE_POLL_INTERVAL_S
        return elapsed_s >= 1.5 * WRITE_INTERVAL_S or self._should_write(writer)

    def _should_write(self, writer: SegmentWriter) -> bool:
        """Return whether this node should write now, as the current writer or by taking over."""
        if len(self._opened.roster.members) == 1:
            return True
        delay_s = (
            TAKEOVER_DELAY_S + self._takeover_rank * WRITE_INTERVAL_S + 4 * self._poll_duration_s
        )
        if writer.would_leave_gap:
            delay_s += GAP_DELAY_S
        elif self._is_stopping.is_set():
            return True
        elif writer.is_writer:
            failure = self._failure_by_job.get(_MAINTENANCE_JOB)
            if failure is None or self._state.now() - failure.since < PROBLEM_THRESHOLD_S:
                return True
            # Maintenance keeps failing on this node. Hand over to another node, which may have
            # enough disk space for a base backup.
            delay_s += GAP_DELAY_S
        elif writer.end is None:
            delay_s -= TAKEOVER_DELAY_S
        return self._oldest_pending_age_s(self._state.now()) >= delay_s

    def _oldest_pending_age_s(self, now: float) -> float:
        """Return the age of the oldest applied entry that is not known to be archived."""
        archived_index = self._writer.index if self._writer else 0
        # Iterate over a copy because the event loop modifies the queue concurrently.
        for pending in self._pending.copy():
            if pending.last_index > archived_index:
                return max(now - pending.since, 0.0)
        return 0.0

    def _check_archive_ahead(self, writer: SegmentWriter) -> None:
        """Check for a diverged history if the archive stays ahead of this node for too long."""
        state = self._state
        if writer.index <= self._feed.last_index:
            self._archive_ahead_since = 0.0
            return
        is_leader_behind = state.role is Role.LEADER and state.core.commit_index < writer.index
        ahead_since = self._archive_ahead_since or state.now()
        if state.now() - ahead_since < TAKEOVER_DELAY_S:
            self._archive_ahead_since = ahead_since
            if is_leader_behind:  # A leader rarely lags, and the site looks healthy meanwhile.
                writer.fork_if_diverged(has_all_entries=False)
            return
        self._archive_ahead_since = 0.0
        writer.fork_if_diverged(has_all_entries=is_leader_behind and state.has_caught_up)
        if is_leader_behind and writer.index > self._feed.last_index:
            # Append an entry. If the archive has a different entry at the same index, every node
            # will detect the mismatch and start a new timeline.
            self._propose_barrier_threadsafe()

    def _before_segment(self) -> None:
        self._check_stop()
        self._check_space(files.SEGMENT_BYTES)

    # -- Maintenance thread --------------------------------------------------------------------

    def _maintenance_loop(self) -> None:
        # Run at least four times per retention period.
        retention_s = self._retention_ms / 1000
        interval_s = min(MAINTENANCE_INTERVAL_S, retention_s / 4)
        retry_delay_s = INITIAL_RETRY_DELAY_S
        self._needs_maintenance.wait()
        while not self._is_closed.is_set():
            self._needs_maintenance.clear()
            self._run_job(_MAINTENANCE_JOB, self._run_maintenance)
            self._run_job(_OTHER_TIMELINES_JOB, self._check_other_timelines)
            if _MAINTENANCE_JOB in self._failure_by_job:
                self._is_closed.wait(retry_delay_s)
            elif self._needs_base:
                self._needs_maintenance.wait(retry_delay_s)
            else:
                self._wait_for_next_maintenance(interval_s)
                retry_delay_s = INITIAL_RETRY_DELAY_S
                continue
            retry_delay_s = min(2 * retry_delay_s, RETRY_DELAY_S_MAX)

    def _wait_for_next_maintenance(self, interval_s: float) -> None:
        """Wait until maintenance is due or requested, periodically checking other timelines."""
        check_count = math.ceil(interval_s / IDLE_POLL_INTERVAL_S)
        for _ in range(check_count):
            if self._needs_maintenance.wait(interval_s / check_count):
                return
            if self._should_watch_other_timelines():
                self._run_job(_OTHER_TIMELINES_JOB, self._check_other_timelines)

    def _should_watch_other_timelines(self) -> bool:
        """Return whether to check the other timelines between maintenance runs.

        The writer's warnings reach the status of every member. A standby node therefore saves the
        requests, unless it has a warning to withdraw or has not marked its timeline yet.
        """
        writer = self._writer
        others = self._other_timelines
        if writer is None or others is None or _OTHER_TIMELINES_JOB in self._failure_by_job:
            return True
        has_warning = bool(others.active_names or others.empty_cluster_problem)
        return writer.is_writer or has_warning or self._marked_timeline != writer.timeline.name

    def _check_other_timelines(self) -> None:
        """Inspect the archive's other timelines, and mark this timeline with its site."""
        if self._archive is None or self._writer is None or self._writer.is_timeline_uncertain:
            return
        if self._other_timelines is None:
            self._other_timelines = OtherTimelines(self._archive, self._state.database)
        with suppress(ArchiveError):  # The maintenance job already reports storage errors.
            timeline = self._writer.timeline
            data_dir = self._state.settings.data_dir
            self._other_timelines.refresh(timeline.name, self._feed.clock.now_ms())
            if self._marked_timeline != timeline.name and mark_site(timeline, data_dir):
                self._marked_timeline = timeline.name

    def _run_maintenance(self) -> None:
        archive = self._archive
        writer = self._writer
        if archive is None or writer is None:
            return
        if self._maintenance is None or self._maintenance.timeline.name != writer.timeline.name:
            self._maintenance = maintenance.TimelineMaintenance(
                archive,
                writer.timeline.name,
                staging=self._staging,
                machine=self._state.machine,
                retention_ms=self._retention_ms,
                check_stop=self._check_stop,
                check_space=self._check_space,
            )
        self._maintenance.run(
            is_writer=writer.is_writer,
            is_trusted=not self._is_blocked(),
            cluster_ms=self._maintenance_time_ms(),
            base_required_after=max(
                self._comparer.suspected_at_index,
                self.failed_base_index(writer.timeline.name),
            ),
        )

    def _maintenance_time_ms(self) -> int:
        """Return the cluster time by which files age. No file expires during an outage."""
        if self._state.leader is None:
            return self._opened.applier.state.time_ms
        return self._state.cluster_time_ms()

    @property
    def _retention_ms(self) -> int:
        return int(self._state.settings.archive_days * DAY_MS)

    # -- Shared by both threads ----------------------------------------------------------------

    def _run_job(self, job: str, function: Callable[[], None]) -> None:
        """Call `function` and record whether the job succeeded. Exceptions are not propagated."""
        failure = self._failure_by_job.get(job)
        if failure and self._state.now() < failure.paused_until:
            return
        try:
            self._check_stop()
            function()
        except Stopped:
            return
        except Exception as error:
            if not self._is_closed.is_set():
                self._record_failure(job, error)
        else:
            if self._failure_by_job.pop(job, None) is not None:
                logger.info("Group %s: Archiving is working again.", self._state.name)

    def _record_failure(self, job: str, error: Exception) -> None:
        """Record a job's error, and log a warning unless the job was already failing."""
        statement = f"Node {self._state.machine} cannot write to the archive"
        if isinstance(error, ArchiveError):
            message = str(error)
        elif isinstance(error, FeedGap):
            message = with_reason(statement, str(error))
        else:
            message = sentence(f"{statement}: {error}")
        previous = self._failure_by_job.get(job, _Failure(self._state.now(), ""))
        failure = _Failure(previous.since, message)._replace(pause_s=previous.pause_s)
        if isinstance(error, FileLeftBehind):
            pause_s = min(max(2 * previous.pause_s, INITIAL_PAUSE_S), PAUSE_S_MAX)
            if job == _MARKER_JOB:  # Without new markers, the site would be taken for lost.
                pause_s = markers.REFRESH_INTERVAL_S
            failure = failure._replace(pause_s=pause_s, paused_until=self._state.now() + pause_s)
        self._failure_by_job[job] = failure
        if not previous.message:
            is_expected = isinstance(error, ArchiveError | FeedGap | OSError)
            logger.warning(
                "Group %s: %s Database writes are not affected, and the node will keep retrying.",
                self._state.name,
                message,
                exc_info=not is_expected,
            )

    def _is_blocked(self) -> bool:
        """Return whether this node must not write to the archive because its data may be wrong."""
        return bool(self._state.problems.blocking(Blocks.ARCHIVE))

    def _check_stop(self) -> None:
        if self._is_closed.is_set():
            raise Stopped

    def _check_space(self, size: int) -> None:
        """Raise `ArchiveError` if writing `size` bytes could fill a disk that the node needs."""
        assert self._archive is not None
        location = self._archive.location
        if not isinstance(location, DirectoryLocation) or not location.root.is_dir():
            return
        devices = {path.stat().st_dev for path in (self._opened.group_dir, self._opened.database)}
        if location.root.stat().st_dev not in devices:
            return
        reason = describe_shortage([location.root])
        if not reason:
            reason = describe_shortage(
                [location.root], size=size + LOG_RETAINED_BYTES_MAX, fraction=1
            )
        if reason:
            raise ArchiveError(f"The archive shares a disk with the database. {reason}")


def _writer_status(writer: SegmentWriter | None) -> tuple[str | None, int | None, str | None]:
    """Return the timeline name, last verified index and writer name. Unknown values are None."""
    if writer is None:
        return None, None, None
    timeline_name = None if writer.is_timeline_uncertain else writer.timeline.name
    index = writer.verified_index or None
    end = writer.end
    return timeline_name, index, end.machine if end else None


def mark_site(timeline: Timeline, data_dir: Path) -> bool:
    """Mark a timeline with the cluster id of the site's main database.

    Return False if the main database's cluster has not formed yet.

    This allows an operator to select the timelines of all databases by naming only the timeline of
    the main database.
    """
    ids = cluster_ids(data_dir)
    main_cluster_id = ids[main_group(ids)] if ids else None
    if not main_cluster_id:
        return False
    if main_cluster_id != timeline.cluster_id:
        timeline.mark(main_cluster_id)
    return True
