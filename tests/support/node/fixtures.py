"""Fixtures that provide in-process raftnodes. Each `conftest.py` imports the fixtures it needs."""

from __future__ import annotations

import random

import pytest

from raftdjango.node.raft import compaction
from tests.support.node.members import formed
from tests.support.node.one_node import OneNode
from tests.support.simulated_nodes.clockwork import Loop
from tests.support.simulated_nodes.stand_ins import SEGMENT_BYTES, installed


@pytest.fixture
def cluster():
    """Three simulated nodes that have settled, with the table `note`."""
    with formed(3) as cluster:
        yield cluster


@pytest.fixture
def loop():
    """The simulator's event loop, clock and threads, which run while the test sleeps or waits."""
    with installed(random.Random(0)), Loop(0) as loop:
        loop.now_s = 100.5  # Keeps a whole-second sleep from ending just as a timer is due.
        yield loop


@pytest.fixture
def small_logs(monkeypatch):
    """Lower the log's size limits so that a few notes reach them."""
    monkeypatch.setattr(compaction, "LOG_COMPACT_BYTES", SEGMENT_BYTES)
    monkeypatch.setattr(compaction, "LOG_LAG_WARNING_BYTES", 2 * SEGMENT_BYTES)
    monkeypatch.setattr(compaction, "LOG_RETAINED_BYTES_MAX", 8 * SEGMENT_BYTES)


@pytest.fixture
def node():
    """One real raftnode, for testing components that the simulator replaces with fakes."""
    with OneNode() as node:
        yield node
