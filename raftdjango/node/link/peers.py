"""Stores the latest reports from each of the other members, and when they were received."""

from __future__ import annotations

import math
import time
from dataclasses import dataclass, field
from typing import Any, TypeVar

T = TypeVar("T")


@dataclass(slots=True)
class PeerRecord:
    """This node's information about another member. Times are in seconds on the monotonic clock."""

    known_since: float
    messages: dict[type, tuple[Any, float]] = field(default_factory=dict)
    """The member's latest message of each type, with the time at which it was received."""
    heard_at: float | None = None
    """The time of the last contact with the member, either direct or reported by another node."""
    gone_at: float | None = None
    """The time at which all connections to the member were lost. The member's next report resets
    this to None.
    """
    lag: int = 0
    """The number of committed entries that the member had not applied as of its latest report."""
    round_trip_s: float | None = None
    clock_ahead_s: float | None = None
    """The number of seconds by which this node's clock is ahead of the member's clock."""
    diverged_at: int = 0
    """A log index at which the member and this node have committed different entries, or 0."""
    versions: dict[str, str] | None = None

    def last(self, kind: type[T], within_s: float = math.inf) -> T | None:
        """Return the latest message of the given type, or None if there is no recent message."""
        if kind in self.messages and self.age_s(kind) < within_s:
            message: T = self.messages[kind][0]
            return message
        return None

    def age_s(self, kind: type) -> float:
        """Return the age of the latest message of the given type.

        If no such message has been received, return the age of this record.
        """
        since = self.messages[kind][1] if kind in self.messages else self.known_since
        return time.monotonic() - since


class Peers(dict[str, PeerRecord]):
    """The other members of a group, keyed by member id. Use it only on the event loop."""

    def __missing__(self, member: str) -> PeerRecord:
        return self.setdefault(member, PeerRecord(time.monotonic()))

    def record(self, sender: str, message: object) -> None:
        """Store a message that has just been received."""
        self[sender].messages[type(message)] = message, time.monotonic()

    def recent(self, kind: type[T], within_s: float = math.inf) -> dict[str, T]:
        """Return each member's latest message of the given type, if it is newer than `within_s`."""
        latest = ((member, peer.last(kind, within_s)) for member, peer in self.items())
        return {member: message for member, message in latest if message is not None}
