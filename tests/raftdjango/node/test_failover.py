"""No write fails, is lost or is duplicated while raftnodes are killed, paused and restarted."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftdjango.exceptions import ClusterUnavailable, CommitUncertain
from tests.support.node.members import assert_written, await_writes
from tests.support.node.nodes import Writer, write


def writing_on(cluster, names):
    writers = [Writer(cluster, name, 100_000 * n, pause_s=0.02) for n, name in enumerate(names, 1)]
    await_writes(*writers)
    return writers


@pytest.mark.parametrize("end", ["kill", "stop"])
def test_writes_continue_while_leader_exits_and_restarts(cluster, end):
    leader = cluster.leader()
    writers = writing_on(cluster, cluster.followers() * 2)
    getattr(cluster, end)(leader)
    await_writes(*writers)
    assert ("Leadership was handed over" in cluster.log_of(leader)) == (end == "stop")
    cluster.start(leader).leader()
    await_writes(*writers)
    assert_written(cluster, *writers)


def test_writes_survive_killing_all_nodes_at_once(cluster):
    writers = writing_on(cluster, cluster.names)
    cluster.kill()
    cluster.start()
    await_writes(*writers)
    assert_written(cluster, *writers)


def test_writes_survive_restart_of_the_local_raftnode(cluster):
    follower = cluster.followers()[0]
    writers = writing_on(cluster, [follower] * 4)
    cluster.kill(follower)
    cluster.start(follower)
    await_writes(*writers)
    assert_written(cluster, *writers)


def test_a_paused_leader_is_replaced_and_comes_back_harmless(cluster):
    leader = cluster.leader()
    others = cluster.followers()
    writers = writing_on(cluster, others)
    cluster[leader].process.paused = True
    await_writes(*writers)
    assert cluster.leader(*others) != leader
    cluster[leader].process.resume()
    await_writes(*writers)
    assert_written(cluster, *writers)


def test_a_killed_leader_is_replaced_before_the_election_timeout(cluster):
    """The followers notice that the leader no longer accepts connections."""
    # The first election needed the timeout. Now make the timeout too long to ever expire.
    for name in [*cluster.followers(), cluster.leader()]:
        cluster.stop(name)
        cluster[name].settings = replace(cluster.settings(name), election_timeout_ms=600_000)
        cluster.start(name).leader()
    leader = cluster.leader()
    follower = cluster.followers()[0]
    cluster.kill(leader)
    write(cluster, cluster.client(follower), 1, timeout_s=5)


def test_without_a_majority_a_write_fails_in_time_and_is_not_made_later(cluster):
    alone = cluster.followers()[0]
    client = cluster.client(alone)
    others = [name for name in cluster.names if name != alone]
    write(cluster, client, 1)
    cluster.kill(*others)
    began = cluster.now
    with pytest.raises((ClusterUnavailable, CommitUncertain)):
        write(cluster, client, 2, timeout_s=4)
    assert cluster.now - began < 4.5
    assert cluster.status(alone)["leader"] is None
    with pytest.raises(ClusterUnavailable):
        write(cluster, client, 3, timeout_s=4)
    assert cluster.rows(alone) == [(1, "note 1")]

    cluster.start(*others).leader()
    write(cluster, client, 4)
    cluster.assert_equal()
    assert {key for key, _ in cluster.rows(alone)} - {2} == {1, 4}
