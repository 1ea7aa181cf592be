"""Nodes reject replayed peer requests, even after a restart."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, closing
from typing import Any

import pytest

from tests.support.harness import STEADY, Cluster, dump
from tests.system.cluster.recording_proxy import Recorder, send_again

REJECTED = {401, 409}


@pytest.fixture
def recorders(bare_cluster: Cluster) -> Iterator[dict[str, Recorder]]:
    """A recorder in front of each node."""
    found = {}
    with ExitStack() as stack:
        for name in bare_cluster.names:
            public, private = bare_cluster.move_behind_proxy(name)
            recorder = Recorder(public, ("127.0.0.1", private))
            found[name] = stack.enter_context(closing(recorder))
        yield found


def node_state(cluster: Cluster, name: str) -> Any:
    """Return a node's database contents and Raft state."""
    status = cluster.await_status(name)
    fields = ("role", "term", "leader", "commit_index", "applied_index", "last_index")
    return dump(cluster.database(name)), {field: status[field] for field in fields}


def test_replayed_requests_are_rejected_and_change_nothing(
    bare_cluster: Cluster, recorders: dict[str, Recorder]
) -> None:
    cluster = bare_cluster
    cluster.settings |= STEADY
    cluster.start_and_migrate()
    leader = cluster.leader()
    follower = next(name for name in cluster.names if name != leader)
    for name in cluster.names:
        cluster.worker(name).call("tour", name)
    cluster.settle()
    heard = {name: [*map(bytes, recorder.answered)] for name, recorder in recorders.items()}
    assert any(b"-got" in request for requests in heard.values() for request in requests)
    before = {name: node_state(cluster, name) for name in cluster.names}

    for name in cluster.names:
        for request in heard[name]:
            assert send_again(request, recorders[name].target) in REJECTED, request[:300]
    for request in heard[follower][-20:]:  # Also send requests to the wrong node.
        assert send_again(request, recorders[leader].target) in REJECTED, request[:300]
    assert {name: node_state(cluster, name) for name in cluster.names} == before

    cluster.kill(follower)
    cluster.start(follower)
    cluster.settle()
    for request in heard[follower]:
        assert send_again(request, recorders[follower].target) in REJECTED, request[:300]
    assert {name: node_state(cluster, name) for name in cluster.names} == before
    cluster.worker(follower).call("create_item", "after")
    cluster.assert_equal()
    cluster.assert_quiet_logs()
