"""Tests that a consistent read on any machine sees every acknowledged write.

Such a read must not add a log entry.
"""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from tests.support.harness import STEADY, Cluster, WorkerError
from tests.support.waiting import wait_until

SETTINGS = STEADY


@pytest.fixture
def cluster(shared: Cluster) -> Cluster:
    """The module's shared cluster. Each test must leave it healthy."""
    return shared


def test_linearizable_read_sees_writes_from_other_nodes(cluster: Cluster) -> None:
    workers = {name: cluster.worker(name) for name in cluster.names}
    for value in range(1, 16):
        for name, writer in workers.items():
            writer.call("write_value", name, value)
            others = [workers[other] for other in cluster.names if other != name]
            for reader in others:
                reader.begin("read_value", name, "linearizable")
            assert [reader.result() for reader in others] == [value, value]


def test_linearizable_reads_add_no_log_entries(cluster: Cluster) -> None:
    workers = [cluster.worker(name) for name in cluster.names]
    workers[0].call("write_value", "counted", 1)
    leader = cluster.settle()
    before = cluster.await_status(leader)["last_index"]
    for worker in workers:
        for _ in range(20):
            assert worker.call("read_value", "counted", "linearizable") == 1
    assert cluster.await_status(leader)["last_index"] == before


def test_without_a_majority_only_linearizable_reads_fail(cluster: Cluster) -> None:
    alone, *others = cluster.names
    worker = cluster.worker(alone)
    worker.call("write_value", "alone", 1)
    cluster.signal(signal.SIGSTOP, *others)
    try:
        with pytest.raises(WorkerError, match=r"a consistent read \(linearizable\)\. Node"):
            worker.call("read_value", "alone", "linearizable, soon")
        assert worker.call("read_value", "alone", "local") == 1
        assert worker.call("read_value", "alone", "bounded") == 1
    finally:
        cluster.signal(signal.SIGCONT, *others)
    assert worker.call("read_value", "alone", "linearizable") == 1


def test_linearizable_reads_see_acknowledged_writes_during_failover(
    cluster: Cluster, tmp_path: Path
) -> None:
    stop = tmp_path / "stop"
    last_write = tmp_path / "last_write"

    def reached(value: int) -> bool:
        return last_write.exists() and int(last_write.read_text()) >= value

    # An application process keeps running while its raftnode is restarted.
    writer = cluster.worker("n1").begin(
        "count_up_writing_down", str(stop), "counter", str(last_write)
    )
    readers = [
        cluster.worker(name).begin("read_after", str(stop), "counter", str(last_write))
        for name in cluster.names
    ]
    for _ in range(2):
        now = int(last_write.read_text()) if last_write.exists() else 0
        wait_until(lambda now=now: reached(now + 20), "writes")
        lost = cluster.leader()
        cluster.kill(lost)
        cluster.start(lost)
    now = int(last_write.read_text())
    wait_until(lambda: reached(now + 20), "writes under the last leader")
    stop.touch()
    writer.result()
    for reader in readers:
        seen = reader.result()
        assert len(seen) > 20
        assert [pair for pair in seen if pair[1] < pair[0]] == []


def test_users_see_their_own_writes_on_every_node(cluster: Cluster) -> None:
    workers = {name: cluster.worker(name) for name in cluster.names}
    token = ""
    for turn in range(30):
        here = cluster.names[turn % 3]
        following = cluster.names[(turn + 1) % 3]
        status, body, token = workers[here].call("request", "POST", "user", token)
        assert (status, body) == (200, str(turn + 1))
        assert workers[following].call("request", "GET", "user", token)[:2] == [200, body]


def test_lagging_machine_returns_503_until_it_has_the_users_write(cluster: Cluster) -> None:
    lagging = cluster.followers()[0]
    other = cluster.leader()
    worker = cluster.worker(lagging)
    assert worker.call("request", "GET", "slow", "")[:2] == [200, "0"]
    cluster.signal(signal.SIGSTOP, lagging)
    try:
        _, _, token = cluster.worker(other).call("request", "POST", "slow", "")
        status, body, _ = worker.call("request", "GET", "slow", token)
        assert status == 503
        assert "has not caught up with your latest changes" in body
        assert worker.call("request", "GET", "slow", "")[:2] == [200, "0"]
    finally:
        cluster.signal(signal.SIGCONT, lagging)
    assert worker.call("request", "GET", "slow", token)[:2] == [200, "1"]
