"""The errors that keep a raftnode from starting. Their messages are written for the operator.

The base classes and `LogLost` are defined in `data_dir/errors.py`, because `raftctl` needs them too.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.data_dir.errors import LogLost, SnapshotNeeded, StartupError

if TYPE_CHECKING:
    from pathlib import Path

__all__ = [
    "DatabaseCorrupt",
    "DatabaseIncomplete",
    "LogLost",
    "MustJoin",
    "SnapshotNeeded",
    "StartupError",
]


class DatabaseIncomplete(SnapshotNeeded):
    """Entries are missing between the database's applied index and the first entry of the log."""

    def __init__(self, text: str, index_min: int) -> None:
        super().__init__("its database is lost, or ends before its log begins", index_min, text)


class MustJoin(SnapshotNeeded):
    """The raftnode was started with `--join`, and has neither a log nor data."""

    def __init__(self, group: str) -> None:
        super().__init__(
            "it asks to join the cluster",
            text=f"Group {group} has to join a cluster, and RAFTDJANGO['NODES'] names no other "
            "machine to ask. Add the cluster's members there.",
        )


class DatabaseCorrupt(SnapshotNeeded):
    """SQLite cannot read the database."""

    def __init__(self, database: Path, finding: str, index_min: int) -> None:
        reason = f"its database is damaged ({finding})"
        super().__init__(
            reason, index_min, f"This node cannot go on: {reason}. {self.remedy(database)}."
        )

    @staticmethod
    def remedy(database: Path) -> str:
        """Return what the operator of a cluster's only node can do."""
        return (
            f"No other member is known that could give it a copy, so {database} was left as it "
            "is. Stop the raftnode and the workers, move that file away with its -wal and -shm, "
            "and start the raftnode: it makes the database anew from the log, or says how to go "
            "on from a backup"
        )
