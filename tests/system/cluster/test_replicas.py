"""Application processes, commands and health checks work on real replicas.

`r1` follows the only member, and `r2` follows `r1`. What happens while machines die and files are
lost is tested on virtual time, in `tests/raftdjango/node/replica`.
"""

from __future__ import annotations

import json
import shutil
import signal
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
import requests

from tests.support.harness import Cluster
from tests.support.harness.cluster import STEADY
from tests.support.harness.worker import WorkerError
from tests.support.waiting import TIMEOUT_S, wait_until

MIB = 1024 * 1024


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("replicas")
    settings = "tests.system.cluster.settings.replicas"
    with Cluster(directory, 1, django_settings=settings, COMMIT_TIMEOUT_S=90, **STEADY) as cluster:
        cluster.start_and_migrate()
        cluster.files.append("ledger.sqlite3")
        for name, source in {"r1": "n1", "r2": "r1"}.items():
            cluster.add_replica(name, follow=source)
            cluster.await_ready(name)
        yield cluster
        cluster.assert_quiet_logs()


@pytest.fixture
def shared(running: Cluster) -> Iterator[Cluster]:
    running.settle()
    yield running
    running.dismiss_workers()
    running.settle()
    running.assert_equal(*running.running)


def snapshot_downloads(cluster: Cluster) -> list[int]:
    return [cluster.log_of(name).count("Downloading a snapshot from") for name in cluster.replicas]


def health(cluster: Cluster, name: str, check: str) -> int:
    url = f"{cluster.replicas[name]}/raft/v1/health/{check}"
    return requests.get(url, timeout=TIMEOUT_S).status_code


def command_error(cluster: Cluster, name: str, *command: str) -> str:
    done = cluster.manage(name, *command)
    assert (done.returncode, "Traceback" in done.stderr) == (1, False), done.stdout + done.stderr
    return done.stderr


def test_every_kind_of_write_is_visible_on_the_replica_when_it_returns(
    shared: Cluster, tmp_path: Path
) -> None:
    worker = shared.worker("r2")
    member = shared.worker("n1")
    before = snapshot_downloads(shared)
    worker.call("tour", "far")
    member.call("tour", "near")
    assert repr(worker.call("toured", "far")) == repr(member.call("toured", "near")).replace(
        "near", "far"
    )
    assert worker.call("hooks") == ["committed"]
    assert "made" in worker.call("make_table", "made")

    worker.call("large_block", "one entry", 3, MIB)
    worker.call("bulk", "many", 3000, 70)
    assert len(worker.call("items", "many")) == 3000

    migrated = shared.manage("r2", "migrate", "--run-syncdb", "--database", "ledger")
    assert migrated.returncode == 0, migrated.stderr
    assert worker.call("in_ledger", "first") == ["first"]
    assert member.call("in_ledger", "second") == ["first", "second"]

    watching = tmp_path / "watching"
    worker.begin("next_change", str(watching))
    wait_until(watching.exists, "the watcher")
    member.call("create_tag", "watched")
    assert worker.result() == ["insert", "watched"]
    shared.settle()
    assert snapshot_downloads(shared) == before


def test_replica_pushes_the_tables_that_it_has_changed(shared: Cluster) -> None:
    assert shared.worker("r2").call("pushed_tables") == ["project_tag"]


def test_locks_exclude_processes_on_replicas_and_members(shared: Cluster) -> None:
    workers = [shared.worker(name) for name in ("r1", "r2", "n1")]
    workers[0].call("create_item", "locked")
    for script in (("count_under_named_lock", "locked", 3), ("increment", "locked")):
        for worker in workers:
            worker.begin(*script)
        for worker in workers:
            worker.result()
    assert workers[0].call("fresh_items", "locked", "linearizable") == {"locked": 12}


def test_each_consistency_level_waits_for_a_lagging_replica(shared: Cluster) -> None:
    member = shared.worker("n1")
    readers = {level: shared.worker("r2") for level in ("linearizable", "bounded", "at_least")}
    for reader in readers.values():
        assert not reader.call("items", "late")
    with closing(sqlite3.connect(shared.database("r2"), timeout=TIMEOUT_S)) as shell:
        shell.execute("BEGIN IMMEDIATE")
        index = member.call("write_with_index", "late")
        for level, reader in readers.items():
            reader.begin("fresh_items", "late", level, index)
        wait_until(lambda: shared.status("r2").get("write_lock_holder"), "r2 to be held up")
        assert not any(reader.has_answered for reader in readers.values())
    assert [reader.result() for reader in readers.values()] == [{"late": 0}] * 3


def test_replica_can_back_up_but_cannot_restore_or_recover(shared: Cluster, tmp_path: Path) -> None:
    worker = shared.worker("r2")
    backup = str(tmp_path / "backup.sqlite3")
    worker.call("create_item", "restored: kept")
    shared.raftctl("r2", "backup", backup)
    worker.call("create_item", "restored: undone")
    assert "r2 is a replica" in command_error(shared, "r2", "raftctl", "restore", "--yes", backup)
    assert "r2 is a replica" in command_error(shared, "r2", "raftctl", "recover", "--yes")
    shared.raftctl("n1", "restore", "--yes", backup)
    assert worker.call("fresh_items", "restored", "linearizable") == {"restored: kept": 0}


def test_raftnode_cannot_switch_between_member_and_replica(shared: Cluster) -> None:
    assert "A replica cannot use the name 'n1'" in command_error(
        shared, "n1", "raftnode", "--follow", shared.urls["n1"]
    )
    assert "is the DATA_DIR of a replica" in command_error(shared, "r1", "raftnode")


def test_replica_serves_health_checks_and_rejects_other_requests(shared: Cluster) -> None:
    for check in ("live", "ready", "reads"):
        wait_until(lambda check=check: health(shared, "r2", check) == 200, f"health/{check}")
    url = f"{shared.replicas['r2']}/raft/v1/default"
    assert requests.get(f"{url}/status", timeout=TIMEOUT_S).status_code == 401
    assert requests.post(f"{url}/entries", timeout=TIMEOUT_S).json()["code"] == "unsigned"
    assert requests.post(f"{url}/members", timeout=TIMEOUT_S).json()["code"] == "replica"


@pytest.mark.parametrize(("name", "role"), [("n1", "leader"), ("r2", "replica")])
def test_raftctl_shows_the_cluster_and_its_tree(shared: Cluster, name: str, role: str) -> None:
    def shown() -> dict | None:
        # Which replica follows the other depends on the restarts in earlier tests.
        status = json.loads(shared.raftctl(name, "status", "--json"))
        tree = status.get("replicas", {}).get("tree", [])
        rows = sorted((row["id"], row["problem"]) for row in tree)
        is_healthy = status["health"]["state"] == "healthy"
        return status if is_healthy and rows == [("n1", ""), ("r1", ""), ("r2", "")] else None

    status = wait_until(shown, f"{name} to show the tree")
    assert (status["node"], status["role"], status["replicas"]["count"]) == (name, role, 2)
    assert [row["id"] for row in status["members"]] == shared.names


def test_process_can_start_before_the_replicas_first_snapshot(shared: Cluster) -> None:
    """The new replica uses the same name as the leader.

    This can happen because a replica's `NODES` may omit a member that joined later.
    """
    shared.worker("n1").call("create_item", "for a new replica")
    shared.add_replica("r3", follow="r1", start=False)
    shared.own_settings["r3"] = {"NODE_ID": "n1", "NODES": {"n0": shared.urls["n1"]}}
    # If the lock file exists, an application process waits even for a slow raftnode to start.
    shared.data_dir("r3").mkdir(mode=0o700)
    (shared.data_dir("r3") / "lock").touch()
    early = shared.worker("r3").begin("fresh_items", "for a new", "linearizable")
    wait_until(shared.database("r3").exists, "the worker to open the empty file")
    shared.signal(signal.SIGSTOP, "n1", "r1")
    try:
        shared.start("r3")
        assert not shared.await_status("r3")["may_serve_reads"]
        with pytest.raises(WorkerError, match="this replica has not yet downloaded a snapshot"):
            shared.worker("r3").call("items")
    finally:
        shared.signal(signal.SIGCONT, "n1", "r1")
    assert early.result() == {"for a new replica": 0}
    assert not early.call("does_lead")
    assert shared.stop("r3") == 0


def test_replica_serves_reads_in_an_outage_and_detects_a_cluster_rollback(
    shared: Cluster, tmp_path: Path
) -> None:
    """The member's whole disk is restored from an earlier image."""
    machine = shared.directory / "n1"
    image = tmp_path / "image"
    worker = shared.worker("r1")
    # The first watcher creates a subscription, which requires a write.
    worker.call("begin_watching")
    assert shared.stop("n1") == 0
    shutil.copytree(machine, image)
    shared.start("n1")
    shared.settle()
    worker.call("create_item", "undone")
    assert worker.call("watched") == ["insert"]

    shared.kill("n1")
    wait_until(lambda: health(shared, "r1", "ready") == 503, "r1 to notice the outage")
    wait_until(lambda: health(shared, "r1", "reads") == 200, "r1 to offer reads")
    assert worker.call("items", "undone") == {"undone": 0}

    shutil.rmtree(machine)
    shutil.copytree(image, machine)
    shared.start("n1")
    wait_until(lambda: "has reverted" in shared.log_of("r1"), "r1 to notice")
    shared.settle()
    assert not worker.call("items", "undone")
    with pytest.raises(WorkerError, match=r"ChangesLost.*was replaced"):
        worker.call("watched")
