"""Decides what a member does when its disk, log, applier or core fails.

a full disk                       refuse writes, and reopen the group once there is space
the file of a restore is missing  take another member's copy
any other error of the applier    refuse writes until the raftnode is restarted
a damaged log                     reopen the group, which finds the damage and heals it
any other error of log or core    end the raftnode
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from typing import TYPE_CHECKING

from raftcore.errors import EntriesLost, InvariantViolation
from raftcore.storage.errors import LogDamaged
from raftdjango.applier.restoring import FileMissing
from raftdjango.conf import raftctl
from raftdjango.fileio.space import bytes_needed_to_resume, describe_shortage, is_full, is_writable
from raftdjango.node.problems import Kind, sentence
from raftdjango.node.raft.watermarks import note_lost_entries
from raftdjango.node.tasks import offload

if TYPE_CHECKING:
    from pathlib import Path

    from raftdjango.node.context import Context
    from raftdjango.node.raft.state import GroupState

logger = logging.getLogger("raftdjango.node")

POLL_S = 0.5
"""How often a node with a full disk looks for free space."""


def on_applier_fault(state: GroupState, error: BaseException) -> None:
    """Handle an error of the applier that is no damage, and did not end in a rejection."""
    _, database_dir = state.directories
    fault = f"{error}" or type(error).__name__
    if is_full(error, database_dir):
        # The core keeps running: the log may still have space, and a majority may need this node.
        _on_full_disk(state, database_dir)
    elif isinstance(error, FileMissing) and not state.is_alone:
        logger.warning("Group %s: %s It takes another's copy.", state.name, error)
        state.problems[Kind.LACKS_RESTORED_FILE] = f"stopped applying: {fault}"
        state.request_snapshot("the cluster's database was restored", error.index)
    elif isinstance(error, FileMissing):
        # The database was lost, and the log does not have the file that was restored or adopted.
        state.problems[Kind.DAMAGED] = (
            f"its database cannot be made anew from the log, since entry {error.index} restores a "
            f"file that is gone. Stop the raftnode, move {state.database} and {state.directory} away, "
            f"start it again, and bring a backup in: {raftctl('adopt', state.name)} FILE"
        )
    else:
        logger.critical(
            "Group %s: node %s has stopped applying at index %d: %s Mend the cause and restart "
            "the raftnode; nothing is lost. If all nodes have stopped there: %s.",
            state.name,
            state.machine,
            state.applied_index,
            sentence(fault),
            raftctl("reject", state.name),
        )
        state.problems[Kind.STOPPED_APPLYING] = f"stopped applying: {fault}"


def on_log_failure(state: GroupState, error: BaseException) -> None:
    """Handle a failed write to the log, which has stopped the core."""
    if is_full(error, state.settings.data_dir):
        _on_full_disk(state, state.settings.data_dir)
        return
    state.process.fail(
        f"The log of group {state.name} could not be written: {sentence(error)} The raftnode "
        "ends, since only a start can tell what is on the disk. Check the disk, then start the "
        "raftnode again."
    )


def on_core_failure(state: GroupState, error: BaseException) -> None:
    """Handle the error that has stopped the Raft core."""
    logger.debug("The core of group %s failed", state.name, exc_info=error)
    if state.roster.is_left_out:
        # A machine that waits to be let in gets the messages for the member that it replaces, and
        # can do no harm. The members' refusal has already told the operator what to do.
        if isinstance(error, InvariantViolation):
            return
    elif isinstance(error, LogDamaged | EntriesLost):
        with suppress(OSError):
            if isinstance(error, EntriesLost):
                note_lost_entries(state.directory)
            state.problems[Kind.MAY_BE_DAMAGED] = "its log is damaged"
            state.reopen()  # Opening the log reads all of it, and says what is wrong.
            return
    state.process.fail(f"Group {state.name} had to stop: {type(error).__name__}: {error}")


def warn_of_low_space(state: GroupState) -> None:
    """Note a disk that is nearly full, and log when it has become so."""
    problems = state.problems
    low = "" if problems[Kind.DISK_FULL] else describe_shortage(state.directories)
    if low and not problems[Kind.DISK_LOW]:
        logger.warning("Group %s, node %s: %s.", state.name, state.machine, low)
    problems[Kind.DISK_LOW] = low


def describe_full_disk(context: Context, directory: Path) -> str:
    """Return the problem of a node that waits for space in this folder."""
    needed = bytes_needed_to_resume(context.settings.transaction_bytes_max)
    return f"the disk is full; it goes on by itself once {needed >> 20} MiB are free in {directory}"


async def wait_for_space(context: Context) -> None:
    """Wait until a group can go on after a full disk."""
    needed, directories = (
        bytes_needed_to_resume(context.settings.transaction_bytes_max),
        context.directories,
    )
    while True:
        await asyncio.sleep(POLL_S)
        if not describe_shortage(directories, needed, 1) and await offload(
            all, map(is_writable, directories)
        ):
            return


def _on_full_disk(state: GroupState, directory: Path) -> None:
    async def reopen_with_space() -> None:
        await wait_for_space(state)
        state.reopen()

    state.problems[Kind.DISK_LOW] = ""
    state.problems[Kind.DISK_FULL] = describe_full_disk(state, directory)
    state.tasks.start(reopen_with_space())
