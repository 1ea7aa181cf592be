"""Balancing spreads the leaders over the machines, but never undoes an operator's transfer."""

from __future__ import annotations

import pytest

from raftdjango.formats.entries import TransferLeadership
from tests.support.node.members import change, formed
from tests.support.node.nodes import GROUP
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extended

GROUPS = (GROUP, "files", "cache")
BALANCING_S = 30


@pytest.fixture
def cluster():
    with formed(3, groups=GROUPS) as cluster:
        yield cluster


def leaders(cluster):
    return [cluster.leader(group=group) for group in GROUPS]


def choose(cluster, name, *groups):
    for group in groups:
        change(cluster, "n1", TransferLeadership(name), group)
        wait_until(lambda group=group: cluster.leader(group=group) == name, f"{name} to lead")


def test_chosen_leader_keeps_its_databases_until_it_restarts(cluster):
    cluster.pass_time(BALANCING_S)
    assert sorted(leaders(cluster)) == ["n1", "n2", "n3"]
    choose(cluster, "n2", *GROUPS)  # n2 already leads one of them.
    cluster.pass_time(BALANCING_S)
    assert leaders(cluster) == ["n2"] * 3

    cluster.stop("n2")
    cluster.start("n2")
    cluster.pass_time(BALANCING_S)
    assert sorted(leaders(cluster)) == ["n1", "n2", "n3"]


def test_balancing_moves_the_databases_that_the_operator_has_not_named(cluster):
    cluster.pass_time(BALANCING_S)
    name = cluster.leader(group=GROUP)
    choose(cluster, name, "cache")
    cluster.pass_time(BALANCING_S)
    assert cluster.leader(group="cache") == name
    assert sorted(leaders(cluster)) == ["n1", "n2", "n3"]


def test_choice_ends_when_another_leader_is_elected(cluster):
    choose(cluster, "n2", *GROUPS)
    cluster.network.cut |= {("n2", "n1"), ("n2", "n3"), ("n1", "n2"), ("n3", "n2")}
    cluster.pass_time(10)
    cluster.network.heal()
    cluster.pass_time(5)
    groups = cluster["n2"].node.groups.values()
    assert [member.group.raft.leadership.is_chosen for member in groups] == [False] * 3
