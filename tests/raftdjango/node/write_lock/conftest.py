"""Fixtures for three simulated nodes, led by `n1`, and their application processes."""

from __future__ import annotations

import pytest

from tests.raftdjango.node.write_lock.faults import elect
from tests.raftdjango.node.write_lock.workers import Workers
from tests.support.node.nodes import make_table
from tests.support.simulated_nodes.cluster import Cluster


@pytest.fixture
def cluster():
    with Cluster(3) as cluster:
        cluster.version = make_table(cluster.start().await_newest_format().client("n1"))
        cluster.proposed = set()
        if cluster.leader() != "n1":
            elect(cluster, "n1")
        cluster.settle()
        yield cluster


@pytest.fixture
def workers(cluster):
    """The application processes by machine name. An error in any of them fails the test."""
    workers = {name: Workers(cluster, name) for name in cluster.names}
    yield workers
    for machine in workers.values():
        machine.raise_errors()


@pytest.fixture
def n1(workers):
    return workers["n1"]


@pytest.fixture
def n2(workers):
    return workers["n2"]


@pytest.fixture
def n3(workers):
    return workers["n3"]
