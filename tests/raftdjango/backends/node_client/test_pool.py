"""The pool keeps a connection for the next client only if no state carries over with it."""

from __future__ import annotations

import pytest

from raftdjango.backends.node_client import pool, proposal_ids
from raftdjango.exceptions import ClusterUnavailable
from raftdjango.formats.entries import FORMAT_VERSION, ApplyResultKind
from tests.support.node.nodes import NODE_TIMEOUT_S, command, insert, lock, make_table
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extended


@pytest.fixture(autouse=True)
def empty_pool():
    yield
    pool.close_all()


def used(node):
    """Return a client that has made a request."""
    client = node.client(pooled=True)
    client.refresh(timeout_s=NODE_TIMEOUT_S)
    return client


def left(node):
    """Return the connection that a closed client has left in the pool."""
    client = used(node)
    stream = client._stream
    client.close()
    return stream


def wait_for_connections(node, count):
    """Wait until the node has `count` connections, not counting the status request."""
    wait_until(lambda: node.status()["queues"]["connections"] == count + 1, f"{count} connections")


def test_next_client_reuses_connection_format_version_and_cluster_time(node):
    first = node.client(pooled=True)
    version = make_table(first)
    stream = first._stream
    time_ms = first.cluster_time_ms()
    first.close()
    second = node.client(pooled=True)
    assert second.format_version() == FORMAT_VERSION
    assert second.cluster_time_ms() >= time_ms
    outcome = second.propose(
        *command(insert(version, 1, "a"), client=second), timeout_s=NODE_TIMEOUT_S
    )
    assert (outcome.apply_result.kind, second._stream) == (ApplyResultKind.APPLIED, stream)
    first.refresh(timeout_s=NODE_TIMEOUT_S)
    assert first._stream is not stream, "two clients never share one"
    first.close()
    second.close()


@pytest.mark.parametrize("keys", [(1,), ()], ids=["rows", "write lock"])
def test_closing_a_pooled_client_releases_its_locks(node, keys):
    client = node.client(pooled=True)
    token = proposal_ids.next()
    assert lock(client, token, *keys).granted
    client.close()
    wait_until(lambda: node.status()["turns"]["waiting"] == 0, "the end of the locks")
    assert node.status()["turns"]["timed_out"] == 0


def test_pooled_connection_to_a_dead_node_raises_cluster_unavailable(node):
    left(node)
    node.kill()
    with pytest.raises(ClusterUnavailable):
        node.client(pooled=True).propose(b"id", b"command", timeout_s=0.1)


def test_pooled_client_of_another_database_file_is_rejected(node):
    left(node)
    with pytest.raises(ClusterUnavailable, match="uses the database file"):
        node.client(pooled=True, database=node.directory / "other.db").refresh(
            timeout_s=NODE_TIMEOUT_S
        )


@pytest.mark.parametrize("reason", ["forked", "old"])
def test_inherited_or_long_idle_connection_is_closed(node, monkeypatch, reason):
    stream = left(node)
    if reason == "forked":
        stream._pid = -1  # Simulate a forked child.
    else:
        monkeypatch.setattr(pool, "IDLE_S_MAX", 0)
    client = used(node)
    assert client._stream is not stream
    wait_for_connections(node, 1)
    client.close()


def test_pool_size_is_limited(node):
    for client in [used(node) for _ in range(pool.STREAMS_MAX + 3)]:
        client.close()
    wait_for_connections(node, pool.STREAMS_MAX)
