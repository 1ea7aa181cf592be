"""What each other member has last said, and when. All reports between members end here."""

from __future__ import annotations

import math
import time
from dataclasses import dataclass, field
from typing import Any, TypeVar

T = TypeVar("T")


@dataclass(slots=True)
class PeerRecord:
    """What this node knows of another member. Times are monotonic seconds."""

    known_since: float
    said: dict[type, tuple[Any, float]] = field(default_factory=dict)
    """Its last message of each type, and when that came."""
    heard_at: float | None = None
    """When it was last heard by this node, or by a member that has said so."""
    gone_at: float | None = None
    """When its connections ended, unless it has reported since."""
    lag: int = 0
    """The committed entries that it had not applied when its last report came."""
    round_trip_s: float | None = None
    clock_ahead_s: float | None = None
    """By how much this node's clock is ahead of that member's."""
    diverged_at: int = 0
    """An index at which it has committed another entry than this node, or 0."""
    versions: dict[str, str] | None = None

    def last(self, kind: type[T], within_s: float = math.inf) -> T | None:
        """Return its last message of this type, unless that is too old."""
        return self.said[kind][0] if kind in self.said and self.age_s(kind) < within_s else None

    def age_s(self, kind: type) -> float:
        """Return for how long no message of this type has come."""
        return time.monotonic() - (self.said[kind][1] if kind in self.said else self.known_since)


class Peers(dict[str, PeerRecord]):
    """The other members of one group by member id. Used only on the event loop."""

    def __missing__(self, member: str) -> PeerRecord:
        return self.setdefault(member, PeerRecord(time.monotonic()))

    def note(self, sender: str, message: object) -> None:
        """Keep a message that has just come."""
        self[sender].said[type(message)] = message, time.monotonic()

    def recent(self, kind: type[T], within_s: float = math.inf) -> dict[str, T]:
        """Return the last messages of this type that are no older than this, by sender."""
        found = ((member, peer.last(kind, within_s)) for member, peer in self.items())
        return {member: message for member, message in found if message is not None}
