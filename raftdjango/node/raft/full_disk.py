"""Decides what a member does while its disk is full, and when it returns to service.

The applier normally stops at the reserve (see `node/database/reserve.py`). The member then rejects
writes, but keeps its group open, so that it can still empty SQLite's log and compact the Raft log.
It stores further entries only until they would take half of the reserve. Once enough space is free,
by its own efforts or the operator's, it reopens the group.

An entry may also be too large for the disk. Each attempt to apply it then fills the disk, and
frees the space again. After the second attempt, the member waits for more space than it had then.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING

from raftdjango.node.context import SpaceRetry
from raftdjango.node.database.reserve import ReserveReached, tightest_need
from raftdjango.node.problems import ProblemKind
from raftdjango.node.tasks import offload
from raftdjango.utils.files.space import describe_shortage, is_writable

if TYPE_CHECKING:
    from pathlib import Path

    from raftdjango.node.context import Context
    from raftdjango.node.raft.state import GroupState

logger = logging.getLogger("raftdjango.node")

POLL_INTERVAL_S = 0.5
"""Interval between checks for free space while the disk is full."""
RESERVES_TO_RESUME = 1.5
"""The multiple of the reserve at which a member resumes, so that it does not stop again at once."""
RESERVES_FOR_LOG = 0.5
"""The multiple of the reserve at which a member that has stopped no longer stores entries."""
ENTRY_RETRY_DELAY_S = 300.0
"""A large entry is retried after this long anyway, because a quota hides the available space."""
MORE_BYTES = 16 << 20
"""The additional space that justifies an earlier retry of such an entry."""


def check_free_space(state: GroupState) -> None:
    """Update the `DISK_LOW` problem, and log a warning when the problem first appears."""
    problems = state.problems
    detail = None if problems[ProblemKind.DISK_FULL] else describe_shortage(state.directories)
    if not detail:
        problems[ProblemKind.DISK_LOW] = ""
        return
    if not problems[ProblemKind.DISK_LOW]:
        logger.warning("Group %s, node %s: %s", state.name, state.machine, detail)
    problems[ProblemKind.DISK_LOW] = detail


def on_full_disk(
    state: GroupState, directory: Path, applier_error: BaseException | None = None
) -> None:
    """Take the member out of service until there is enough space."""
    retry = state.process.space_retries.get(state.name)
    has_write_failed = applier_error is not None and not isinstance(applier_error, ReserveReached)
    entry_bytes = 0
    if has_write_failed and retry is not None and retry.applied_index == state.applied_index:
        state.is_entry_too_large = True
        entry_bytes = retry.free_bytes + MORE_BYTES
    state.problems[ProblemKind.DISK_LOW] = ""
    state.problems[ProblemKind.DISK_FULL] = describe_full_disk(state, directory, entry_bytes)
    state.tasks.start(_reopen_with_space(state, entry_bytes))


async def _reopen_with_space(state: GroupState, entry_bytes: int) -> None:
    free_bytes = await wait_for_space(state, entry_bytes)
    state.process.space_retries[state.name] = SpaceRetry(state.applied_index, free_bytes)
    state.reopen()


def describe_full_disk(context: Context, directory: Path, entry_bytes: int = 0) -> str:
    """Return the problem detail for a node that is waiting for free space."""
    needed_bytes = entry_bytes
    if need := tightest_need(context, RESERVES_TO_RESUME):
        needed_bytes = max(needed_bytes, need.needed_bytes)
        directory = directory if need.is_met else need.directory
    if entry_bytes:
        return (
            "The disk is full, because the next write does not fit. The node will try again once "
            f"{-(-needed_bytes >> 20)} MiB are free in {directory}."
        )
    return (
        f"The disk is full. The node will resume automatically once {-(-needed_bytes >> 20)} MiB "
        f"are free in {directory}."
    )


async def wait_for_space(context: Context, entry_bytes: int = 0) -> int:
    """Wait until the group can resume, and return the free space on its fullest disk."""
    retry_at = context.now() + ENTRY_RETRY_DELAY_S
    while True:
        await asyncio.sleep(POLL_INTERVAL_S)
        need = tightest_need(context, RESERVES_TO_RESUME)
        free_bytes = need.free_bytes if need else 0
        may_fit = free_bytes >= entry_bytes or context.now() >= retry_at
        has_space = may_fit and (need is None or need.is_met)
        if has_space and await offload(all, map(is_writable, context.directories)):
            return free_bytes


def is_log_full(state: GroupState, data_bytes: int) -> bool:
    """Return whether storing more entries would take the space that the member needs to recover.

    Entries that fit in the current segment take no space, because it is preallocated. Elections and
    rejections need only a few small entries, so they still work.
    """
    if not state.problems[ProblemKind.DISK_FULL] or state.opened.store.has_room(data_bytes):
        return False
    need = tightest_need(state, RESERVES_FOR_LOG)
    return need is not None and not need.is_met
