"""The core's exceptions, grouped by cause.

* If the caller's request is at fault, the core raises a subclass of `Refused`, or `TypeError` or
  `ValueError` for a wrong argument. Nothing has changed, and the message says what to do.
* If a peer sent invalid bytes, the codec raises `Malformed`.
* If a safety property of the protocol is broken, whatever the cause, the core raises
  `InvariantViolation`, and the node must stop.

Traces record the text of every error that a method of `RaftCore` raises, and a replay compares that
text. Rewording such an error would make existing traces diverge.
"""

from __future__ import annotations

from typing import Literal

from raftcore.types import NodeId


class RaftError(Exception):
    """The base class of all `raftcore` errors."""


class Refused(RaftError):
    """The request was rejected. It had no effect, so the caller may retry it."""


class NotLeader(Refused):
    """The request must be made on the leader, and this node is not the leader. Nothing was
    appended.
    """

    def __init__(self, leader: NodeId | None) -> None:
        self.leader = leader
        """The leader, if known."""
        known = f"the leader is {leader!r}" if leader else "no leader is known"
        super().__init__(f"This node is not the leader; {known}.")


class ProposalRefused(Refused):
    """The leader cannot accept a proposal now, because it is busy or transferring leadership."""

    def __init__(self, reason: Literal["busy", "transferring"]) -> None:
        self.reason = reason
        super().__init__(
            "Too much is waiting to be committed; propose again later."
            if reason == "busy"
            else "Leadership is being handed over; propose again to the new leader."
        )


class TransferRefused(Refused):
    """Leadership cannot be transferred as requested."""

    def __init__(
        self,
        to: NodeId | None,
        reason: Literal["not a voter", "itself", "nobody", "witness", "snapshot"],
    ) -> None:
        self.to = to
        self.reason = reason
        super().__init__(
            {
                "not a voter": f"{to!r} is not a voter of this cluster; name one.",
                "itself": f"{to!r} is the leader already; there is nothing to do.",
                "witness": f"{to!r} is a witness and has no data to lead with; name another one.",
                "snapshot": f"{to!r} is being sent a snapshot; try again once it has it.",
                "nobody": "No other voter is in contact with the leader; try again when one is.",
            }[reason]
        )


ChangeRefusal = Literal[
    "transferring",
    "in progress",
    "nothing committed",
    "outdated",
    "no change",
    "bad id",
    "duplicate",
    "unknown",
    "known",
    "removed",
    "not caught up",
    "no voters",
    "witnesses",
    "not joint",
]


class ChangeRefused(Refused):
    """The membership cannot be changed as requested."""

    def __init__(self, reason: ChangeRefusal, text: str) -> None:
        self.reason = reason
        super().__init__(text)


class Malformed(RaftError):
    """The bytes are not a valid encoding of a message, an entry, a membership or a snapshot's
    metadata.
    """


class InvariantViolation(RaftError):
    """A safety property does not hold. Stop the node: continuing could lose data."""


class CommitContradicted(InvariantViolation):
    """The leader's log conflicts with an entry that this node has committed. The local log is left
    unchanged.
    """


class EntriesLost(InvariantViolation):
    """Entries that this node acknowledged to the leader are missing from its log."""
