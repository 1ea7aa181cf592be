"""What a worker's client knows of a request when the client or its node goes away."""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from unittest import mock

import pytest

from raftdjango.client import pool
from raftdjango.client.socket import SocketClient, UnknownOutcome
from raftdjango.entries import Barrier, VerdictKind, decode_command
from raftdjango.exceptions import ClusterUnavailable, CommitUncertain
from raftdjango.node.worker_socket import frames
from raftdjango.wire import worker_pb2
from tests.node.nodes import (
    GROUP,
    NODE_TIMEOUT_S,
    Cluster,
    command,
    insert,
    make_table,
)
from tests.waiting import wait_until


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster(1) as cluster:
        cluster.start()
        cluster.leader()
        yield cluster


def test_without_a_raftnode_the_error_names_the_command():
    with Cluster(1) as cluster:
        client = cluster.client("n1")
        path = cluster.settings("n1").socket_path(GROUP)
        with pytest.raises(ClusterUnavailable, match=f"{path}; start it with: manage.py raftnode"):
            client.refresh(timeout_s=0.1)
        with pytest.raises(ClusterUnavailable, match="no raftnode answers"):
            client.propose(b"id", b"command", timeout_s=0.1)


def test_a_client_outlives_its_node(cluster):
    client = cluster.client("n1")
    version = make_table(client)
    cluster.crash("n1")
    answers: list = []
    proposal = command(insert(version, 1, "waited"), client=client)
    asking = threading.Thread(
        target=lambda: answers.append(client.propose(*proposal, timeout_s=NODE_TIMEOUT_S))
    )
    asking.start()
    cluster.start("n1")
    asking.join(NODE_TIMEOUT_S)
    assert answers[0].verdict.kind is VerdictKind.APPLIED
    assert cluster.rows("n1") == [(1, "waited")]


def test_a_restarted_node_leaves_an_idle_client_no_doubt(cluster):
    """The broken connection is noticed before anything is sent over it."""
    client = cluster.client("n1")
    client.refresh(timeout_s=NODE_TIMEOUT_S)
    cluster.crash("n1")
    with pytest.raises(ClusterUnavailable):
        client.propose(b"id", b"command", timeout_s=0.1)


def test_a_node_that_dies_with_the_proposal_leaves_doubt(cluster):
    client = cluster.client("n1")
    client.refresh(timeout_s=NODE_TIMEOUT_S)
    group = cluster.nodes["n1"].groups[GROUP]
    # The disk takes its time, so that the proposal is under way when the node dies.
    group.log.put = lambda effect: None
    doubts: list = []
    proposal = command(Barrier(), client=client)

    def propose() -> None:
        try:
            client.propose(*proposal, timeout_s=1.0)
        except CommitUncertain as doubt:
            doubts.append(doubt)

    asking = threading.Thread(target=propose)
    asking.start()
    wait_until(lambda: len(group.proposals), "the proposal")
    cluster.crash("n1")
    asking.join(NODE_TIMEOUT_S)
    assert len(doubts) == 1


def test_doubt_is_told_without_what_only_one_node_knows(cluster):
    """A node that has taken the proposal is gone, and its successor says that it wrote nothing."""
    refusal = worker_pb2.Refusal(
        reason=worker_pb2.Refusal.UNAVAILABLE, message="Nothing was written: no leader is known."
    )
    with pytest.raises(UnknownOutcome, match=r"^no leader is known\.$"):
        cluster.client("n1")._handle_refusal(refusal, maybe_taken=True)
    with pytest.raises(ClusterUnavailable, match="Nothing was written"):
        cluster.client("n1")._handle_refusal(refusal, maybe_taken=False)


def test_a_verdict_of_expiry_proves_nothing_once_outcomes_are_pruned(cluster):
    client = cluster.client("n1")
    client.refresh(timeout_s=NODE_TIMEOUT_S)
    late = command(Barrier(), client=client, expires_in_ms=1 - client.cluster_time_ms())
    with pytest.raises(ClusterUnavailable, match="only after its deadline"):
        client.propose(*late, timeout_s=NODE_TIMEOUT_S)
    with (
        mock.patch("raftdjango.client.socket.OUTCOME_GRACE_MS", 0),
        pytest.raises(CommitUncertain, match="no longer remembers"),
    ):
        client.propose(*late, timeout_s=NODE_TIMEOUT_S)


def test_a_stopping_node_takes_nothing_and_its_successor_does(cluster):
    client = cluster.client("n1")
    version = make_table(client)
    proposal = command(insert(version, 1, "later"), client=client)
    cluster.stop("n1")
    cluster.start("n1")
    assert client.propose(*proposal, timeout_s=NODE_TIMEOUT_S).verdict.kind is VerdictKind.APPLIED


def test_a_stopping_node_leaves_no_doubt_about_what_waits_for_a_batch(cluster):
    client = cluster.client("n1")
    proposal = command(insert(make_table(client), 1, "never"), client=client)
    waiting = cluster.nodes["n1"].groups[GROUP].group_commit
    waiting.is_due = lambda: False
    with ThreadPoolExecutor(1) as thread:
        proposed = thread.submit(client.propose, *proposal, timeout_s=3)
        wait_until(lambda: waiting._waiting, "the proposal")
        cluster.stop("n1")
        assert type(proposed.exception()) is ClusterUnavailable


def test_a_proposal_that_the_node_fails_to_check_is_sent_again(cluster):
    client = cluster.client("n1")
    proposal = command(insert(make_table(client), 1, "once"), client=client)
    with mock.patch.object(frames, "_find_fault", side_effect=[MemoryError, ""]):
        assert client.propose(*proposal, timeout_s=5).verdict.kind is VerdictKind.APPLIED
    assert cluster.rows("n1") == [(1, "once")]


def test_a_forked_child_makes_a_connection_of_its_own(cluster):
    client = cluster.client("n1")
    client.refresh(timeout_s=NODE_TIMEOUT_S)
    parents = client._stream
    client._stream._pid = -1  # as a child sees it
    client.refresh(timeout_s=NODE_TIMEOUT_S)
    assert client._stream is not parents


def test_an_interrupted_call_does_not_leave_its_answer_to_the_next(cluster, monkeypatch):
    client = cluster.client("n1")
    client.refresh(timeout_s=NODE_TIMEOUT_S)

    def interrupt(*arguments: object) -> None:
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(client._stream, "_receive", interrupt)
        with pytest.raises(KeyboardInterrupt):
            client.refresh(timeout_s=NODE_TIMEOUT_S)
    assert client._stream is None
    assert client.status(timeout_s=NODE_TIMEOUT_S)["node"] == "n1"


def test_cluster_time_goes_on_without_asking(cluster):
    client = cluster.client("n1")
    first = client.cluster_time_ms()
    cluster.crash("n1")
    wait_until(lambda: client.cluster_time_ms() > first, "time to pass")


@pytest.mark.parametrize("pooled", [False, True])
def test_the_time_of_a_node_that_has_not_heard_a_leader_yet_is_not_counted_on(pooled):
    """That time misses the node's downtime, so a lease based on it would expire at once."""
    with Cluster() as cluster:
        leader = cluster.start().leader()
        name = next(each for each in cluster.names if each != leader)
        make = partial(
            SocketClient,
            "default",
            settings=cluster.settings(name),
            database=cluster.database(name),
            pooled=pooled,
        )
        cluster.stop(name)
        time.sleep(1)
        hears, cluster.network.hears = cluster.network.hears, lambda *pair: name not in pair
        cluster.start(name)
        client = make()
        client.status(timeout_s=NODE_TIMEOUT_S)
        client.close()
        cluster.network.hears = hears
        leaders_ms = cluster.client(leader).cluster_time_ms()
        client = make() if pooled else client
        try:
            assert client.cluster_time_ms() > leaders_ms - 500
        finally:
            client.close()
            pool.close_all()


def test_status_is_json_over_the_channel(cluster):
    status = cluster.client("n1").status(timeout_s=NODE_TIMEOUT_S)
    assert json.loads(json.dumps(status)) == status
    assert status["queues"]["connections"] == 1


def test_an_expired_proposal_was_not_written(cluster):
    client = cluster.client("n1")
    proposal = command(Barrier(), client=client, expires_in_ms=0)
    wait_until(lambda: client.cluster_time_ms() > decode_command(proposal[1]).expires_at_ms, "it")
    with pytest.raises(ClusterUnavailable, match="after its deadline"):
        client.propose(*proposal, timeout_s=NODE_TIMEOUT_S)
