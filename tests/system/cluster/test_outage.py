"""Without a majority, only local reads are served, and everything else fails immediately."""

from __future__ import annotations

import pytest
import requests

from tests.support.harness import Cluster, WorkerError
from tests.support.waiting import wait_until


def health(cluster, name, check):
    return requests.get(f"{cluster.urls[name]}/raft/v1/health/{check}", timeout=60).status_code


def log_in(cluster, name, password):
    url = f"{cluster.urls[name]}/raft/v1/metrics"
    return requests.get(url, auth=("boss", password), timeout=60).status_code


def test_the_last_machine_serves_only_local_reads(tmp_path):
    settings = "tests.system.cluster.settings.cached"
    with Cluster(tmp_path, django_settings=settings, COMMIT_TIMEOUT_S=1) as cluster:
        cluster.start("n1")
        cluster.await_status("n1")
        assert health(cluster, "n1", "reads") == 503, "it has no data yet"
        cluster.start("n2", "n3")
        cluster.leader()
        # Only the raftnodes have the short timeout. If an application process waited, the test
        # would hang.
        cluster.settings["COMMIT_TIMEOUT_S"] = 3600
        for command in (["migrate", "--run-syncdb", "--skip-checks"], ["createcachetable"]):
            assert cluster.manage("n1", *command).returncode == 0
        worker = cluster.worker("n1")
        worker.call("create_item", "one")
        worker.call("create_staff_user", "boss", "right")
        assert worker.call("get", "/cached")[:2] == worker.call("get", "/cached-outside")[:2]
        assert worker.call("expire_cache") > 2, "so that the cache also wants to cull"

        cluster.kill("n2", "n3")
        wait_until(lambda: cluster.status("n1").get("read_only"), "n1 to know of the outage")
        assert (health(cluster, "n1", "ready"), health(cluster, "n1", "reads")) == (503, 200)
        for url in ("/cached", "/cached-outside", "/cached?new"):
            assert worker.call("locally", "get", url) == [200, "1", None]
        assert worker.call("locally", "read_in_a_transaction") == 1
        assert (log_in(cluster, "n1", "right"), log_in(cluster, "n1", "wrong")) == (200, 401)
        for url in ("/cached", "/cached-outside", "/write?name=no", "/write-outside?name=no"):
            status, _, retry_after = worker.call("get", url)
            assert (status, retry_after) == (503, None if "write" in url else "5")
        for script in ("delete_from_cache", "read_in_a_transaction", "read_fresh"):
            with pytest.raises(
                WorkerError, match=r"ClusterUnavailable.*a majority of the nodes is unreachable"
            ):
                worker.call(script)

        cluster.start("n2")
        cluster.await_ready("n1")
        assert worker.call("get", "/write?name=yes")[0] == 200
        assert worker.call("get", "/cached")[:2] == [200, "2"]
        cluster.assert_equal("n1", "n2")
