"""The errors that keep a raftnode from starting. Their messages are written for the operator."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pathlib import Path


class StartRefused(Exception):
    """The raftnode cannot start. The message says what is wrong and what to do about it."""


class NeedsCopy(StartRefused):
    """A group's database has to be replaced with another node's copy.

    The message is for a node that knows no other member.
    """

    def __init__(self, why: str, index_min: int = 0, text: str = "") -> None:
        super().__init__(text or f"This node cannot go on: {why}.")
        self.why = why
        """What is wrong, as a clause about the node."""
        self.index_min = index_min
        """The oldest applied index from which the log can continue a database."""


class DatabaseIncomplete(NeedsCopy):
    """Entries are missing between the database's applied index and the first entry of the log."""

    def __init__(self, text: str, index_min: int) -> None:
        super().__init__("its database is lost, or ends before its log begins", index_min, text)


class MustJoin(NeedsCopy):
    """The raftnode was started with `--join`, and has neither a log nor data."""

    def __init__(self, group: str) -> None:
        super().__init__(
            "it asks to join the cluster",
            text=f"Group {group} has to join a cluster, and RAFTDJANGO['NODES'] names no other "
            "machine to ask. Add the cluster's members there.",
        )


class DatabaseDamaged(NeedsCopy):
    """SQLite cannot read the database."""

    def __init__(self, database: Path, finding: str, index_min: int) -> None:
        why = f"its database is damaged ({finding})"
        super().__init__(why, index_min, f"This node cannot go on: {why}. {self.remedy(database)}.")

    @staticmethod
    def remedy(database: Path) -> str:
        """Return what the operator of a cluster's only node can do."""
        return (
            f"No other member is known that could give it a copy, so {database} was left as it "
            "is. Stop the raftnode and the workers, move that file away with its -wal and -shm, "
            "and start the raftnode: it makes the database anew from the log, or says how to go "
            "on from a backup"
        )


class LogLost(NeedsCopy):
    """The log or the identity is damaged, so this node may have forgotten votes and entries."""

    def __init__(self, why: str, group_dir: Path) -> None:
        super().__init__(
            why,
            text=f"This node cannot go on: {why}. No other member is known that could give it a copy, "
            "so its files were left as they are. To go on from what they hold, run: manage.py "
            f"raftctl recover. If that cannot read the log, move {group_dir / 'log'} away first. "
            "If the cluster has other members, just add them to RAFTDJANGO['NODES'].",
        )
