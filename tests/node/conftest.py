from __future__ import annotations

import pytest

from raftdjango.node.raft import compaction
from tests.node.nodes import make_table
from tests.node.one_node import OneNode
from tests.simulated_nodes.cluster import Cluster
from tests.simulated_nodes.stand_ins import SEGMENT_BYTES


@pytest.fixture
def cluster():
    """Three simulated nodes that have settled, with the table `note`."""
    with Cluster(3) as cluster:
        cluster.version = make_table(cluster.form().client("n1"))
        cluster.settle()
        yield cluster


@pytest.fixture
def small_logs(monkeypatch):
    """Limits of the log that a few notes reach."""
    monkeypatch.setattr(compaction, "LOG_COMPACT_BYTES", SEGMENT_BYTES)
    monkeypatch.setattr(compaction, "LOG_HELD_UP_BYTES", 2 * SEGMENT_BYTES)
    monkeypatch.setattr(compaction, "LOG_KEPT_BYTES", 8 * SEGMENT_BYTES)


@pytest.fixture
def node():
    """One real raftnode, for what the simulator has only stand-ins for."""
    with OneNode() as node:
        yield node
