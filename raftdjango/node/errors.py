"""Errors that prevent a raftnode from starting. Their messages are written for the operator.

The base classes and `LogLost` are defined in `formats/data_dir/errors.py` because `raftctl` also
uses them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.conf import database_arguments
from raftdjango.formats.data_dir.errors import LogLost, SnapshotNeeded, StartupError
from raftdjango.formats.sql.integrity import corruption_clause
from raftdjango.utils.advice import offline_instruction

if TYPE_CHECKING:
    from pathlib import Path

__all__ = [
    "DatabaseBehindLog",
    "DatabaseCorrupt",
    "DatabaseIncomplete",
    "LogLost",
    "MustJoin",
    "NodeRemoved",
    "SnapshotNeeded",
    "StartupError",
]


class DatabaseIncomplete(SnapshotNeeded):
    """Entries are missing between the database's applied index and the first entry of the log."""


class DatabaseBehindLog(DatabaseIncomplete):
    """The database exists, so `raftctl recover` can apply the log to it across the gap."""

    REMEDY = (
        "Don't wipe this machine or set its files aside, because its log may have the only copy "
        "of later writes. To look for the missing entries and learn how to continue, "
        f"{offline_instruction('recover', '--dry-run')}."
    )

    def __init__(self, database: Path, applied_index: int, first_index: int) -> None:
        reason = (
            f"The database {database} ends at entry {applied_index}, but the log begins at entry "
            f"{first_index}, so the entries in between are missing."
        )
        text = (
            f"{reason} Either SQLite has discarded the last commits after a crash, or the file was "
            "replaced with an older copy. If you have a newer copy, put it in place. If the "
            "cluster has other members, add them to RAFTDJANGO['NODES'], and this node will "
            f"download a snapshot from them. Otherwise, proceed as follows. {self.REMEDY}"
        )
        super().__init__(reason, first_index - 1, text)


class MustJoin(SnapshotNeeded):
    """The raftnode was started with `--join`, and has neither a log nor data."""

    def __init__(self, group: str) -> None:
        super().__init__(
            "The node is requesting to join the cluster.",
            text=f"Group {group} must join a cluster, but RAFTDJANGO['NODES'] lists no other "
            "machine. Add the cluster's members to that setting.",
        )


class NodeRemoved(StartupError):
    """A member has declined to provide a snapshot, because the group has removed this node."""


class DatabaseCorrupt(SnapshotNeeded):
    """SQLite cannot read the database."""

    def __init__(self, database: Path, finding: str, index_min: int) -> None:
        text = f"This node cannot start because its database is corrupt ({finding})."
        super().__init__(corruption_clause(finding), index_min, f"{text} {self.remedy(database)}")
        self.finding = finding

    @staticmethod
    def remedy(database: Path) -> str:
        """Return the recovery instructions for a node that is the only member of its cluster."""
        set_aside = offline_instruction(
            "set-aside", "--only", "database", *database_arguments(database)
        )
        return (
            f"No other member is available to provide a snapshot, so {database} was left "
            f"unchanged. To continue, {set_aside}. The raftnode will then rebuild the database "
            "from the log or explain how to restore a backup."
        )
