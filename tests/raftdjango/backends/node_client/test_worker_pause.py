"""A starting worker waits for its raftnode, unless the whole cluster is down."""

from unittest import mock

import pytest

from raftdjango.backends.node_client import worker_pause


@pytest.mark.parametrize(
    ("wait_s", "has_peer", "attempts"), [(0, True, 3), (900, False, 3), (0, False, 1)]
)
def test_how_long_a_worker_waits_for_the_records(monkeypatch, wait_s, has_peer, attempts):
    catch_up = mock.Mock(side_effect=[False, False, True])
    monkeypatch.setattr(worker_pause, "catch_up", catch_up)
    monkeypatch.setattr(worker_pause, "POLL_INTERVAL_S", 0)
    monkeypatch.setattr(worker_pause, "CLUSTER_WAIT_S", wait_s)
    monkeypatch.setattr(worker_pause.PeerProbes, "any_peer_passes", lambda *arguments: has_peer)
    worker_pause._wait_for_records()
    assert catch_up.call_count == attempts
