"""Track the replicas that directly follow one node, which is either a member or a replica.

A node has a limited number of slots. When all slots are taken, additional replicas are redirected
to the node's existing replicas. The limit is not enforced: a replica that cannot find a free slot
anywhere follows a full node and keeps searching.
"""

from __future__ import annotations

import itertools
from typing import TYPE_CHECKING

from google.protobuf.message import DecodeError

from raftdjango.formats.wire.tree_pb2 import Report

if TYPE_CHECKING:
    from raftdjango.formats.wire.tree_pb2 import Branch, ReportResponse

    ReplicaKey = tuple[str, str]
    """A replica's name and URL."""

SLOTS_MAX = 8
DISPLACEMENT_FACTOR = 3
"""A branch can take the slot of a branch that is smaller by this factor, to keep the tree flat."""
REPORT_INTERVAL_S = 1.0
"""Interval at which a replica reports to its source."""
RESPONSE_TIMEOUT_S = 3.0
"""Minimum timeout for the response to a report. A node that was slow before gets more time."""
REPORT_EXPIRY_S = REPORT_INTERVAL_S + RESPONSE_TIMEOUT_S
"""Time without a report after which a replica is assumed to have stopped or switched sources."""


def decode_report(data: bytes) -> Report:
    """Decode a tree report. Raise `ValueError` if it is malformed."""
    try:
        return Report.FromString(data)
    except DecodeError as error:
        raise ValueError("The data is not a valid replica report.") from error


class Slots:
    """The latest report of each replica that follows this node or has reserved one of its slots."""

    def __init__(self) -> None:
        self._reports: dict[ReplicaKey, tuple[float, Report]] = {}
        """The arrival time and the content of each replica's latest report."""
        self._descendants_by_occupant: dict[ReplicaKey, int] = {}
        """Maps each replica that has a slot to the number of its descendants."""
        self._urls: dict[ReplicaKey, str] = {}
        """The URLs of the replicas that can act as sources. Storing these URLs separately avoids
        scanning a potentially large number of reports."""
        self._last_expiry_check_at = 0.0

    def assign(
        self,
        response: ReportResponse,
        report: Report,
        slot_count: int,
        now: float,
        upstream: ReportResponse | None = None,
    ) -> None:
        """Store a replica's report, and fill in the fields of `response` that concern slots.

        `upstream` is the latest response from this node's own source, if it has one.
        """
        self._expire_reports(now)
        branch = report.branch
        key = branch.name, branch.url
        replicas_min = self._descendants_needed_for_slot(slot_count)
        response.has_slot = replicas_min is not None and (
            key in self._descendants_by_occupant or branch.replicas >= replicas_min
        )
        self._store_report(key, report, response, now)
        while len(self._descendants_by_occupant) > slot_count:
            smallest = min(
                self._descendants_by_occupant, key=self._descendants_by_occupant.__getitem__
            )
            del self._descendants_by_occupant[smallest]
        if not response.problem:
            replicas_min = self._descendants_needed_for_slot(slot_count)
            if replicas_min is not None:
                response.slot_replicas_min = replicas_min
        if not response.has_slot:
            response.replica_urls.extend(itertools.islice(self._urls.values(), SLOTS_MAX))
        elif _has_slot_for(upstream, branch):
            largest = max(
                self._descendants_by_occupant,
                key=self._descendants_by_occupant.__getitem__,
                default=None,
            )
            response.may_move_up = key == largest

    def _store_report(
        self, key: ReplicaKey, report: Report, response: ReportResponse, now: float
    ) -> None:
        """Store the report if the replica follows this node or is being offered a usable slot."""
        branch = report.branch
        # An offered slot is reserved. Otherwise, replicas that start at the same time would all be
        # offered the same slot.
        is_reserved = (
            response.has_slot and not response.problem and branch.name not in response.path
        )
        if report.follows or is_reserved:
            self._reports[key] = now, report
            if branch.url:
                self._urls[key] = branch.url
            if response.has_slot:
                self._descendants_by_occupant[key] = branch.replicas

    def _descendants_needed_for_slot(self, slot_count: int) -> int | None:
        """Return the number of descendants needed to get a slot, or None if there are no slots."""
        if len(self._descendants_by_occupant) < slot_count:
            return 0
        if not slot_count:
            return None
        return DISPLACEMENT_FACTOR * (1 + min(self._descendants_by_occupant.values()))

    def branches(self, now: float) -> list[Branch]:
        """Return the branches of the replicas that follow this node."""
        self._expire_reports(now)
        return [report.branch for _, report in self._reports.values() if report.follows]

    def _expire_reports(self, now: float) -> None:
        if now - self._last_expiry_check_at < REPORT_INTERVAL_S / 2:
            return
        self._last_expiry_check_at = now
        expired_keys = [
            key
            for key, (received_at, _) in self._reports.items()
            if now - received_at >= REPORT_EXPIRY_S
        ]
        for key in expired_keys:
            del self._reports[key]
            self._descendants_by_occupant.pop(key, None)
            self._urls.pop(key, None)


def _has_slot_for(response: ReportResponse | None, branch: Branch) -> bool:
    """Return whether the node that sent the response would have a slot for the branch."""
    if response is None or not response.HasField("slot_replicas_min"):
        return False
    return branch.replicas >= response.slot_replicas_min
