"""The pool keeps a connection for the next client only if no state carries over with it."""

from __future__ import annotations

import pytest

from raftdjango.client import pool, proposal_ids
from raftdjango.client.socket import SocketClient
from raftdjango.entries import LEVEL, VerdictKind
from raftdjango.exceptions import ClusterUnavailable
from tests.node.nodes import (
    GROUP,
    NODE_TIMEOUT_S,
    Cluster,
    command,
    insert,
    lock,
    make_table,
)
from tests.waiting import wait_until


@pytest.fixture
def cluster():
    with Cluster(1, transaction_bytes_max=1024 * 1024) as cluster:
        cluster.start()
        cluster.leader()
        yield cluster
        pool.close_all()


def pooled(cluster, database="n1"):
    return SocketClient(
        "default", settings=cluster.settings("n1"), database=cluster.database(database), pooled=True
    )


def used(cluster):
    """Return a client that has made a request."""
    client = pooled(cluster)
    client.refresh(timeout_s=NODE_TIMEOUT_S)
    return client


def left(cluster):
    """Return the connection that a closed client has left in the pool."""
    client = used(cluster)
    stream = client._stream
    client.close()
    return stream


def wait_for_connections(cluster, count):
    worker_socket = cluster.nodes["n1"].groups[GROUP].worker_socket
    wait_until(lambda: len(worker_socket) == count, f"{count} connections")


def test_the_next_client_goes_on_with_connection_level_and_time(cluster):
    first = pooled(cluster)
    version = make_table(first)
    wait_until(
        lambda: first.refresh(timeout_s=NODE_TIMEOUT_S) and first.level() == LEVEL, "the level"
    )
    stream, time_ms = first._stream, first.cluster_time_ms()
    first.close()
    second = pooled(cluster)
    assert second.level() == LEVEL
    assert second.cluster_time_ms() >= time_ms
    outcome = second.propose(
        *command(insert(version, 1, "a"), client=second), timeout_s=NODE_TIMEOUT_S
    )
    assert (outcome.verdict.kind, second._stream) == (VerdictKind.APPLIED, stream)
    first.refresh(timeout_s=NODE_TIMEOUT_S)
    assert first._stream is not stream, "two clients never share one"
    first.close()
    second.close()


@pytest.mark.parametrize("keys", [(1,), ()], ids=["rows", "write lock"])
def test_closing_ends_locks(cluster, keys):
    client, token = pooled(cluster), proposal_ids.next()
    assert lock(client, token, *keys).granted
    client.close()
    locks = cluster.nodes["n1"].groups[GROUP].locks
    wait_until(lambda: token not in locks, "the end of the locks")


def test_the_connection_to_a_node_that_has_ended_leaves_no_doubt(cluster):
    left(cluster)
    cluster.crash("n1")
    with pytest.raises(ClusterUnavailable):
        pooled(cluster).propose(b"id", b"command", timeout_s=0.1)


def test_a_client_of_another_file_is_still_refused(cluster):
    left(cluster)
    with pytest.raises(ClusterUnavailable, match="uses database file"):
        pooled(cluster, "other").refresh(timeout_s=NODE_TIMEOUT_S)


@pytest.mark.parametrize("why", ["forked", "old"])
def test_a_connection_of_the_parent_or_of_long_ago_is_closed(cluster, monkeypatch, why):
    stream = left(cluster)
    if why == "forked":
        stream._pid = -1  # as a child sees it
    else:
        monkeypatch.setattr(pool, "IDLE_S_MAX", 0)
    client = used(cluster)
    assert client._stream is not stream
    wait_for_connections(cluster, 1)
    client.close()


def test_only_so_many_are_kept(cluster):
    for client in [used(cluster) for _ in range(pool.STREAMS_MAX + 3)]:
        client.close()
    wait_for_connections(cluster, pool.STREAMS_MAX)
