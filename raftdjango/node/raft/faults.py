"""Decides how a member responds to a failure of its disk, log, applier or Raft core.

Failure                           Response
The disk is full.                 Reject writes until space is available (see `full_disk.py`).
A file to restore is missing.     Download a snapshot from another member.
The applier fails otherwise.      Reject writes until the raftnode is restarted.
The log is corrupt.               Reopen the group, which detects the corruption and heals it.
The log or core fails otherwise.  Stop the raftnode.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import TYPE_CHECKING

from raftcore.errors import EntriesLost, InvariantViolation
from raftcore.storage.errors import LogDamaged
from raftdjango.conf import database_arguments, raw_settings
from raftdjango.node.applier.restoring import RestoreFileMissing
from raftdjango.node.problems import ProblemKind, sentence, with_reason
from raftdjango.node.raft import full_disk
from raftdjango.node.raft.watermarks import mark_entries_lost
from raftdjango.utils.advice import command, instruction, offline_instruction
from raftdjango.utils.files.space import is_full

if TYPE_CHECKING:
    from raftdjango.node.raft.state import GroupState

logger = logging.getLogger("raftdjango.node")


def on_applier_fault(state: GroupState, error: BaseException) -> None:
    """Handle an applier error that neither indicates corruption nor led to a rejected entry."""
    _, database_dir = state.directories
    error_text = str(error) or type(error).__name__
    detail = with_reason("The node has stopped applying entries.", error_text)
    if is_full(error, database_dir):
        # Leave the core running. The log's disk may still have space, and the cluster may need this
        # node for a majority.
        full_disk.on_full_disk(state, database_dir, applier_error=error)
    elif isinstance(error, RestoreFileMissing) and not state.is_alone:
        logger.warning(
            "Group %s: %s The node will download a snapshot from another member.", state.name, error
        )
        state.problems[ProblemKind.LACKS_RESTORED_FILE] = detail
        state.request_snapshot("The cluster's database was restored.", error.index)
    elif isinstance(error, RestoreFileMissing):
        # The database was lost, and the log does not contain the file that was restored or adopted.
        database = database_arguments(state.name)
        problem = (
            f"The database cannot be rebuilt from the log because entry {error.index} restores a "
            "file that no longer exists. To continue, "
            f"{offline_instruction('set-aside', *database)}. Then load a backup with "
            f"'{command('adopt', *database, 'FILE')}'."
        )
        if not raw_settings().get("NODES"):
            problem += " To start over instead, delete the database, and run 'raftdjango reset'."
        state.problems[ProblemKind.DAMAGED] = problem
    else:
        logger.critical(
            "Group %s: Node %s has stopped applying entries at index %d: %s No data has been "
            "lost. Fix the cause and restart the raftnode. If all nodes have stopped at this "
            "index, %s.",
            state.name,
            state.machine,
            state.applied_index,
            sentence(error_text),
            instruction("reject", *database_arguments(state.name)),
        )
        state.problems[ProblemKind.STOPPED_APPLYING] = detail


def on_log_failure(state: GroupState, error: BaseException) -> None:
    """Handle a failed write to the log. The core has already been stopped."""
    if is_full(error, state.settings.data_dir):
        full_disk.on_full_disk(state, state.settings.data_dir)
        return
    state.process.fail(
        f"The log of group {state.name} could not be written: {sentence(error)} The raftnode is "
        "exiting because the state of the log on disk is unknown. Check the disk, and then restart "
        "the raftnode."
    )


def on_core_failure(state: GroupState, error: BaseException) -> None:
    """Handle an error that has stopped the Raft core."""
    logger.debug("The Raft core of group %s failed.", state.name, exc_info=error)
    if state.roster.is_outside_cluster:
        # A machine that is waiting to be admitted receives messages meant for the member that it
        # replaces. Those messages can violate the core's invariants, but this is harmless because
        # the machine cannot affect the cluster. Instructions for the operator were already logged
        # when the members rejected the machine.
        if isinstance(error, InvariantViolation):
            return
    elif isinstance(error, LogDamaged | EntriesLost):
        with suppress(OSError):
            if isinstance(error, EntriesLost):
                mark_entries_lost(state.directory)
            state.problems[ProblemKind.MAY_BE_DAMAGED] = "The log is corrupt."
            state.reopen()  # Reopening reads the entire log and reports the exact problem.
            return
    state.process.fail(
        f"Group {state.name} stopped because of an error: {type(error).__name__}: {error}"
    )
