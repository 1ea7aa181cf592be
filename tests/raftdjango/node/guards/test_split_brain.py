"""Tests that both sides of a split brain agree on which one cluster stays in service."""

from __future__ import annotations

import asyncio
from itertools import combinations, product

import pytest

from raftdjango.formats.data_dir.cluster_id import recovered_id
from raftdjango.formats.system_tables.schema import AppliedState
from raftdjango.formats.wire.peer_pb2 import ClusterInfo
from raftdjango.node.guards.precedence import describe_conflict, precedence_reason
from raftdjango.node.guards.split_brain import (
    CONFLICT_EXPIRY_S,
    FIRST_RESPONSES_TIMEOUT_S,
    SplitBrainGuard,
)
from raftdjango.node.link.calls import CompareClusters
from raftdjango.node.problems import ProblemKind
from raftdjango.node.replica.follower import Lineage
from tests.support.node.loops import finish
from tests.support.node.states import answer_calls, member_state
from tests.support.simulated_nodes.clockwork import sleep

X, Y = b"x" * 16, b"y" * 16


def cluster_info(cluster_id: bytes, machines: int = 1, **others) -> ClusterInfo:
    given = {"applied_index": 100, "has_tables": True, "has_leader": True, "rows": 0} | others
    return ClusterInfo(id=cluster_id, names=[f"n{n}" for n in range(machines)], **given)


def test_exactly_one_of_any_two_clusters_takes_precedence() -> None:
    both = False, True
    kinds = product((X, Y, recovered_id(X)), (1, 3), (5, 9), both, both, (0, 7))
    clusters = [
        cluster_info(
            cluster_id,
            machines,
            applied_index=index,
            has_tables=tables,
            wants_to_join=joins,
            rows=rows,
        )
        for cluster_id, machines, index, tables, joins, rows in kinds
    ]
    for cluster, other in combinations(clusters, 2):
        if cluster.id != other.id:
            assert bool(precedence_reason(cluster, other)) != bool(
                precedence_reason(other, cluster)
            )


@pytest.mark.parametrize(
    ("staying", "yielding", "reason"),
    [
        (
            cluster_info(recovered_id(X), rows=1),
            cluster_info(X, 3, applied_index=900, rows=9),
            "recover",
        ),
        (
            cluster_info(Y, rows=0),
            cluster_info(X, 3, has_tables=False, rows=0),
            "the other cluster has no tables",
        ),
        (cluster_info(Y, rows=2), cluster_info(X, 3, applied_index=900, rows=1), "more rows"),
        (cluster_info(Y, rows=2), cluster_info(recovered_id(X), rows=1), "more rows"),
        (cluster_info(Y, applied_index=101, rows=1), cluster_info(X, 3, rows=1), "more entries"),
        (
            cluster_info(Y, rows=1),
            cluster_info(X, applied_index=900, wants_to_join=True, rows=1),
            "--join",
        ),
    ],
)
def test_precedence_reason_and_advice_for_the_yielding_cluster(
    staying: ClusterInfo, yielding: ClusterInfo, reason: str
) -> None:
    assert reason in precedence_reason(staying, yielding)
    text = describe_conflict(staying, yielding, "default")
    assert ("raftctl backup" in text) == yielding.has_tables
    assert ("nothing is lost" in text) != yielding.has_tables


def test_a_node_that_may_be_behind_does_not_say_that_nothing_is_lost() -> None:
    text = describe_conflict(
        cluster_info(Y), cluster_info(X, has_tables=False, has_leader=False), "default"
    )
    assert "may be behind" in text
    assert "nothing is lost" not in text


def test_the_advice_spares_the_other_databases_of_the_machines() -> None:
    text = describe_conflict(cluster_info(Y, 2), cluster_info(X), "events")
    assert "raftctl set-aside --database events" in text
    assert text.count("--database events FILE") == 2


class Node:
    """A member of the cluster X. The test answers its calls."""

    def __init__(self, name: str = "a", members: str = "ab", nodes: str = "abc") -> None:
        self.asked: dict[str, tuple[ClusterInfo, asyncio.Future]] = {}
        self.state = state = member_state(name, members, nodes={n: f"http://{n}" for n in nodes})
        state.cluster_id = X
        state.applied_index = 100
        state.leader = "a"
        state.has_caught_up = True
        state.opened.applier.state = AppliedState(schema_version=1)
        state.transport.is_admitted = lambda peer: peer in members
        state.transport.is_awaiting.return_value = False
        answer_calls(state, self._on_call)
        self.problems = state.problems
        self._others = SplitBrainGuard(state, wants_to_join=False)
        state.tasks.start(self._others.run())

    async def _on_call(self, peer: str, call: CompareClusters) -> ClusterInfo:
        self.asked[peer] = call.cluster, asyncio.Future()
        return await self.asked[peer][1]

    def answer(self, theirs: ClusterInfo) -> ClusterInfo:
        return finish(self._others.handlers()[CompareClusters](CompareClusters(theirs), None))


def test_cluster_that_contains_all_nodes_sends_no_comparison(loop) -> None:
    node = Node(nodes="ab")
    sleep(1)
    assert not node.asked


def test_member_is_not_called_while_its_link_waits_for_a_response(loop) -> None:
    node = Node(nodes="ab")
    transport = node.state.transport
    transport.is_admitted = lambda peer: False
    transport.is_awaiting.return_value = True
    sleep(3)
    assert not node.asked
    transport.is_awaiting.return_value = False
    sleep(1)
    assert list(node.asked) == ["b"]


@pytest.mark.parametrize(("cluster_id", "is_paused"), [(b"", True), (Y, False)])
def test_slow_machine_is_called_less_often_unless_it_has_another_cluster(
    loop, cluster_id: bytes, is_paused: bool
) -> None:
    node = Node()
    sleep(1)
    _, response = node.asked.pop("c")
    response.set_result(cluster_info(cluster_id))
    sleep(10)
    assert ("c" not in node.asked) == is_paused
    sleep(12)
    assert "c" in node.asked


def test_conflict_is_renewed_even_while_a_link_waits_for_a_response(loop) -> None:
    node = Node()
    node.state.transport.is_awaiting.return_value = True
    node.answer(cluster_info(Y, 1))
    sleep(1)
    assert list(node.asked) == ["c"]


def test_only_a_cluster_with_a_leader_makes_another_yield_and_only_while_it_answers(loop) -> None:
    node = Node()
    node.answer(cluster_info(Y, 3, has_leader=False, rows=9))
    assert not node.problems[ProblemKind.YIELDS]
    assert "FILE' before you wipe either cluster" in node.problems[ProblemKind.OTHER_CLUSTER]
    node.answer(cluster_info(Y, 3, rows=9))
    sleep(CONFLICT_EXPIRY_S - 1)
    node.answer(cluster_info(Y, 3, has_leader=False, rows=9))
    sleep(CONFLICT_EXPIRY_S - 1)
    assert node.problems[ProblemKind.YIELDS], "an election there changes nothing"
    sleep(2)
    assert not node.problems[ProblemKind.YIELDS]
    assert not node.problems[ProblemKind.OTHER_CLUSTER]


def test_member_learns_of_other_cluster_from_its_peer(loop) -> None:
    first, second = Node("a"), Node("b")
    first.answer(cluster_info(Y, 3, rows=9))
    sleep(1)
    told, answered = first.asked["b"]
    answer = second.answer(told)
    assert "it has more rows" in second.problems[ProblemKind.YIELDS]
    answered.set_result(answer)
    sleep(1)
    assert "a" not in second.asked, "or the two would keep each other out of service for ever"


@pytest.mark.parametrize("had_leader", [False, True])
def test_precedence_is_reversed_immediately_only_if_node_was_behind(loop, had_leader: bool) -> None:
    node = Node()
    node.state.has_caught_up = had_leader
    node.answer(cluster_info(Y, 2, applied_index=101))
    assert node.problems[ProblemKind.YIELDS]
    node.state.has_caught_up = True
    node.state.applied_index = 102
    node.answer(cluster_info(Y, 2, applied_index=101))
    assert bool(node.problems[ProblemKind.YIELDS]) == had_leader


def test_a_cluster_of_one_waits_for_the_first_answers_but_not_for_long(loop) -> None:
    node = Node(members="a")
    sleep(0)
    node.asked["b"][1].set_exception(OSError("The machine is down."))
    sleep(0)
    assert "contacting c to check" in node.problems[ProblemKind.ASKS_FOR_OTHER_CLUSTERS]
    sleep(FIRST_RESPONSES_TIMEOUT_S + 1)
    assert not node.problems[ProblemKind.ASKS_FOR_OTHER_CLUSTERS]


def test_replica_may_switch_only_to_a_later_recovery(tmp_path) -> None:
    once = recovered_id(X)
    twice = recovered_id(once)
    other = recovered_id(X)
    ids = [X, Y, once, twice, other]
    allowed = {
        (mine, theirs)
        for mine, theirs in product(ids, ids)
        if mine != theirs and not Lineage(tmp_path).rejection_reason(mine, theirs)
    }
    assert allowed == {(X, once), (X, other), (X, twice), (once, twice), (other, twice)}
