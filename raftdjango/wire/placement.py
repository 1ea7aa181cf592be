"""The leader's answer to a proposal: its place in the log, or the reason why it has none."""

from __future__ import annotations

from enum import Enum


class NotAppended(Enum):
    """The reason why the leader did not append a proposal, named as in `ForwardResponse.Result`."""

    BUSY = "busy"
    TRANSFERRING = "transferring"
    TOO_LARGE = "too large"
    NOT_LEADER = "not leader"
    HELD = "held"
    """The leader keeps the proposal until a lock is free. This reason is never sent to a peer."""
    LOCKED = "locked"


Placement = tuple[int, int] | NotAppended
"""The index and term at which a proposal was appended, or the reason why it was not."""
