"""Commands, exceptions and health checks report common mistakes in forming or joining a cluster."""

from __future__ import annotations

import pytest
import requests

from tests.support.harness import Cluster, WorkerError
from tests.support.waiting import wait_until


def test_split_brain_and_duplicate_node_id_are_reported(bare_cluster: Cluster, tmp_path) -> None:
    cluster = bare_cluster
    cluster.nodes_setting = {name: {name: url} for name, url in cluster.urls.items()}
    cluster.start("n1", "n2")
    for name in ("n1", "n2"):
        cluster.await_level(name)
        cluster.worker(name).call("migrate")
    assert cluster.stop("n2") == 0

    both = {name: cluster.urls[name] for name in ("n1", "n2")}
    cluster.nodes_setting["n2"] = both
    cluster.start("n2", options=["--join"])
    wait_until(lambda: "exists nowhere else" in str(cluster.status("n2")), "n2 to yield")
    with pytest.raises(WorkerError, match="two clusters"):
        cluster.worker("n2").call("create_item", "beside")
    wait_until(lambda: cluster.status("n1").get("other_cluster"), "n1 to warn")
    assert "n1: There are two clusters" in cluster.raftctl("n1", "status")
    cluster.raftctl("n2", "backup", str(tmp_path / "saved.sqlite3"))

    cluster.dismiss_workers()
    cluster.kill("n2")
    cluster.lose_disk("n2")
    cluster.start("n2")
    cluster.await_ready("n2")

    # This machine uses a copy of n2's settings, so it claims n2's name and address.
    cluster.nodes_setting["n3"] = both
    cluster.own_settings["n3"] = {"NODE_ID": "n2"}
    cluster.listen["n3"] = cluster.urls["n3"].removeprefix("http://")
    cluster.start("n3", options=["--join"])
    wait_until(lambda: "n2 is already a member" in cluster.log_of("n3"), "n3 to be rejected")

    def not_ready_reason() -> str:
        response = requests.get(f"{cluster.urls['n3']}/raft/v1/health/ready", timeout=60)
        assert response.status_code == 503
        return response.json()["detail"]

    wait_until(lambda: "NODE_ID" in not_ready_reason(), "the health check to give the advice")
    cluster.worker("n2").call("create_item", "undisturbed")
    cluster.assert_equal("n1", "n2")
    cluster.assert_quiet_logs()
