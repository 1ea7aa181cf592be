"""No acknowledged write is lost or doubled when nodes are killed, paused and restarted."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from tests.cluster.writers import Writers, assert_there_once
from tests.harness import Cluster, WorkerError
from tests.waiting import wait_until


def test_killed_leader_while_others_write(cluster: Cluster, tmp_path: Path) -> None:
    leader = cluster.leader()
    others = [name for name in cluster.names if name != leader]
    writers = Writers(cluster, tmp_path, others * 2)
    writers.progress()
    cluster.kill(leader)
    writers.progress()
    cluster.start(leader)
    cluster.leader()
    writers.progress()
    acknowledged, failed = writers.finish()
    assert failed == []
    assert_there_once(cluster, acknowledged)


def test_a_killed_leader_is_replaced_before_the_election_timeout(bare_cluster: Cluster) -> None:
    """Its connections have ended, and it takes no new ones."""
    cluster = bare_cluster
    cluster.start_and_migrate()
    # The first leader was elected after the timeout; in the rest of the test no node waits it out.
    cluster.settings["ELECTION_TIMEOUT_MS"] = 600_000
    for name in [*cluster.followers(), cluster.leader()]:
        cluster.stop(name)
        cluster.start(name)
        cluster.leader()
    worker = cluster.worker(cluster.followers()[0])
    cluster.kill(cluster.leader())
    worker.call("create_item", "soon")


def test_all_killed_at_the_same_moment(cluster: Cluster, tmp_path: Path) -> None:
    writers = Writers(cluster, tmp_path, cluster.names)
    writers.progress()
    cluster.kill()
    cluster.start()
    writers.progress()
    acknowledged, failed = writers.finish()
    assert failed == []
    assert_there_once(cluster, acknowledged)


def test_workers_own_node_killed_and_started_again(cluster: Cluster, tmp_path: Path) -> None:
    follower = cluster.followers()[0]
    writers = Writers(cluster, tmp_path, [follower])
    writers.progress()
    cluster.kill(follower)
    cluster.start(follower)
    writers.progress()
    acknowledged, failed = writers.finish()
    assert failed == []
    assert_there_once(cluster, acknowledged)


def test_paused_leader_is_replaced_and_comes_back_harmless(
    cluster: Cluster, tmp_path: Path
) -> None:
    leader = cluster.leader()
    others = [name for name in cluster.names if name != leader]
    writers = Writers(cluster, tmp_path, others)
    writers.progress()
    cluster.signal(signal.SIGSTOP, leader)
    writers.progress()
    cluster.signal(signal.SIGCONT, leader)
    writers.progress()
    acknowledged, failed = writers.finish()
    assert failed == []
    assert_there_once(cluster, acknowledged)


def test_clean_stop_hands_leadership_over(cluster: Cluster, tmp_path: Path) -> None:
    leader = cluster.leader()
    others = [name for name in cluster.names if name != leader]
    writers = Writers(cluster, tmp_path, others)
    writers.progress()
    assert cluster.stop(leader) == 0
    assert "handed" in cluster.log_of(leader)
    writers.progress()
    cluster.start(leader)
    acknowledged, failed = writers.finish()
    assert failed == []
    assert_there_once(cluster, acknowledged)


def test_without_a_majority_writes_fail_in_time_and_reads_go_on(bare_cluster: Cluster) -> None:
    cluster = bare_cluster
    cluster.settings["COMMIT_TIMEOUT_S"] = 4
    cluster.start()
    follower = cluster.followers()[0]
    worker = cluster.worker(follower)
    worker.call("migrate")
    worker.call("create_item", "before")
    cluster.kill(*[name for name in cluster.names if name != follower])
    with pytest.raises(WorkerError) as first:
        worker.call("create_item", "too late")
    assert first.value.kind in {"ClusterUnavailable", "CommitUncertain"}
    wait_until(lambda: cluster.await_status(follower)["leader"] is None, "no leader")
    with pytest.raises(WorkerError) as second:
        worker.call("create_item", "too late again")
    assert second.value.kind == "ClusterUnavailable"
    assert worker.call("items") == {"before": 0}
    cluster.start(*[name for name in cluster.names if name != follower])
    cluster.leader()
    worker.call("create_item", "after")
    names = set(worker.call("items"))
    assert {"before", "after"} <= names
    assert "too late again" not in names
    cluster.assert_equal()


def test_stopped_worker_inside_a_write_block_does_not_delay_others(
    cluster: Cluster, tmp_path: Path
) -> None:
    name = cluster.followers()[0]
    started = tmp_path / "started"
    stuck = cluster.worker(name).begin("hold_block", str(started), 0.5, "stuck")
    wait_until(started.exists, "the block to begin")
    stuck.signal(signal.SIGSTOP)
    others = [other for other in cluster.names if other != name]
    writers = Writers(cluster, tmp_path, others)
    writers.progress()
    status = wait_until(
        lambda: (s := cluster.status(name)) and not s["ready"] and s,
        "the node to say that it is stuck",
    )
    assert str(stuck.process.pid) in status["not_ready_reason"]
    stuck.signal(signal.SIGCONT)
    # It woke with the lock still in hand: it may be told that it lost it, or just be in time.
    try:
        stuck.result()
    except WorkerError as error:
        assert error.kind == "TransactionConflict"
    acknowledged, failed = writers.finish()
    assert failed == []
    assert_there_once(cluster, acknowledged)


def test_block_that_swallows_its_own_loss_writes_nothing(cluster: Cluster, tmp_path: Path) -> None:
    first, second = cluster.followers()
    cluster.worker(first).call("create_item", "contended")
    cluster.assert_equal()
    started, go = tmp_path / "started", tmp_path / "go"
    block = cluster.worker(first).begin("swallow_everything", str(started), str(go))
    wait_until(started.exists, "the block to begin")
    winner = cluster.worker(second)
    winner.call("count_up", "contended", 1)
    winner.call("create_item", "winner")
    wait_until(lambda: "winner" in cluster.worker(first).call("items"), "the winner to arrive")
    go.touch()
    with pytest.raises(WorkerError) as error:
        block.result()
    assert error.value.kind == "TransactionConflict"
    cluster.assert_equal()
    assert set(winner.call("items")) == {"contended", "winner"}
