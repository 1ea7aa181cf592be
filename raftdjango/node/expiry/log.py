"""Discards log entries after three to six days, and the copies that restores leave behind.

The log has every value that was ever written, and a quiet site would need years to reach the size
at which the log is compacted. Each member therefore does the following at the end of each period:

1. Discard the segments that had ended when the period began. This is an ordinary compaction, so it
   waits for the database to be synced and for the archive (see `raft/compaction.py`).
2. End the current segment, because only whole segments can be deleted.
3. Record where the new segment begins, which starts the next period.

A step that is interrupted is repeated. Members do not coordinate, and propose only barriers, so
the others may run any release.

The periods follow the wall clock, because cluster time pauses while the cluster is down, and
a restart sets it back to the last entry. A wrong clock can only cause an early compaction.
"""

from __future__ import annotations

import asyncio
import logging
from dataclasses import replace
from typing import TYPE_CHECKING

from raftdjango.formats.data_dir import layout
from raftdjango.formats.data_dir.undo_backups import UNDO_BACKUP_DAYS, cutover_backups, undo_backups
from raftdjango.formats.entries import Barrier
from raftdjango.node.applier import remove_database
from raftdjango.node.applier.outcomes import PRUNE_INTERVAL_ENTRIES
from raftdjango.node.archiving.clock import unix_ms
from raftdjango.node.context import Component
from raftdjango.node.expiry.schedule import Schedule, read_schedule, write_schedule
from raftdjango.node.problems import Blocks
from raftdjango.node.raft.proposals.pending import RequestFailure
from raftdjango.node.tasks import offload
from raftdjango.utils.files import unsynced
from raftdjango.utils.files.unix import lock_file

if TYPE_CHECKING:
    from pathlib import Path

    from raftdjango.node.context import Context
    from raftdjango.node.raft.replication import RaftReplication
    from raftdjango.node.raft.state import GroupState

logger = logging.getLogger("raftdjango.node")

PERIOD_S = 3 * 24 * 3600
"""Two periods, and a day for delays, make up the seven days that the manual promises."""
CHECK_INTERVAL_S = 300.0
MEMBER_TIMEOUT_S = 3600.0
"""How long expired entries are kept for a member that is missing them.

Such a member is normally days behind. The delay protects a healthy member if this node's clock has
jumped, or if the whole cluster is starting after a long outage.
"""

DAY_S = 24 * 3600


class LogExpiry(Component):
    """Expires one group's log on a member."""

    def __init__(self, state: GroupState, raft: RaftReplication) -> None:
        self._state = state
        self._log = state.opened.store
        self._compaction = raft.compaction
        self._proposals = raft.proposals
        self._waiting_since: float | None = None
        """The monotonic time at which step 1 began, or None if it is not in progress."""

    async def run(self) -> None:
        while True:
            await asyncio.sleep(CHECK_INTERVAL_S)
            # If the database may be wrong, the log may have the only correct copy of a write.
            if self._state.problems.blocking(Blocks.ARCHIVE | Blocks.APPLYING):
                continue
            try:
                await self._check()
            except OSError as error:
                logger.warning(
                    "Group %s: Expired log entries and files could not be deleted (%s). The node "
                    "will try again.",
                    self._state.name,
                    error,
                )

    async def _check(self) -> None:
        directory = self._state.directory
        schedule = await offload(read_schedule, directory)
        now = unix_ms() / 1000
        if schedule is None:
            await self._save(Schedule(created_at=now, period_began_at=now, last_index=0))
        elif schedule.period_began_at > now + PERIOD_S:  # The clock has been set back.
            created_at = min(schedule.created_at, now)
            await self._save(replace(schedule, created_at=created_at, period_began_at=now))
        elif now >= schedule.period_began_at + PERIOD_S:
            await self._end_period(schedule, now)

    async def _end_period(self, schedule: Schedule, now: float) -> None:
        await offload(remove_restore_files, self._state, schedule)
        expired_index = min(schedule.last_index, self._state.applied_index)
        if self._log.first_index <= expired_index:
            await self._discard_through(expired_index)
            return
        self._waiting_since = None
        if await self._end_segment():
            last_index = self._log.segment_first_index - 1
            await self._save(replace(schedule, period_began_at=now, last_index=last_index))

    async def _discard_through(self, index: int) -> None:
        now = self._state.now()
        if self._waiting_since is None:
            self._waiting_since = now
        elif now - self._waiting_since >= MEMBER_TIMEOUT_S:
            self._compaction.record_unneeded_index(index + 1)
        self._compaction.expired_index = index
        # A compaction keeps the entries of the archive's newest segment, and at least one other.
        await self._commit_barrier()

    async def _end_segment(self) -> bool:
        """Move on to a new log segment. Return False if the cluster cannot commit entries."""
        self._log.end_segment()
        # The applier prunes its own tables only at certain indexes, and those tables have copies of
        # rows too. Changing that rule would need a new format version.
        index = self._log.last_index
        next_pruning_index = index - index % PRUNE_INTERVAL_ENTRIES + PRUNE_INTERVAL_ENTRIES
        while self._state.applied_index < next_pruning_index:
            if not await self._commit_barrier():
                return False
        return True

    async def _commit_barrier(self) -> bool:
        is_committed: asyncio.Queue[bool] = asyncio.Queue()
        self._proposals.submit_internal(
            Barrier(),
            lambda result: is_committed.put_nowait(not isinstance(result, RequestFailure)),
        )
        return await is_committed.get()

    async def _save(self, schedule: Schedule) -> None:
        await offload(write_schedule, self._state.directory, schedule)


def remove_restore_files(context: Context, schedule: Schedule) -> None:
    """Delete the expired undo backups, and any file that a killed restore was preparing."""
    # An age is measured at the start of the period, so that a single jump of the clock deletes
    # nothing. Earlier releases promised to keep their undo backups, so those age from the upgrade.
    expired_before = schedule.period_began_at - UNDO_BACKUP_DAYS * DAY_S
    backups = undo_backups(context.directory) | cutover_backups(context.database, context.name)
    for path, made_at in backups.items():
        if max(made_at, schedule.created_at) <= expired_before:
            remove_database(path)
    _remove_abandoned_restore(context.directory / layout.UPLOADS_DIR)


def _remove_abandoned_restore(directory: Path) -> None:
    path = directory / layout.PREPARED_RESTORE
    if not path.exists():
        return
    with unsynced.open_file(directory / layout.RESTORE_LOCK, "ab") as lock:
        if lock_file(lock.fileno()):
            remove_database(path)
