"""Decides what a group does when its disk, log, applier or core fails.

a full disk                       refuse writes, and reopen the group once there is space
the file of a restore is missing  fetch a snapshot from another member
any other error of the applier    refuse writes until the raftnode is restarted
any other error of log or core    end the raftnode
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from raftcore.errors import InvariantViolation
from raftdjango.applier.restoring import FileMissing
from raftdjango.files.space import is_full, needed_to_resume, shortage
from raftdjango.node.raft.proposals.pending import NodeRefusal, Reason

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from raftdjango.node.link.roster import Roster
    from raftdjango.node.raft.state import GroupState

logger = logging.getLogger("raftdjango.node")


class FaultHandler:
    """Handles the faults of one group, and notes them in its state. Used only on the event loop."""

    def __init__(
        self,
        state: GroupState,
        roster: Roster,
        *,
        data_dir: Path,
        database: Path,
        command_bytes_max: int,
        refuse_requests: Callable[[NodeRefusal], None],
        hand_over: Callable[[], None],
        stop_core: Callable[[], None],
        step_down: Callable[[], None],
        fetch_snapshot: Callable[[int], None],
        fail_node: Callable[[str], None],
    ) -> None:
        """`hand_over` begins a leadership transfer, for which the core has to run.

        `step_down` tells the group's parts that there is no leader, when the core has stopped.
        `fail_node(why)` ends the raftnode.
        """
        self._state = state
        self._roster = roster
        self._data_dir = data_dir
        self._database_dir = database.resolve().parent
        self.folders = (self._data_dir, self._database_dir)
        """The folders that the group writes to."""
        self._needed_bytes = needed_to_resume(command_bytes_max)
        self._refuse_requests = refuse_requests
        self._hand_over = hand_over
        self._stop_core = stop_core
        self._step_down = step_down
        self._fetch_snapshot = fetch_snapshot
        self._fail_node = fail_node

    def leave_service(self, why: str) -> None:
        """Refuse writes and fresh reads until the group is reopened. The log keeps replicating."""
        state = self._state
        logger.critical("Group %s, node %s: %s.", state.name, state.machine, why)
        self._refuse(f"Nothing was written: on node {state.machine} {why}.")
        # A leader learns much of what it has to do for the others from its own database.
        self._hand_over()

    def on_applier_fault(self, error: BaseException) -> None:
        """Handle the error that has stopped the applier."""
        state = self._state
        if is_full(error, self._database_dir):
            # The core keeps running: the log may still have space, and a majority may need this
            # node.
            self._on_full_disk(self._database_dir)
            return
        state.applier_fault = f"{error}" or type(error).__name__
        if isinstance(error, FileMissing) and len(self._roster.members) > 1:
            logger.warning("Group %s: %s It takes another's copy.", state.name, error)
            self._fetch_snapshot(error.index)
            return
        logger.critical(
            "Group %s: node %s has stopped applying at index %d: %s Mend the cause and restart "
            "the raftnode; nothing is lost. If all nodes have stopped there: manage.py raftctl "
            "reject.",
            state.name,
            state.machine,
            state.applied_index,
            _sentence(state.applier_fault),
        )
        self._refuse(f"Node {state.machine} has stopped applying: {state.applier_fault}")

    def on_log_failure(self, error: BaseException) -> None:
        """Handle a failed write to the log."""
        self._stop_core()
        if is_full(error, self._data_dir):
            self.on_log_disk_full()
            return
        self._fail_node(
            f"The log of group {self._state.name} could not be written: {_sentence(error)} The "
            "raftnode ends, since only a start can tell what is on the disk. Check the disk, then "
            "start the raftnode again."
        )

    def on_core_failure(self, error: BaseException) -> None:
        """Handle an exception that the Raft core has raised."""
        name = self._state.name
        logger.debug("The core of group %s failed", name, exc_info=error)
        if isinstance(error, InvariantViolation) and self._roster.is_left_out:
            # This machine has lost its disk and waits to be let in again, so it can do no harm. The
            # members' refusal has already told the operator what to do.
            self._stop_core()
            return
        self._fail_node(f"Group {name} had to stop: {type(error).__name__}: {error}")

    def on_log_disk_full(self) -> None:
        """Step down and refuse writes, after the core has stopped because the disk is full."""
        self._step_down()
        self._on_full_disk(self._data_dir)

    def has_space_to_reopen(self) -> bool:
        """Return whether enough space is free to go on after a full disk."""
        return not shortage(self.folders, self._needed_bytes, 1)

    def warn_of_low_space(self) -> None:
        """Update `disk_low`, and log a warning when a disk has become nearly full."""
        state = self._state
        before, state.disk_low = state.disk_low, shortage(self.folders)
        if state.disk_low and not before:
            logger.warning("Group %s, node %s: %s.", state.name, state.machine, state.disk_low)

    def _on_full_disk(self, folder: Path) -> None:
        self._state.disk_full = (
            f"the disk is full; it goes on by itself once {self._needed_bytes >> 20} MiB are free "
            f"in {folder}"
        )
        self._state.disk_low = ""
        self.leave_service(self._state.disk_full)

    def _refuse(self, why: str) -> None:
        self._refuse_requests(NodeRefusal(Reason.STOPPED_APPLYING, why))


def _sentence(message: object) -> str:
    """Return the message with exactly one full stop at its end."""
    return f"{message}".rstrip(".") + "."
