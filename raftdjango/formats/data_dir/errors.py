"""Exceptions raised when a data directory cannot be used. Their messages are shown to operators."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.formats.data_dir import layout
from raftdjango.utils.advice import instruction

if TYPE_CHECKING:
    from pathlib import Path

RESET_ADVICE = (
    "To continue with the database as it is now, stop all processes that use it, and run "
    "'raftdjango reset'. That command sets the Raft log aside and deletes no data."
)
"""The advice for a database file that was deleted or replaced in a project without `NODES`."""


class StartupError(Exception):
    """Raised when the raftnode cannot start. The message explains the problem and how to fix it."""

    replaced_database: Path | None = None
    """The database file that does not match the log, if that mismatch is the problem."""


class SnapshotNeeded(StartupError):
    """Raised when a group's database must be replaced with a snapshot from another node.

    The message is shown only if the node knows of no other member that could provide a snapshot.
    """

    def __init__(self, reason: str, index_min: int = 0, text: str = "") -> None:
        super().__init__(text or f"This node cannot continue. {reason}")
        self.reason = reason
        """A short description of the problem, as a complete sentence."""
        self.index_min = index_min
        """The lowest applied index that a snapshot can have without leaving a gap in the log."""


class LogLost(SnapshotNeeded):
    """Raised when the log or identity file is lost or corrupt.

    The node may have lost its record of the votes it cast and the entries it acknowledged.
    """

    def __init__(self, reason: str, group_dir: Path) -> None:
        super().__init__(
            reason,
            text=(
                f"This node cannot continue. {reason} No other member is available to provide a "
                "snapshot, so this node's files were left unchanged. If the cluster has other "
                "members, add them to RAFTDJANGO['NODES']. Otherwise, to continue with the data "
                f"on this machine, {instruction('recover')}. If that command cannot read the log "
                f"in {group_dir / layout.LOG_DIR}, it explains how to continue without it."
            ),
        )
