"""A cluster rises to the newest level only when all its members have said that they know it."""

from __future__ import annotations

from tests.harness import Cluster


def test_what_needs_a_higher_level_waits_for_the_last_member(bare_cluster: Cluster) -> None:
    cluster = bare_cluster
    cluster.start("n1", "n2")
    cluster.leader("n1", "n2")
    worker = cluster.worker("n1")
    worker.call("migrate")
    assert "Upgrade or start" in worker.call("make_trigger")
    assert cluster.await_status("n1")["level"] == 1

    cluster.start("n3")
    for name in cluster.names:
        cluster.await_level(name)
    assert worker.call("make_trigger") == ""
    cluster.assert_equal()
    cluster.assert_quiet_logs()
