"""Discards old entries from the Raft log in the background.

Compaction does not create a snapshot file, because the database itself contains the effects of the
discarded entries. An applied entry is retained as long as any of the following needs it:

* This node's database, until the entry's changes are in the database file itself and that file has
  been synced. SQLite's write-ahead log is not trusted with the only copy of a write (see
  `node/database/wal_truncation.py`). After a failed sync, the database must first be rewritten and
  checked (see `node/database/syncing.py`).
* A member that does not have the entry in its own log. The leader tracks this and informs the other
  nodes (see `leader_info.py`). Only a limited amount of log is retained for a member that is down,
  or whose disk is full. If the member falls further behind, it downloads a snapshot (see
  `node/members/plans.py`).
* The archive, up to a size limit (see `node/archiving/feed.py`).

A compaction is due once it would free enough space, or once entries have expired (see
`node/expiry/log.py`).

No other information is lost with the entries. The database stores the apply results, the proposal
ids, the members and the cluster time. The log's new base stores the core's membership.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from typing import TYPE_CHECKING

from raftcore.storage.errors import LogNotCompacted
from raftdjango.formats.entries import MemberRole
from raftdjango.formats.wire.peer_pb2 import MemberReport
from raftdjango.node.context import Component
from raftdjango.node.guards.history import save_history
from raftdjango.node.limits import (
    ABSENCE_DATABASE_BYTES,
    ABSENCE_TIMEOUT_MS,
    LOG_COMPACT_BYTES,
    LOG_LAG_WARNING_BYTES,
    LOG_RETAINED_BYTES_MAX,
)
from raftdjango.node.problems import ProblemKind
from raftdjango.node.raft.loop import monotonic_ms
from raftdjango.node.tasks import offload, run_periodically
from raftdjango.utils.files.space import LOG_BYTES_MIN, allowed_log_bytes

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine
    from typing import Any

    from raftcore import Status
    from raftcore.effects import Compact
    from raftdjango.formats.wire.peer_pb2 import MemberInfo
    from raftdjango.node.database.local import LocalDatabase
    from raftdjango.node.raft.loop import RaftLoop
    from raftdjango.node.raft.state import GroupState

logger = logging.getLogger("raftdjango.node")

COMPACTION_FORMAT_VERSION = 2
"""Minimum format version for compaction. With a lower version, members may be unable to receive
snapshots."""
CHECK_INTERVAL_S = 1.0
"""Interval between checks of whether a compaction is due."""


class LogCompactor(Component):
    """Compacts a group's log. Runs on the event loop and offloads disk I/O to threads."""

    def __init__(
        self,
        state: GroupState,
        raft_loop: RaftLoop,
        database: LocalDatabase,
        *,
        on_failure: Callable[[BaseException], None],
    ) -> None:
        store = state.opened.store
        self._state = state
        self._raft_loop = raft_loop
        self._syncer = database.syncer
        self._wal = database.wal
        self._on_failure = on_failure
        self._core = state.core
        self._store = store
        self.cap_at_archived_index: Callable[[int], int] = lambda index: index
        """A callback that caps an index at the last entry that the archive has read."""
        self._task: asyncio.Task[None] | None = None
        self._synced_index = store.snapshot.index if store.snapshot is not None else 0
        """The index up to which the core knows the database to be durable."""
        self._unneeded_index = 0
        """The index up to which no member needs the log. This value is not kept across restarts."""
        self.expired_index = 0
        """The entries up to this index are discarded when possible, however small they are."""

    def update_unneeded_index(self, status: Status, leadership_age_ms: int) -> int:
        """On the leader, compute and return the index up to which no member needs the log.

        `leadership_age_ms` is the time since this node became the leader.
        """
        state = self._state
        unneeded_index = status.commit_index
        absence_timeout_ms = ABSENCE_TIMEOUT_MS
        with suppress(OSError):
            absence_timeout_ms += (
                ABSENCE_TIMEOUT_MS * state.database.stat().st_size // ABSENCE_DATABASE_BYTES
            )
        for member in status.members:
            silent_ms = member.last_contact_ms
            if silent_ms is None:
                known_s = state.now() - state.peers[member.id].known_since
                silent_ms = min(leadership_age_ms, round(1000 * known_s))
            missing_bytes = self._store.bytes_after(member.match_index)
            # Retain every entry that a running member is missing. Otherwise, the member might need
            # one snapshot after another and never catch up.
            is_running = silent_ms < absence_timeout_ms and not self._has_full_disk(member.id)
            if is_running or not self._exceeds(missing_bytes, LOG_RETAINED_BYTES_MAX):
                unneeded_index = min(unneeded_index, member.match_index)
        # A machine begins its download as soon as it is admitted, but Raft does not track the
        # machine until it becomes a learner. Retain the entries written in the meantime, or the
        # machine would need a second snapshot.
        if self._has_untracked_member(status):
            bytes_since_admission = self._store.bytes_after(state.roster.rows_index)
            if bytes_since_admission < LOG_RETAINED_BYTES_MAX:
                unneeded_index = min(unneeded_index, self._unneeded_index)
        self.record_unneeded_index(unneeded_index)
        return unneeded_index

    def _has_full_disk(self, member: str) -> bool:
        peer = self._state.peers.get(member)
        report = peer.last(MemberReport) if peer else None
        return report is not None and report.reason_code == ProblemKind.DISK_FULL.code

    def _exceeds(self, size: int, limit_bytes: int) -> bool:
        """Return whether a part of the log has reached a limit, or a small disk's limit."""
        if size < min(limit_bytes, LOG_BYTES_MIN):
            return False
        return size >= allowed_log_bytes(self._state.directory, limit_bytes)

    def _has_untracked_member(self, status: Status) -> bool:
        """Return whether a machine has been admitted but is not yet in Raft's membership."""
        return any(
            row.role in {MemberRole.VOTER, MemberRole.OBSERVER}
            and row.node_id not in status.membership.members
            for row in self._state.roster.rows.values()
        )

    def record_unneeded_index(self, index: int) -> None:
        """Record the leader's report that no member needs the entries up to `index`."""
        self._unneeded_index = max(self._unneeded_index, index)

    def lagging_members(self, leader_info: MemberInfo) -> list[str]:
        """Return the members whose lag prevents a large part of the log from being compacted."""
        applied_index = self._core.applied_index
        applied_bytes = self._bytes_through(applied_index)
        unneeded_bytes = self._bytes_through(min(applied_index, self._unneeded_index))
        if applied_bytes - unneeded_bytes < LOG_LAG_WARNING_BYTES:
            return []
        return [
            member.id
            for member in leader_info.members
            if member.match_index <= self._unneeded_index
        ]

    async def run(self) -> None:
        await run_periodically(CHECK_INTERVAL_S, self._compact_if_due)

    async def close(self) -> None:
        """Wait for any running compaction to finish."""
        if self._task is not None:
            await asyncio.wait([self._task])

    def execute(self, effect: Compact) -> None:
        """Free the disk space used by the entries that the core has discarded."""
        if self._may_compact:
            self._start_task(self._compact(effect))

    @property
    def _may_compact(self) -> bool:
        state = self._state
        return (
            state.format_version >= COMPACTION_FORMAT_VERSION
            and not self._must_keep_log_for_snapshot
            and not state.tasks.is_closed
        )

    @property
    def _must_keep_log_for_snapshot(self) -> bool:
        """Whether the log must stay, because it has to continue the snapshot that is requested."""
        state = self._state
        if state.snapshot_needed is None:
            return False
        # On a full disk, the applier has stopped, and the snapshot may need the log's space.
        is_full = bool(state.problems[ProblemKind.DISK_FULL])
        return not is_full or self._core.applied_index > state.snapshot_needed.index_min

    def _compact_if_due(self) -> None:
        applied_index = self._core.applied_index
        if self._task is not None or not self._may_compact or not self._due_through(applied_index):
            return
        index = min(applied_index, self._wal.checkpointed_index())
        if through_max := self._due_through(index):
            if self._state.problems[ProblemKind.DISK_FULL]:
                # Each compaction needs a later index than the last, but the applier has stopped.
                index = min(index, max(self._discardable_index(index), self._synced_index) + 1)
            self._start_task(self._sync(index, through_max=through_max))
        else:
            self._wal.require(applied_index, self._discardable_bytes(applied_index))

    def _due_through(self, index: int) -> int:
        """Return the last entry to discard if the database is durable up to `index`, or 0."""
        if index <= self._synced_index:
            return 0
        discardable_index = self._discardable_index(index)
        if self._exceeds(self._bytes_through(discardable_index), LOG_COMPACT_BYTES):
            return index
        if self._store.first_index <= self.expired_index <= min(discardable_index, index - 1):
            # Keep the later entries, from which a replica that was offline can still catch up.
            return self.expired_index
        return 0

    def _discardable_index(self, index: int) -> int:
        # Retain one extra entry. A leader needs the term of the preceding entry to send an entry,
        # and the terms of discarded entries are not available after a restart.
        return min(self.cap_at_archived_index(index), self._unneeded_index - 1)

    def _discardable_bytes(self, index: int) -> int:
        return self._bytes_through(self._discardable_index(index))

    def _bytes_through(self, index: int) -> int:
        first_index = self._store.first_index
        if index < first_index:
            return 0
        return self._store.bytes_after(first_index - 1) - self._store.bytes_after(index)

    def _start_task(self, work: Coroutine[Any, Any, None]) -> None:
        self._task = asyncio.get_running_loop().create_task(work)

    async def _sync(self, index: int, *, through_max: int) -> None:
        """Sync the database up to `index` and notify the core, which then emits `Compact`."""
        state = self._state
        is_synced = await self._syncer.sync()
        # If the database is corrupt, the log may have the only intact copy of a write.
        if not is_synced or state.corruption or self._syncer.awaits_check:
            self._task = None
            return
        meta = self._core.snapshot_meta(index)
        assert meta is not None, "The Raft core already has a newer snapshot."
        through = min(self._discardable_index(index), through_max)
        self._core.snapshot_taken(meta, monotonic_ms(), through=through)
        self._synced_index = index
        self._raft_loop.schedule_step()

    async def _compact(self, effect: Compact) -> None:
        state = self._state
        try:
            # On a full disk, freeing space matters more than saving the history of terms.
            with suppress(OSError):
                await offload(save_history, state.directory, state.history.SerializeToString())
            await offload(self._store.compact, effect.meta, effect.through)
        except LogNotCompacted as error:
            logger.warning("%s", error)
        except Exception as error:
            self._on_failure(error)
        self._task = None
