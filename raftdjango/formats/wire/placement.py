"""The result of trying to append a proposal: a log position, or the reason for the failure."""

from __future__ import annotations

from enum import Enum


class NotAppended(Enum):
    """The reason why the leader did not append a proposal.

    The member names must match those of `ForwardResponse.Result`.
    """

    BUSY = "busy"
    TRANSFERRING = "transferring"
    TOO_LARGE = "too large"
    NOT_LEADER = "not leader"
    HELD = "held"
    """The leader is holding back the proposal until a lock is released.

    This value is never sent to peers.
    """
    LOCKED = "locked"


Placement = tuple[int, int] | NotAppended
"""The index and term at which a proposal was appended, or the reason why it was not."""
