"""Compares this machine's clock with those of the other members.

Consensus needs no wall clock, but the project's timestamps and the archive's moments do.
"""

from __future__ import annotations

from statistics import median_low
from typing import TYPE_CHECKING

from raftdjango.entries import member_name
from raftdjango.wire.peer_pb2 import MemberReport

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftdjango.node.link.peers import Peers

DIFFERENCE_S_MAX = 5.0
ROUND_TRIP_S_MAX = 2.0
"""A report that has been on its way for longer says nothing of its sender's clock."""
REPORT_VALID_S = 3.0


def member_clocks(peers: Peers) -> list[int]:
    """Return the present Unix time in milliseconds by each member that has just reported."""
    return [
        round(1000 * (report.wall_s + peers[member].age_s(MemberReport)))
        for member, report in peers.recent(MemberReport, REPORT_VALID_S).items()
        if report.HasField("wall_s")
    ]


def describe_wrong_clock(node: str, ahead_s: Mapping[str, float]) -> str:
    """Return a warning if most of the others disagree with this node's clock, or else "".

    `ahead_s` says by how much this node's clock is ahead of each other member's.
    """
    differing = {member: s for member, s in ahead_s.items() if abs(s) > DIFFERENCE_S_MAX}
    if 2 * len(differing) <= len(ahead_s):
        return ""
    by_s = median_low(differing.values())
    unit, size = ("min", 60) if abs(by_s) >= 120 else ("s", 1)
    return (
        f"The clock of {node} is {abs(by_s) / size:.0f} {unit} {'ahead of' if by_s > 0 else 'behind'}"
        f" that of {' and '.join(sorted(map(member_name, differing)))}."
    )
