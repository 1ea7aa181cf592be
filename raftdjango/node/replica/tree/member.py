"""A member's role in the replica tree.

The member responds to reports from replicas, and reports its own branch to the other members.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.formats.entries import member_name
from raftdjango.formats.wire.peer_pb2 import MemberReport
from raftdjango.formats.wire.status import MemberState
from raftdjango.formats.wire.tree_pb2 import Branch, Report, ReportResponse
from raftdjango.node.replica.tree.branches import add_branches, describe_tree
from raftdjango.node.replica.tree.slots import REPORT_EXPIRY_S, SLOTS_MAX, Slots, decode_report

if TYPE_CHECKING:
    from raftdjango.formats.wire.status import ReplicasStatus, Status
    from raftdjango.node.raft.state import GroupState

# Other nodes display these texts after the member's name, so each must start with a verb.
PROBLEM_BY_STATE = {MemberState.UP.value: "", MemberState.BEHIND.value: "is behind"}
NOT_READY = "is not ready"


class MemberTree:
    """The root of one branch of the replica tree. Must only be used on the event loop."""

    def __init__(self, state: GroupState) -> None:
        self._state = state
        self._slots = Slots()
        self._branch = Branch(name=state.machine, problem=NOT_READY)
        self._member_urls: dict[str, str] = {}
        self._is_another_member_up = False
        self._sequence_offset_ms = 0
        """The offset that is added to this machine's clock to produce a sequence number. The offset
        is increased as needed so that the result is never lower than any sequence number
        received."""

    def handle_report(self, data: bytes) -> bytes:
        """Respond to a replica's report. Raise `ValueError` if the report is malformed."""
        state = self._state
        report = decode_report(data)
        response = ReportResponse(
            name=state.machine,
            sequence=self._advance_sequence(report.sequence + 1),
            problem=self._branch.problem,
            member=state.machine,
            commit_index=state.commit_index,
            first_index=state.opened.store.first_index,
            leader=member_name(state.leader or ""),
            members=self._member_urls,
        )
        slot_count = SLOTS_MAX
        if state.leader == state.node_id:
            slot_count = 0 if self._is_another_member_up else 1
        self._slots.assign(response, report, slot_count, state.now())
        return response.SerializeToString()

    def report(self, status: Status) -> bytes:
        """Update this member's branch from its status, and return a report for the other members.

        The report is empty if this member has no replicas.
        """
        self._update_from_status(status)
        add_branches(self._branch, self._slots.branches(self._state.now()))
        for report in self._peer_reports():
            # Keep the sequence numbers close together so that replicas can move between branches.
            self._advance_sequence(report.sequence)
        if not self._branch.replicas:
            return b""
        return Report(branch=self._branch, sequence=self._advance_sequence(0)).SerializeToString()

    def _update_from_status(self, status: Status) -> None:
        machine = self._state.machine
        rows = {row["id"]: row for row in status["members"]}
        self._member_urls = {name: row["address"] for name, row in rows.items() if row["address"]}
        self._branch = Branch(name=machine, problem=NOT_READY)
        if own_row := rows.pop(machine, None):
            self._branch.url = own_row["address"]
            # A member that has just joined does not know its lag yet.
            self._branch.lag = own_row["lag"] or 0
            self._branch.problem = PROBLEM_BY_STATE.get(own_row["state"], NOT_READY)
        self._is_another_member_up = any(row["state"] == MemberState.UP for row in rows.values())

    def status(self) -> ReplicasStatus:
        """Return the `replicas` section of the status."""
        peer_branches = [report.branch for report in self._peer_reports()]
        return describe_tree([self._branch, *peer_branches])

    def _peer_reports(self) -> list[Report]:
        """Return the recent tree reports of the other members that have replicas."""
        reports = self._state.peers.recent(MemberReport, REPORT_EXPIRY_S).values()
        return [decode_report(report.replicas) for report in reports if report.replicas]

    def _advance_sequence(self, minimum: int) -> int:
        """Return the current sequence number, after raising it to `minimum` if necessary."""
        now_ms = int(1000 * self._state.now())
        self._sequence_offset_ms = max(self._sequence_offset_ms, minimum - now_ms)
        return now_ms + self._sequence_offset_ms
