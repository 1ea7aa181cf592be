"""A member can report on the replica tree even if its status is incomplete."""

from __future__ import annotations

from raftdjango.node.replica.tree.member import MemberTree
from tests.support.node.states import member_state


def test_a_member_that_does_not_know_its_lag_yet_can_report() -> None:
    tree = MemberTree(member_state())
    row = {"id": "n1", "address": "http://n1", "lag": None, "state": "not-ready"}
    assert tree.report({"members": [row]}) == b""
