"""What a machine without a raftnode reports about a cluster that rejects it."""

from __future__ import annotations

from concurrent.futures import Future
from unittest import mock

import pytest

from raftdjango.formats.data_dir.lock import exited_after_removal
from raftdjango.ops.health import overview
from raftdjango.ops.health.status import Unreachable
from tests.support.node.members import expect, formed, remove
from tests.support.node.nodes import GROUP
from tests.support.simulated_nodes.commands import run_command

pytestmark = pytest.mark.extended


@pytest.fixture
def cluster():
    with formed(3) as cluster:
        yield cluster


def call_in_turn(function, items):
    """Replace `start_threads()`, because real threads cannot use the simulated network."""
    futures = [Future() for _ in items]
    for future, item in zip(futures, items, strict=True):
        try:
            future.set_result(function(item))
        except OSError as error:
            future.set_exception(error)
    return futures


def overview_on_n3(cluster):
    with mock.patch.multiple(
        overview,
        get_status=mock.Mock(side_effect=Unreachable("Start the raftnode.")),
        start_threads=call_in_turn,
        has_raftnode_exited=lambda alias: True,
        _known_members=lambda alias: cluster.urls,
    ):
        return run_command(cluster["n3"], overview.get_overview, GROUP)


def assert_reports_removal(result):
    assert "Node 'n3' was removed from the cluster." in result.status["health"]["summary"]
    assert "No other member is responding" not in result.status["health"]["summary"]
    states = {row["id"]: row["state"] for row in result.status["members"]}
    assert states == {"n1": "unknown", "n2": "unknown"}
    assert result.is_removed


@pytest.mark.parametrize("is_replaced", [False, True])
def test_machine_that_was_down_learns_of_its_removal_from_the_members(cluster, is_replaced):
    cluster.kill("n3")
    assert overview_on_n3(cluster).source in {"n1", "n2"}
    if is_replaced:
        expect(cluster, "n3", "http://elsewhere:7001")
    else:
        remove(cluster, "n3")
    cluster.pass_time(10)
    assert_reports_removal(overview_on_n3(cluster))


def test_only_a_removal_is_recorded_as_one(cluster):
    remove(cluster, "n3")
    cluster.await_end("n3")
    cluster.stop("n2")
    cluster.kill("n1")
    removed = [name for name in cluster.names if exited_after_removal(cluster.data_dir(name))]
    assert removed == ["n3"]
    assert overview_on_n3(cluster).is_removed


def test_members_that_do_not_respond_are_down(cluster):
    cluster.kill()
    result = overview_on_n3(cluster)
    assert [row["state"] for row in result.status["members"]] == ["down"] * 3
    assert not result.is_removed
