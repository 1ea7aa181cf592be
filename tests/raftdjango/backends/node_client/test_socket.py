"""Tests of the outcome that `SocketClient` reports after an interruption or a node's exit."""

from __future__ import annotations

import json
import shutil
import time
from functools import partial
from unittest import mock

import pytest

from raftcore.messages import AppendEntries
from raftdjango.backends.node_client import LockedOut, pool
from raftdjango.backends.node_client.socket import SocketClient, UnknownOutcome
from raftdjango.backends.node_client.stream import ConnectionLost
from raftdjango.exceptions import ClusterUnavailable, CommitUncertain
from raftdjango.formats.entries import ApplyResultKind, Barrier, decode_command
from raftdjango.formats.wire import application_pb2
from raftdjango.node.app_socket import frames
from raftdjango.node.raft import group_commit
from tests.support.node.nodes import GROUP, NODE_TIMEOUT_S, command, insert
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extended


def commit_nothing(cluster) -> str:
    """Drop the leader's entries but not its heartbeats, and return the leader's name."""
    cluster.network.lose(lambda sender, to, item: type(item) is AppendEntries and item.entries)
    return cluster.leader()


def test_without_a_raftnode_the_error_names_the_command(node):
    node.kill()
    shutil.rmtree(node.settings.data_dir)
    client = node.client()
    path = node.socket_path
    with pytest.raises(ClusterUnavailable, match=f"{path}. Start it with 'manage.py raftnode'"):
        client.refresh(timeout_s=0.1)
    with pytest.raises(ClusterUnavailable, match="No raftnode is listening"):
        client.propose(b"id", b"command", timeout_s=0.1)


def test_proposal_waits_for_the_node_to_restart(cluster):
    client = cluster.client("n1")
    proposal = command(insert(cluster.version, 1, "waited"), client=client)
    cluster.kill("n1")
    asking = cluster.begin(client.propose, *proposal, timeout_s=NODE_TIMEOUT_S)
    cluster.pass_time(0.5)
    cluster.start("n1")
    assert asking.result().apply_result.kind is ApplyResultKind.APPLIED
    assert cluster.rows("n1") == [(1, "waited")]


def test_idle_client_of_a_killed_node_raises_cluster_unavailable(node):
    """The broken connection is noticed before anything is sent over it."""
    client = node.client()
    client.refresh(timeout_s=NODE_TIMEOUT_S)
    node.kill()
    with pytest.raises(ClusterUnavailable):
        client.propose(b"id", b"command", timeout_s=0.1)


def test_commit_is_uncertain_if_the_node_dies_with_the_proposal(cluster):
    client = cluster.client(leader := commit_nothing(cluster))
    asking = cluster.begin(client.propose, *command(Barrier(), client=client), timeout_s=1.0)
    wait_until(lambda: cluster.status(leader)["queues"]["proposals"], "the proposal")
    cluster.kill(leader)
    with pytest.raises(CommitUncertain, match="No raftnode is listening"):
        asking.result()


def test_timeout_in_the_node_states_the_uncertainty_once(cluster):
    client = cluster.client(commit_nothing(cluster))
    with pytest.raises(CommitUncertain, match="submitted the write") as caught:
        client.propose(*command(Barrier(), client=client), timeout_s=1.0)
    assert str(caught.value).count("may or may not") == 1


def test_oversized_retry_is_uncertain_and_omits_nothing_was_written(node):
    rejection = application_pb2.ErrorResponse(reason="TOO_LARGE", message="Nothing was written.")
    with pytest.raises(UnknownOutcome, match=r"^A retry .* memory or TRANSACTION_BYTES_MAX\.$"):
        node.client()._handle_rejection(rejection, maybe_accepted=True)


def test_commit_stays_uncertain_if_the_restarted_node_rejects_the_handshake(cluster):
    leader = cluster.leader()
    client = cluster.client(cluster.leader())
    proposal = command(insert(cluster.version, 1, "made"), client=client)
    cluster.network.lose(lambda sender, to, item: to == leader)
    asking = cluster.begin(client.propose, *proposal, timeout_s=NODE_TIMEOUT_S)
    cluster.pass_time(0.1)
    cluster.kill(leader)
    cluster.network.heal()
    # The restarted raftnode uses a different database file, so it rejects the client.
    moved = cluster.database(leader).with_name("moved.sqlite3")
    for end in ("", "-wal"):
        shutil.copy(f"{cluster.database(leader)}{end}", f"{moved}{end}")
    cluster[leader].databases[GROUP] = moved
    cluster.start(leader)
    with pytest.raises(CommitUncertain, match="process uses the database file"):
        asking.result()
    cluster.settle()
    assert cluster.rows(leader) == [(1, "made")]


def test_rejection_of_a_possibly_accepted_proposal_omits_nothing_was_written(cluster):
    """A restarted node cannot know whether the proposal was written before the restart."""
    rejection = application_pb2.ErrorResponse(
        reason=application_pb2.ErrorResponse.UNAVAILABLE,
        message="Nothing was written: No leader is known.",
    )
    with pytest.raises(UnknownOutcome, match=r"^No leader is known\.$"):
        cluster.client("n1")._handle_rejection(rejection, maybe_accepted=True)
    with pytest.raises(ClusterUnavailable, match="Nothing was written"):
        cluster.client("n1")._handle_rejection(rejection, maybe_accepted=False)


def test_commit_stays_uncertain_if_the_node_cannot_be_started_again(node):
    client = node.client()
    proposal = command(Barrier(), client=client)
    starter = mock.Mock(**{"start.side_effect": ClusterUnavailable("The disk is full.")})
    with (
        mock.patch.object(client, "_starter", starter),
        mock.patch.object(client._stream, "_receive", side_effect=ConnectionLost("It exited.")),
        pytest.raises(CommitUncertain, match="disk is full"),
    ):
        client.propose(*proposal, timeout_s=NODE_TIMEOUT_S)


def test_possibly_accepted_proposal_is_not_reported_as_locked_out(node):
    """After `LockedOut`, the backend would send the same write under a new proposal id."""
    rejection = application_pb2.ErrorResponse(reason="LOCKED", message="The lock is held.")
    assert node.client()._handle_rejection(rejection, maybe_accepted=True) == rejection.message
    with pytest.raises(LockedOut):
        node.client()._handle_rejection(rejection, maybe_accepted=False)


def test_expired_proposal_is_uncertain_once_outcomes_are_pruned(cluster):
    client = cluster.client("n1")
    client.refresh(timeout_s=NODE_TIMEOUT_S)
    late = command(Barrier(), client=client, expires_in_ms=1 - client.cluster_time_ms())
    with pytest.raises(ClusterUnavailable, match="after its deadline"):
        client.propose(*late, timeout_s=NODE_TIMEOUT_S)
    with (
        mock.patch("raftdjango.backends.node_client.socket.OUTCOME_GRACE_MS", 0),
        pytest.raises(CommitUncertain, match="no longer has a record"),
    ):
        client.propose(*late, timeout_s=NODE_TIMEOUT_S)


def test_client_reconnects_after_a_clean_restart_of_its_node(cluster):
    client = cluster.client("n1")
    proposal = command(insert(cluster.version, 1, "later"), client=client)
    cluster.stop("n1")
    cluster.start("n1")
    assert (
        client.propose(*proposal, timeout_s=NODE_TIMEOUT_S).apply_result.kind
        is ApplyResultKind.APPLIED
    )


def test_stopping_node_rejects_a_proposal_that_waits_for_a_batch(cluster, monkeypatch):
    monkeypatch.setattr(group_commit, "WAIT_PER_WRITER_S", 600)
    monkeypatch.setattr(group_commit, "WAIT_S_MAX", 600)
    leader = commit_nothing(cluster)
    calls = []
    for key, timeout_s in ((1, 3), (2, 0.05)):
        client = cluster.client(leader)
        proposal = command(insert(cluster.version, key, "never"), client=client)
        calls.append(cluster.begin(client.propose, *proposal, timeout_s=timeout_s))
        cluster.pass_time(0.1)
    assert cluster.status(leader)["queues"]["proposals"] == 1, "the second waits for the first"
    cluster.stop(leader)
    with pytest.raises(ClusterUnavailable, match="is stopping and did not accept"):
        calls[1].result()


def test_a_proposal_that_the_node_fails_to_check_is_sent_again(cluster):
    client = cluster.client("n1")
    proposal = command(insert(cluster.version, 1, "once"), client=client)
    with mock.patch.object(frames, "_validate_command", side_effect=[MemoryError, None]):
        assert client.propose(*proposal, timeout_s=5).apply_result.kind is ApplyResultKind.APPLIED
    assert cluster.rows("n1") == [(1, "once")]


def test_a_forked_child_makes_a_connection_of_its_own(node):
    client = node.client()
    client.refresh(timeout_s=NODE_TIMEOUT_S)
    parents = client._stream
    client._stream._pid = -1  # Simulate a forked child.
    client.refresh(timeout_s=NODE_TIMEOUT_S)
    assert client._stream is not parents


def test_interrupted_call_does_not_leave_its_response_to_the_next_call(node, monkeypatch):
    client = node.client()
    client.refresh(timeout_s=NODE_TIMEOUT_S)

    def interrupt(*arguments: object) -> None:
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(client._stream, "_receive", interrupt)
        with pytest.raises(KeyboardInterrupt):
            client.refresh(timeout_s=NODE_TIMEOUT_S)
    assert client._stream is None
    assert client.status(timeout_s=NODE_TIMEOUT_S)["node"] == "n1"


def test_cluster_time_advances_without_contacting_the_node(cluster):
    client = cluster.client("n1")
    first = client.cluster_time_ms()
    cluster.kill("n1")
    cluster.pass_time(5)
    assert client.cluster_time_ms() - first == pytest.approx(5000, abs=1)


def test_old_cluster_time_is_used_while_the_node_is_down(cluster):
    client = cluster.client("n1")
    first = client.cluster_time_ms()
    cluster.kill("n1")
    cluster.pass_time(20)
    assert client.cluster_time_ms() - first == pytest.approx(20_000, abs=100)


def test_idle_client_notices_that_the_cluster_time_has_gone_back(cluster):
    """A cluster that restarts resumes from its last entry, however long it has been idle."""
    names = [cluster.leader(), *cluster.followers()]
    cluster.pass_time(30)
    idle = cluster.client("n1")
    idle.refresh(timeout_s=NODE_TIMEOUT_S)
    for name in names:
        cluster.kill(name)
    for name in names:
        cluster.start(name)
    cluster.pass_time(15)
    current_ms = cluster.client(cluster.leader()).cluster_time_ms()
    assert idle.cluster_time_ms() == pytest.approx(current_ms, abs=1000)


@pytest.mark.parametrize("pooled", [False, True])
def test_client_ignores_the_time_of_a_node_that_has_not_heard_from_a_leader(cluster, pooled):
    """A restarted node's cluster time is behind, so a lease based on it would expire at once."""
    leader = cluster.leader()
    name = cluster.followers()[0]
    settings = cluster.settings(name)
    database = cluster.database(name)
    make = partial(SocketClient, GROUP, settings=settings, database=database, pooled=pooled)
    cluster.stop(name)
    cluster.pass_time(10)
    cluster.network.isolate(name)
    cluster.start(name)
    client = make()
    client.status(timeout_s=NODE_TIMEOUT_S)
    client.close()
    cluster.network.heal()
    leaders_ms = cluster.client(leader).cluster_time_ms()
    client = make() if pooled else client
    try:
        assert client.cluster_time_ms() > leaders_ms - 500
    finally:
        client.close()
        pool.close_all()


def test_status_is_json_over_the_channel(cluster):
    status = cluster.client("n2").status(timeout_s=NODE_TIMEOUT_S)
    assert json.loads(json.dumps(status)) == status
    assert status["queues"]["connections"] == 2  # The harness also keeps a connection.


def test_an_expired_proposal_was_not_written(cluster):
    client = cluster.client("n1")
    proposal = command(Barrier(), client=client, expires_in_ms=0)
    # The leader stamps the entry, and its clock may be slower than that of n1.
    leader = cluster.client(cluster.leader())
    deadline = decode_command(proposal[1]).expires_at_ms
    wait_until(lambda: leader.cluster_time_ms() > deadline + 10, "the deadline")
    with pytest.raises(ClusterUnavailable, match="after its deadline"):
        client.propose(*proposal, timeout_s=NODE_TIMEOUT_S)


def test_an_ignored_early_proof_is_never_taken_for_a_later_response(node):
    client = node.client()
    for number in range(6):
        client.begin_refresh(timeout_s=NODE_TIMEOUT_S, may_connect=True)
        stream = client._stream
        if number % 2:
            wait_until(stream._is_readable, "the ignored response")
        proposal = command(Barrier(), client=client)
        index = client.propose(*proposal, timeout_s=NODE_TIMEOUT_S).log_index
        assert client._stream is stream

        client.begin_refresh(timeout_s=NODE_TIMEOUT_S, may_connect=False)
        assert client.finish_refresh(time.monotonic() + NODE_TIMEOUT_S) >= index


def test_an_early_proof_does_not_wait_for_a_missing_raftnode(node):
    client = node.client()
    with pytest.raises(ClusterUnavailable, match="no idle connection"):
        client.begin_refresh(timeout_s=3600, may_connect=False)
    node.kill()
    with pytest.raises(ClusterUnavailable, match="No raftnode is listening"):
        client.begin_refresh(timeout_s=3600, may_connect=True)
    with pytest.raises(ClusterUnavailable, match="No raftnode is listening"):
        client.refresh(timeout_s=3600, retry=False)
