"""A cluster raises its format version only after all members have reported that they support it."""

from __future__ import annotations

import json

from raftdjango.formats.data_dir.identity import open_identity
from tests.support.harness import Cluster


def test_feature_of_a_newer_format_version_waits_for_the_last_member(bare_cluster: Cluster) -> None:
    cluster = bare_cluster
    # Simulate an earlier run of n3, during which its peers recorded its incarnation.
    n3 = open_identity(cluster.data_dir("n3") / "default", group="default", node_id="n3")
    for name in ("n1", "n2"):
        (directory := cluster.data_dir(name) / "default").mkdir(parents=True)
        seen = {"seen": {"n3": n3.incarnation.hex()}, "told": ""}
        (directory / "peers.json").write_text(json.dumps(seen))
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
