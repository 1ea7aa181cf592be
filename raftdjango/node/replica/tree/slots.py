"""The replicas that follow one node, which may be a member or a replica.

A node has a few places, and sends further replicas on to those that have them. It refuses none: a
replica that finds no place anywhere follows it all the same, and goes on looking.
"""

from __future__ import annotations

import itertools
from typing import TYPE_CHECKING

from google.protobuf.message import DecodeError

from raftdjango.wire.tree_pb2 import Report

if TYPE_CHECKING:
    from raftdjango.wire.tree_pb2 import Branch, ReportResponse

    Key = tuple[str, str]
    """A replica's name and URL."""

PLACES = 8
OUTWEIGHS = 3
"""A branch takes the place of one that is smaller by this factor, which keeps the tree flat."""
REPORT_S = 1.0
"""How often a replica reports to its source."""
ANSWER_S = 3.0
"""A node that has not answered after this time is silent."""
FORGET_S = REPORT_S + ANSWER_S
"""A replica that has not reported for this time has vanished or moved."""


def read_report(data: bytes) -> Report:
    """Decode a report, or raise `ValueError`."""
    try:
        return Report.FromString(data)
    except DecodeError as error:
        raise ValueError("This is no report of a replica.") from error


class Places:
    """The last report of each replica that follows this node, or has been promised a place."""

    def __init__(self) -> None:
        self._reports: dict[Key, tuple[float, Report]] = {}
        """With the time of arrival."""
        self._placed: dict[Key, int] = {}
        """Those that have a place, with the number of replicas beneath each."""
        self._urls: dict[Key, str] = {}
        """Those that can feed others, so that nobody looks for them among a thousand that cannot."""
        self._swept_at = 0.0

    def complete(
        self,
        answer: ReportResponse,
        report: Report,
        places: int,
        now: float,
        above: ReportResponse | None = None,
    ) -> None:
        """Keep a replica's report, and add to this node's answer where that replica should be.

        `above` is the last answer of this node's own source.
        """
        self._sweep(now)
        placed, branch = self._placed, report.branch
        key = branch.name, branch.url
        needed = self._place_from(places)
        answer.has_slot = needed is not None and (key in placed or branch.replicas >= needed)
        # Without a promise, all that start together would be offered the same place.
        is_promised = answer.has_slot and not answer.problem and branch.name not in answer.path
        if report.follows or is_promised:
            self._reports[key] = now, report
            if branch.url:
                self._urls[key] = branch.url
            if answer.has_slot:
                placed[key] = branch.replicas
        while len(placed) > places:
            del placed[min(placed, key=placed.__getitem__)]
        if not answer.problem and (needed := self._place_from(places)) is not None:
            answer.slot_replicas_min = needed
        if not answer.has_slot:
            answer.replica_urls.extend(itertools.islice(self._urls.values(), PLACES))
        elif (
            above
            and above.HasField("slot_replicas_min")
            and branch.replicas >= above.slot_replicas_min
        ):
            answer.may_move_up = key == max(placed, key=placed.__getitem__, default=None)

    def _place_from(self, places: int) -> int | None:
        """Return how many replicas a newcomer must have beneath it, or None if none gets a place."""
        if len(self._placed) < places:
            return 0
        return OUTWEIGHS * (1 + min(self._placed.values())) if places else None

    def branches(self, now: float) -> list[Branch]:
        """Return the branches of the replicas that follow this node."""
        self._sweep(now)
        return [report.branch for _, report in self._reports.values() if report.follows]

    def _sweep(self, now: float) -> None:
        if now - self._swept_at >= REPORT_S / 2:
            self._swept_at = now
            for key in [key for key, (at, _) in self._reports.items() if now - at >= FORGET_S]:
                del self._reports[key]
                self._placed.pop(key, None)
                self._urls.pop(key, None)
