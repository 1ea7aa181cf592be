"""The part of a member's state that the guards use."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING

from raftdjango.node.context import Context

if TYPE_CHECKING:
    from pathlib import Path

    from raftdjango.node.link.peers import Peers
    from raftdjango.node.link.roster import Roster
    from raftdjango.node.link.transport import Transport
    from raftdjango.system_tables.schema import AppliedState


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
        """Apply the rest of the log to a snapshot, including uncommitted entries. This blocks.

        Raise `FileMissing` at an entry that restores a backup.
        """

    @abstractmethod
    def mark_log_as_lost(self) -> None:
        """Make the next opening treat the log as lost, so that this machine rejoins the cluster."""
