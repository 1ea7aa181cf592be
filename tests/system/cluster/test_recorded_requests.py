"""Nodes refuse requests that were recorded between them and are sent again, also after a restart."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, closing
from typing import Any

import pytest

from tests.support.harness import STEADY, Cluster, dump
from tests.system.cluster.recording_proxy import Recorder, send_again

REFUSED = {401, 409}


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


def everything(cluster: Cluster, name: str) -> Any:
    """What a node knows: its database and its place in the protocol."""
    status = cluster.await_status(name)
    facts = ("role", "term", "leader", "commit_index", "applied_index", "last_index")
    return dump(cluster.database(name)), {fact: status[fact] for fact in facts}


def test_recorded_connections_change_nothing(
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
    before = {name: everything(cluster, name) for name in cluster.names}

    for name in cluster.names:
        for request in heard[name]:
            assert send_again(request, recorders[name].target) in REFUSED, request[:300]
    for request in heard[follower][-20:]:  # and where it was not meant for
        assert send_again(request, recorders[leader].target) in REFUSED, request[:300]
    assert {name: everything(cluster, name) for name in cluster.names} == before

    cluster.kill(follower)
    cluster.start(follower)
    cluster.settle()
    for request in heard[follower]:
        assert send_again(request, recorders[follower].target) in REFUSED, request[:300]
    assert {name: everything(cluster, name) for name in cluster.names} == before
    cluster.worker(follower).call("create_item", "after")
    cluster.assert_equal()
    cluster.assert_quiet_logs()
