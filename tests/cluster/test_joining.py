"""The usual slips of forming and joining evict no member, and leave one cluster in service."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest
import requests

from tests.harness import Cluster, free_ports
from tests.harness.worker import WorkerError
from tests.waiting import wait_until

if TYPE_CHECKING:
    from pathlib import Path


def await_reason(cluster: Cluster, name: str, words: str) -> str:
    """Wait until a node says why it is not ready in these words, and return the whole reason."""

    def reason() -> str:
        found = cluster.status(name).get("not_ready_reason", "")
        return found if words in found else ""

    return wait_until(reason, f"{name} to say {words!r}")


def run_alone(cluster: Cluster, name: str) -> None:
    """Let a machine be a cluster of its own with one row, and then give it the common `NODES`."""
    cluster.nodes_setting[name] = {name: cluster.urls[name]}
    cluster.start(name)
    cluster.await_ready(name)
    worker = cluster.worker(name)
    worker.call("migrate")
    cluster.await_level(name)
    worker.call("create_item", "alone")
    cluster.dismiss_workers(worker)
    assert cluster.stop(name) == 0
    cluster.nodes_setting[name] = cluster.urls


def test_two_clusters_meet(bare_cluster: Cluster) -> None:
    cluster = bare_cluster
    run_alone(cluster, "n1")
    cluster.start("n2", "n3")
    for name in ("n2", "n3"):
        cluster.await_ready(name)
    cluster.start("n1")

    # The empty cluster yields, although it is the larger one.
    for name in ("n2", "n3"):
        assert "nothing is lost with it" in await_reason(cluster, name, "since only it has tables")
        assert not cluster.status(name)["may_serve_reads"]
    with pytest.raises(WorkerError, match="two clusters"):
        cluster.worker("n2").call("migrate")
    cluster.await_ready("n1")
    wait_until(lambda: cluster.status("n1").get("other_cluster"), "n1 to warn")
    assert "n1: there are two clusters" in cluster.raftctl("n1", "status")

    cluster.dismiss_workers()
    cluster.kill("n2", "n3")
    for name in ("n2", "n3"):
        cluster.lose_disk(name)
    cluster.start("n2", "n3")
    for name in ("n2", "n3"):
        cluster.await_ready(name)
    assert cluster.worker("n3").call("items").keys() == {"alone"}
    cluster.assert_equal()
    cluster.assert_quiet_logs()


def test_strays_disturb_no_member(cluster: Cluster, tmp_path: Path) -> None:
    def members() -> list[str]:
        return sorted(row["member"] for row in cluster.await_status("n1")["members"])

    with Cluster(tmp_path / "strays", 4, COMMIT_TIMEOUT_S=30) as strays:
        # This n2 has a copy of the member's settings, so it claims an address at which it is not.
        strays.listen["n2"] = f"127.0.0.1:{free_ports(1)[0]}"
        strays.urls.update(cluster.urls)
        run_alone(strays, "n4")
        strays.start("n2", options=["--join"])
        wait_until(lambda: "n2 is a member already and" in strays.log_of("n2"), "a refusal")
        assert cluster.stop("n2") == 0

        strays.start("n4", options=["--join"])
        with pytest.raises(WorkerError, match="two clusters"):
            strays.worker("n4").call("create_item", "beside")
        reason = await_reason(strays, "n4", "since it has more machines")
        assert "exists nowhere else" in reason
        strays.raftctl("n4", "backup", str(tmp_path / "saved.sqlite3"))

        wait_until(lambda: "may be merely restarting" in strays.log_of("n2"), "the next refusal")
        ready = requests.get(f"http://{strays.listen['n2']}/raft/v1/health/ready", timeout=30)
        assert ready.status_code == 503
        assert "NODE_ID" in ready.json()["detail"]
        cluster.start("n2")
        cluster.await_ready("n2")
        cluster.worker("n2").call("create_item", "undisturbed")
        assert members() == ["n1", "n2", "n3"]
