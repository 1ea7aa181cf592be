"""A member's part in the tree: it answers replicas, and tells the other members of its branch."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftdjango.entries import member_name
from raftdjango.node.replica.tree.branches import add_branches, describe_tree
from raftdjango.node.replica.tree.places import FORGET_S, PLACES, Places, read_report
from raftdjango.wire.status import MemberState
from raftdjango.wire.tree_pb2 import Answer, Branch, Report

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from raftdjango.node.raft.state import GroupState

PROBLEMS = {MemberState.UP.value: "", MemberState.BEHIND.value: "is behind"}
NOT_READY = "is not ready"


class MemberTree:
    """The top of one branch, and what the other members say of theirs. Used on the event loop."""

    def __init__(self, state: GroupState, first_index: Callable[[], int]) -> None:
        """`first_index()` is the first entry that this member can give to a replica."""
        self._state = state
        self._first_index = first_index
        self._places = Places()
        self._own = Branch(name=state.machine, problem=NOT_READY)
        self._members: dict[str, str] = {}
        self._is_another_up = False
        self._others: dict[str, tuple[float, Branch]] = {}
        """The branches of the other members that have replicas, with the time of arrival."""
        self._ahead_ms = 0
        """Stamps are this machine's clock plus this, which keeps them above all that it has seen."""

    def answer(self, data: bytes) -> bytes:
        """Answer a replica's report. Raise `ValueError` if it is none."""
        state, report = self._state, read_report(data)
        answer = Answer(
            name=state.machine,
            stamp=self._stamp_from(report.stamp + 1),
            problem=self._own.problem,
            member=state.machine,
            commit_index=state.commit_index,
            first_index=self._first_index(),
            leader=member_name(state.leader or ""),
            members=self._members,
        )
        places = PLACES
        if state.leader == state.node_id:
            places = 0 if self._is_another_up else 1
        self._places.complete(answer, report, places, state.now())
        return answer.SerializeToString()

    def report(self, status: Mapping[str, Any]) -> bytes:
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
        if not self._own.replicas:
            return b""
        return Report(branch=self._own, stamp=self._stamp_from(0)).SerializeToString()

    def receive(self, sender: str, data: bytes) -> None:
        """Keep what another member's `report` has returned."""
        self._others.pop(sender, None)
        if data:
            report = read_report(data)
            # With like stamps in all branches, a replica can move from one to another.
            self._stamp_from(report.stamp)
            self._others[sender] = self._state.now(), report.branch

    def facts(self) -> dict[str, Any]:
        """Return `replicas` of the status."""
        now = self._state.now()
        others = [branch for at, branch in self._others.values() if now - at < FORGET_S]
        return describe_tree([self._own, *others])

    def _stamp_from(self, lowest: int) -> int:
        now_ms = int(1000 * self._state.now())
        self._ahead_ms = max(self._ahead_ms, lowest - now_ms)
        return now_ms + self._ahead_ms
