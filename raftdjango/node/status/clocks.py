"""Compares this machine's clock with the clocks of the other members.

Consensus does not depend on the wall clock, but the project's timestamps and the archive's restore
points do.
"""

from __future__ import annotations

from statistics import median_low
from typing import TYPE_CHECKING

from raftdjango.formats.entries import member_name
from raftdjango.formats.wire.peer_pb2 import MemberReport

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftdjango.node.link.peers import Peers

CLOCK_OFFSET_S_MAX = 5.0
ROUND_TRIP_S_MAX = 2.0
"""A report with a longer round-trip time is too imprecise for comparing clocks."""
REPORT_AGE_S_MAX = 3.0


def member_clocks(peers: Peers) -> list[int]:
    """Return the current Unix time in milliseconds on each member that reported recently."""
    return [
        round(1000 * (report.wall_s + peers[member].age_s(MemberReport)))
        for member, report in peers.recent(MemberReport, REPORT_AGE_S_MAX).items()
    ]


def describe_wrong_clock(node: str, ahead_s_by_peer: Mapping[str, float]) -> str:
    """Return a warning if this node's clock disagrees with most other members' clocks, or "".

    `ahead_s_by_peer` contains the number of seconds by which this node's clock is ahead of each
    peer's clock.
    """
    excessive_offsets_s = {
        member: offset_s
        for member, offset_s in ahead_s_by_peer.items()
        if abs(offset_s) > CLOCK_OFFSET_S_MAX
    }
    if 2 * len(excessive_offsets_s) <= len(ahead_s_by_peer):
        return ""
    median_s = median_low(excessive_offsets_s.values())
    amount = _format_duration(abs(median_s))
    direction = "ahead of" if median_s > 0 else "behind"
    names = " and ".join(sorted(map(member_name, excessive_offsets_s)))
    return f"The clock of {node} is {amount} {direction} that of {names}."


def _format_duration(seconds: float) -> str:
    if seconds >= 120:
        return f"{seconds / 60:.0f} min"
    return f"{seconds:.0f} s"
