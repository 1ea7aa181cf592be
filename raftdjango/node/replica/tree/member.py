"""A member's part in the tree: it answers replicas, and tells the other members of its branch."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.entries import member_name
from raftdjango.node.replica.tree.branches import add_branches, describe_tree
from raftdjango.node.replica.tree.slots import FORGET_S, PLACES, Places, read_report
from raftdjango.wire.peer_pb2 import MemberReport
from raftdjango.wire.status import MemberState
from raftdjango.wire.tree_pb2 import Branch, Report, ReportResponse

if TYPE_CHECKING:
    from raftdjango.node.raft.state import GroupState
    from raftdjango.wire.status import ReplicasStatus, Status

PROBLEMS = {MemberState.UP.value: "", MemberState.BEHIND.value: "is behind"}
NOT_READY = "is not ready"


class MemberTree:
    """The top of one branch, and what the other members say of theirs. Used on the event loop."""

    def __init__(self, state: GroupState) -> None:
        self._state = state
        self._places = Places()
        self._own = Branch(name=state.machine, problem=NOT_READY)
        self._members: dict[str, str] = {}
        self._is_another_up = False
        self._ahead_ms = 0
        """Stamps are this machine's clock plus this, which keeps them above all that it has seen."""

    def answer(self, data: bytes) -> bytes:
        """Answer a replica's report. Raise `ValueError` if it is none."""
        state, report = self._state, read_report(data)
        answer = ReportResponse(
            name=state.machine,
            stamp=self._stamp_from(report.stamp + 1),
            problem=self._own.problem,
            member=state.machine,
            commit_index=state.commit_index,
            first_index=state.opened.store.first_index,
            leader=member_name(state.leader or ""),
            members=self._members,
        )
        places = PLACES
        if state.leader == state.node_id:
            places = 0 if self._is_another_up else 1
        self._places.complete(answer, report, places, state.now())
        return answer.SerializeToString()

    def report(self, status: Status) -> bytes:
        """Take note of the status. Return the report for the other members, or b"" for none."""
        state = self._state
        rows = {row["id"]: row for row in status["members"]}
        self._members = {name: row["address"] for name, row in rows.items() if row["address"]}
        self._own = Branch(name=state.machine, problem=NOT_READY)
        if own := rows.pop(state.machine, None):
            # A member that has just joined does not know its lag yet.
            self._own.url, self._own.lag = own["address"], own["lag"] or 0
            self._own.problem = PROBLEMS.get(own["state"], NOT_READY)
        self._is_another_up = any(row["state"] == MemberState.UP for row in rows.values())
        add_branches(self._own, self._places.branches(state.now()))
        for report in self._others():
            # With like stamps in all branches, a replica can move from one to another.
            self._stamp_from(report.stamp)
        if not self._own.replicas:
            return b""
        return Report(branch=self._own, stamp=self._stamp_from(0)).SerializeToString()

    def facts(self) -> ReplicasStatus:
        """Return `replicas` of the status."""
        return describe_tree([self._own, *(report.branch for report in self._others())])

    def _others(self) -> list[Report]:
        """Return what `report` has lately returned on the other members that have replicas."""
        reports = self._state.peers.recent(MemberReport, FORGET_S).values()
        return [read_report(each.replicas) for each in reports if each.replicas]

    def _stamp_from(self, lowest: int) -> int:
        now_ms = int(1000 * self._state.now())
        self._ahead_ms = max(self._ahead_ms, lowest - now_ms)
        return now_ms + self._ahead_ms
