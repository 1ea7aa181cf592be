"""Keeps a machine out of service until its database has caught up with its own log.

After a power failure, the database can be missing writes that visitors have already seen. The log
records which of its entries were committed, so the node can reapply them without a majority.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from raftdjango.formats.data_dir.boot_marker import must_reapply_log, record_boot
from raftdjango.node.problems import Blocks, ProblemKind

if TYPE_CHECKING:
    from raftdjango.node.raft.state import GroupState

logger = logging.getLogger("raftdjango.node")


class Reapplying:
    """Tracks the entries that were known to be committed when the database was opened."""

    def __init__(self, state: GroupState) -> None:
        self._state = state
        # A sole voter commits every entry in its log.
        is_sole_voter = state.core.membership.voters == {state.node_id}
        self._target_index = state.opened.store.last_index if is_sole_voter else state.commit_index
        self._is_done = state.applied_index >= self._target_index
        if self._is_done or not must_reapply_log(state.directory):
            self._record_boot()
        state.problems.watch(ProblemKind.REAPPLYING, self._describe)

    def on_applied(self) -> None:
        """Put the database back into service once it has caught up."""
        if not self._is_done and self._state.applied_index >= self._target_index:
            self._is_done = True
            self._record_boot()

    def _record_boot(self) -> None:
        # Blocking the event loop is acceptable because this happens only after opening a database.
        try:
            record_boot(self._state.directory)
        except OSError as error:  # A full disk must not prevent the node from serving reads.
            logger.warning("Group %s: Could not record the boot id: %s", self._state.name, error)

    def _describe(self) -> str:
        problems = self._state.problems
        # If the entries cannot be applied, every node may be affected, and serving stale pages is
        # better than a total outage.
        if self._is_done or problems.blocking(Blocks.APPLYING) or problems[ProblemKind.STUCK_ENTRY]:
            return ""
        return f"The node is reapplying its log up to entry {self._target_index}."
