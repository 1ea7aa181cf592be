"""A site whose `-wal` files were left invalid by release 0.8 keeps its writes after an upgrade."""

from __future__ import annotations

import sqlite3
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from raftcore.storage import WriteAheadLog
from raftcore.types import Membership, SnapshotMeta
from raftdjango.formats.archive import open_archive
from tests.support.harness import (
    ROOT,
    STEADY,
    Cluster,
    WorkerError,
    applied_index,
    disk_faults,
    dump,
    releases,
)
from tests.support.harness.cluster import REPORT_POLL_S
from tests.support.harness.databases import recovered
from tests.support.waiting import wait_until

pytestmark = pytest.mark.needs("git")

HEAVY = "tests/system/power_cuts/heavy"
SALES = [f"sale {number:02}" for number in range(20)]


@pytest.fixture(scope="module")
def previous(tmp_path_factory: pytest.TempPathFactory) -> Path:
    root = releases.unpack("0.8", tmp_path_factory.mktemp("previous"))
    return releases.add_current_tests(root, HEAVY)


@contextmanager
def exposed_site(directory: Path, previous: Path, size: int):
    """Yield a cluster whose sales depend on invalid frames, and are partly compacted."""
    module = "tests.system.power_cuts.heavy.production_settings"
    settings = {"COMMIT_TIMEOUT_S": 120, **STEADY}
    with Cluster(directory, size, django_settings=module, **settings) as cluster:
        cluster.roots = dict.fromkeys(cluster.names, previous)
        cluster.start_and_migrate()
        # Like web servers, these processes keep the databases open while a raftnode restarts.
        worker, *others = [cluster.worker(name) for name in cluster.names]
        worker.call("populate", "default", 1)
        for number, process in enumerate([worker, *others]):
            process.call("create_item", f"earlier sale {number}")
        cluster.settle()
        wals = [disk_faults.beside(cluster.database(name), "-wal") for name in cluster.names]
        valid_sizes = [wal.stat().st_size for wal in wals]
        with pytest.raises(WorkerError, match="FOREIGN KEY constraint failed"):
            worker.call("import_with_bad_last_row", "default", 45_000)
        import_index = applied_index(cluster.database("n1"))
        for sale in SALES:
            worker.call("create_item", sale)
        cluster.settle()
        if sqlite3.sqlite_version_info >= (3, 50, 2):  # Do what an older version would have done.
            for wal, valid_size in zip(wals, valid_sizes, strict=True):
                disk_faults.write_at(wal, valid_size + 8, bytes(16))
        for name in cluster.names:
            wait_until(
                lambda name=name: cluster.await_status(name)["log_first_index"] > import_index,
                "the compaction that the import causes",
                pause_s_min=REPORT_POLL_S,
            )
            with recovered(cluster.database(name)) as database:
                assert database.execute("SELECT count(*) FROM project_item").fetchall() == [(size,)]
        yield cluster


def crash_and_upgrade(cluster: Cluster) -> None:
    cluster.dismiss_workers()
    cluster.kill()
    cluster.roots = dict.fromkeys(cluster.names, ROOT)


def has_invalid_wal(cluster: Cluster, name: str) -> bool:
    # The frames of the import make the file much larger than any later commit does.
    return disk_faults.beside(cluster.database(name), "-wal").stat().st_size > 1 << 20


def sales(cluster: Cluster, name: str) -> list[str]:
    names = [row[1] for row in dump(cluster.database(name))["project_item"]]
    return sorted(item for item in names if item.startswith("sale"))


def assert_keeps_selling(cluster: Cluster) -> None:
    for name in cluster.names:
        cluster.await_ready(name)
        assert sales(cluster, name) == SALES
    cluster.worker("n1").call("create_item", "later sale")
    cluster.assert_equal()


@pytest.mark.parametrize("size", [1, pytest.param(3, marks=pytest.mark.slow)])
def test_a_crash_after_the_upgrade_loses_nothing(tmp_path, previous, size):
    with exposed_site(tmp_path, previous, size) as cluster:
        for name in cluster.names:  # Only an offline upgrade works from release 0.8.
            cluster.stop(name)
        cluster.roots = dict.fromkeys(cluster.names, ROOT)
        cluster.start()
        for name in cluster.names:
            # Emptying the file is the raftnode's first job, but any reader can delay it.
            wait_until(lambda name=name: not has_invalid_wal(cluster, name), "an empty -wal file")
        crash_and_upgrade(cluster)
        cluster.start()
        assert_keeps_selling(cluster)
        assert not any("snapshot" in cluster.log_of(name) for name in cluster.names)


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 3])
def test_a_crash_just_before_the_upgrade_loses_nothing(tmp_path, previous, size):
    with exposed_site(tmp_path, previous, size) as cluster:
        # Recovery would lay older pages over those that this checkpoint copies.
        with closing(sqlite3.connect(cluster.database("n1"))) as connection:
            connection.execute("PRAGMA wal_checkpoint(PASSIVE)")
        crash_and_upgrade(cluster)
        cluster.start()
        assert_keeps_selling(cluster)
        assert all("Repaired the checksums" in cluster.log_of(name) for name in cluster.names)


@pytest.mark.parametrize("size", [1, pytest.param(3, marks=pytest.mark.slow)])
def test_the_advice_after_discarded_commits_recovers_every_sale(tmp_path, previous, size):
    with exposed_site(tmp_path, previous, size) as cluster:
        crash_and_upgrade(cluster)
        for name in cluster.names:  # Release 0.8 has tried to start, and has thus run recovery.
            disk_faults.checkpoint(cluster.database(name))
        cluster.start()
        for name in cluster.names:
            wait_until(
                lambda name=name: "raftctl recover --dry-run" in cluster.log_of(name), "the advice"
            )
        if size > 1:
            assert "raftctl recover --dry-run" in cluster.manage("n1", "raftctl", "status").stdout
        for name in cluster.names:
            cluster.stop(name)
            assert sales(cluster, name) == []

        done = cluster.manage("n1", "raftctl", "recover", "--dry-run")
        preview = done.stdout + done.stderr
        assert "No copy of entry " in preview
        assert "20 of the 20 later writes can be applied" in preview
        assert "raftctl recover --skip-missing" in preview
        cluster.raftctl("n1", "recover", "--skip-missing", "--yes")
        cluster.start("n1")
        for name in cluster.names[1:]:
            cluster.raftctl(name, "set-aside", "--all", "--yes")
            cluster.start(name, options=["--join"])
        assert_keeps_selling(cluster)


def test_the_archive_fills_a_gap_that_contains_a_restore(tmp_path):
    archive = tmp_path / "archive"
    archive.mkdir()
    with Cluster(tmp_path, 1, ARCHIVE=str(archive)) as cluster:
        cluster.start_and_migrate()
        cluster.stop("n1")
        outdated = cluster.database("n1").read_bytes()
        cluster.start()
        worker = cluster.worker("n1")
        worker.call("create_item", SALES[0])
        cluster.raftctl("n1", "backup", str(tmp_path / "backup"))
        cluster.raftctl("n1", "restore", str(tmp_path / "backup"), "--yes")
        for sale in SALES[1:-1]:
            worker.call("create_item", sale)
        index = applied_index(cluster.database("n1"))
        timelines = open_archive("default", archive).timelines
        wait_until(lambda: any(item.bases_for(index) for item in timelines()), "the archive")
        cluster.dismiss_workers()
        cluster.stop("n1")
        _discard_applied_entries(cluster.data_dir("n1") / "default" / "log")
        del cluster.settings["ARCHIVE"]  # The last sale is only in the log.
        cluster.start()
        cluster.worker("n1").call("create_item", SALES[-1])
        crash_and_upgrade(cluster)
        cluster.lose_database("n1")
        cluster.database("n1").write_bytes(outdated)

        assert "--skip-missing" in cluster.raftctl("n1", "recover", "--dry-run")
        cluster.settings["ARCHIVE"] = str(archive)
        assert "No write will be missing" in cluster.raftctl("n1", "recover", "--yes")
        cluster.start()
        assert_keeps_selling(cluster)


def _discard_applied_entries(directory: Path) -> None:
    """Compact a stopped node's whole log, and leave none of its entries in the files."""
    with closing(WriteAheadLog.open(directory)) as log:
        [last] = log.entries(log.last_index, log.last_index, 0)
        log.reset(SnapshotMeta(last.index, last.term, last.time_ms, Membership(frozenset({"n1"}))))
