"""The errors raised when a data directory cannot be used. Their messages are for the operator."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.data_dir import layout

if TYPE_CHECKING:
    from pathlib import Path


class StartupError(Exception):
    """The raftnode cannot start. The message says what is wrong and what to do about it."""


class SnapshotNeeded(StartupError):
    """A group's database has to be replaced with a snapshot from another node.

    The operator sees the message only if the node knows no other member to ask for a snapshot.
    """

    def __init__(self, reason: str, index_min: int = 0, text: str = "") -> None:
        super().__init__(text or f"This node cannot go on: {reason}.")
        self.reason = reason
        """What is wrong, as a clause about the node."""
        self.index_min = index_min
        """The oldest applied index from which the log can continue a database."""


class LogLost(SnapshotNeeded):
    """The log or the identity is corrupt, so this node may have forgotten votes and entries."""

    def __init__(self, reason: str, group_dir: Path) -> None:
        super().__init__(
            reason,
            text=f"This node cannot go on: {reason}. No other member is known that could give it a copy, "
            "so its files were left as they are. To go on from what they hold, run: manage.py "
            f"raftctl recover. If that cannot read the log, move {group_dir / layout.LOG_DIR} away first. "
            "If the cluster has other members, just add them to RAFTDJANGO['NODES'].",
        )
