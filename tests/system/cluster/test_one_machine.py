"""A site starts on one machine, loses it, changes its address and grows, as a deploy would do it."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from tests.support.harness import STEADY, Cluster, dump, encryption, free_ports
from tests.support.waiting import wait_until
from tests.system.archive.progress import archived
from tests.system.cluster.writers import Writers

pytestmark = pytest.mark.slow


def start_alone(cluster: Cluster, url: str) -> None:
    cluster.own_settings["n1"]["NODES"] = {"n1": url}
    cluster.start("n1")
    cluster.await_level("n1")
    cluster.settle()


def has_voters(cluster: Cluster, count: int) -> bool:
    statuses = [cluster.await_status("n1", alias) for alias in cluster.databases]
    return all(sum(row["voter"] for row in status["members"]) == count for status in statuses)


@pytest.mark.parametrize("batches", [[["n2"], ["n3"]], [["n2", "n3"]]], ids=["in turn", "at once"])
def test_site_is_restored_moved_and_extended(tmp_path: Path, batches: list[list[str]]) -> None:
    archive = tmp_path / "archive"
    archive.mkdir()
    cluster = Cluster(
        tmp_path,
        django_settings="tests.system.cluster.settings.two_databases",
        ARCHIVE=str(archive),
        COMMIT_TIMEOUT_S=120,
        **STEADY,
    )
    cluster.files.append("ledger.sqlite3")
    lost_url, temporary_url = (f"https://127.0.0.1:{port}" for port in free_ports(2))
    with cluster, encryption.encrypted(cluster):
        start_alone(cluster, lost_url)
        cluster.worker("n1").call("migrate")
        assert cluster.manage("n1", "migrate", "--run-syncdb", "--database=ledger").returncode == 0
        cluster.worker("n1").call("create_item", "before the loss")
        assert "does not yet survive" in cluster.raftctl("n1", "status", "--check")
        archived(cluster, "n1", archive)
        archived(cluster, "n1", archive, alias="ledger")

        cluster.dismiss_workers()
        cluster.kill("n1")
        shutil.rmtree(tmp_path / "n1")
        (tmp_path / "n1").mkdir()
        start_alone(cluster, temporary_url)
        cluster.raftctl("n1", "restore", "--all", "--as-of", "latest", "--yes")

        assert cluster.stop("n1") == 0
        start_alone(cluster, cluster.urls["n1"])

        writers = Writers(cluster, tmp_path, ["n1"])
        for names in batches:
            for name in names:
                cluster.own_settings[name]["NODES"] = dict(reversed(cluster.urls.items()))
            cluster.start(*names)
            wait_until(lambda: has_voters(cluster, len(cluster.running)), "the new voters")
            writers.progress()
        acknowledged, failed = writers.finish()
        assert failed == []
        cluster.settle()
        cluster.assert_equal()
        assert "auth_user" in dump(tmp_path / "n3" / "ledger.sqlite3")
        assert "can survive the loss" in cluster.raftctl("n1", "status", "--check")

        cluster.kill("n1")
        worker = cluster.worker("n2")
        worker.call("create_item", "without n1")
        assert set(worker.call("items")) == {"before the loss", *acknowledged, "without n1"}
        archived(cluster, "n2", archive)
        cluster.assert_quiet_logs()
