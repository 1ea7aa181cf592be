"""The interface through which the guards access a member's state."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING

from raftdjango.node.context import Context

if TYPE_CHECKING:
    from pathlib import Path

    from raftdjango.formats.system_tables.schema import AppliedState
    from raftdjango.node.link.peers import Peers
    from raftdjango.node.link.roster import Roster
    from raftdjango.node.link.transport import Transport


class MemberContext(Context, ABC):
    """The context of an open group on a member. `GroupState` implements it."""

    roster: Roster
    peers: Peers
    transport: Transport
    leader: str | None
    has_caught_up: bool

    @property
    @abstractmethod
    def applied_state(self) -> AppliedState:
        """The state that the applier has stored in the database."""

    @abstractmethod
    def apply_log_to(self, snapshot: Path) -> None:
        """Apply the rest of the log to a snapshot, including uncommitted entries.

        Raise `RestoreFileMissing` on reaching an entry that restores a backup. This method blocks.
        """

    @abstractmethod
    def mark_log_as_lost(self) -> None:
        """Mark the log as lost so that this machine rejoins the cluster when the group reopens."""
