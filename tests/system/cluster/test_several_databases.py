"""Requests on three nodes use two replicated databases and a plain one.

Each replicated database has its own log, so there is no atomicity across databases. Each database
is consistent by itself, and no part of a request is committed twice.
"""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import pytest

from tests.support.harness import STEADY, Cluster, Worker
from tests.support.waiting import wait_until


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three nodes that all tests in this module share."""
    with Cluster(
        tmp_path_factory.mktemp("several"),
        COMMIT_TIMEOUT_S=30,
        django_settings="tests.system.cluster.several.settings",
        **STEADY,
    ) as cluster:
        cluster.files.append("ledger.sqlite3")
        cluster.start()
        cluster.leader()
        cluster.worker("n1").call("migrate_aliases", "default", "ledger")
        for name in cluster.names:
            cluster.worker(name).call("migrate_aliases", "plain")
        cluster.settle()
        yield cluster
        cluster.assert_quiet_logs()


@pytest.fixture
def cluster(running: Cluster) -> Iterator[Cluster]:
    """The module's cluster. Its databases must be equal after the test."""
    yield running
    running.assert_equal()
    running.dismiss_workers()


@pytest.fixture
def worker(cluster: Cluster) -> Worker:
    """An application process on a follower."""
    return cluster.worker(cluster.followers()[0])


def test_each_table_is_created_in_the_database_that_its_router_selects(worker: Worker) -> None:
    assert worker.call("tables") == {
        "default": ["several_order"],
        "ledger": ["several_entry"],
        "plain": ["several_visit"],
    }


def test_request_writes_all_databases_and_every_machine_sees_it(
    cluster: Cluster, worker: Worker
) -> None:
    others = [cluster.worker(name) for name in cluster.names]
    for n in range(5):
        done = worker.call("request", "put", f"/add/all{n}")
        assert (done["status"], done["runs"]) == (200, 1)
        assert done["hooks"] == ["default", "ledger", "plain"]
        for other in others:  # Neither write may have reached these nodes yet.
            shown = other.call("request", "get", f"/show/all{n}", done["token"])
            assert shown["content"] == "[1, 1]"


def test_nested_transactions_of_two_databases_commit_independently(worker: Worker) -> None:
    done = worker.call("nested", "nested")
    assert done == ["ledger", "inner one ended", "outer one undone"]
    assert worker.call("found", "nested") == {"default": [], "ledger": [0], "plain": [0]}
    assert worker.call("found", "nested undone")["ledger"] == []


def conflicting_request(
    cluster: Cluster, directory: Path, model: str
) -> tuple[Worker, dict[str, object]]:
    """Make a request that conflicts with another node's write to the database of `model`."""
    follower, other = cluster.followers()
    mine, theirs = cluster.worker(follower), cluster.worker(other)
    name = f"beaten{model}"
    assert mine.call("request", "put", f"/add/{name}")["status"] == 200
    cluster.assert_equal()
    started = directory / "started"
    go_on = directory / "go_on"
    alias = "default" if model == "Order" else "ledger"
    mine.begin("request", "put", f"/held/{name}?started={started}&go_on={go_on}&lose={alias}")
    wait_until(started.exists, "a request that has written")
    theirs.call("change", model, name)
    cluster.assert_equal()
    go_on.touch()
    return mine, mine.result()


def test_conflict_in_the_first_database_retries_the_request(
    cluster: Cluster, tmp_path: Path
) -> None:
    worker, done = conflicting_request(cluster, tmp_path, "Order")
    assert (done["status"], done["runs"]) == (200, 2)
    assert done["hooks"] == ["default", "ledger", "plain"]
    assert worker.call("found", "beatenOrder") == {"default": [101], "ledger": [2], "plain": [2]}


def test_conflict_in_the_second_database_is_not_retried(cluster: Cluster, tmp_path: Path) -> None:
    """The first database has already committed, so the request fails and is not retried."""
    worker, done = conflicting_request(cluster, tmp_path, "Entry")
    assert (done["status"], done["runs"]) == (500, 1)
    assert "TransactionConflict" in done["error"]
    assert "already committed other writes" in done["notes"]
    assert done["hooks"] == ["default"]
    assert worker.call("found", "beatenEntry") == {"default": [2], "ledger": [100], "plain": [1]}


def test_concurrent_requests_on_one_machine_succeed(cluster: Cluster) -> None:
    """No deadlock occurs when a process commits to one database while it has the others locked."""
    follower = cluster.followers()[0]
    workers = [cluster.worker(follower) for _ in range(3)]
    for number, worker in enumerate(workers):
        worker.begin("requests", [f"/pair/busy-{number}-{n}" for n in range(10)])
    assert [worker.result() for worker in workers] == [[200] * 10] * 3


@pytest.mark.parametrize("other", ["n1", "n2"])
def test_opposite_lock_orders_do_not_deadlock(cluster: Cluster, tmp_path: Path, other: str) -> None:
    files = [str(tmp_path / "one"), str(tmp_path / "other")]
    aliases = ["default", "ledger"]
    along = cluster.worker("n1").begin("lock_both", f"along {other}", aliases, *files)
    against = cluster.worker(other)
    against.call("lock_both", f"against {other}", aliases[::-1], *files[::-1])
    along.result()
    cluster.assert_equal()
    for name in (f"along {other}", f"against {other}"):
        assert along.call("found", name) == {"default": [0], "ledger": [0], "plain": [0]}


def requested_between(
    cluster: Cluster, directory: Path, name: str, timeout_s: int = 30
) -> tuple[str, Worker, Path]:
    """Start a request, and kill its raftnode after the first database has committed."""
    follower = cluster.followers()[0]
    with mock.patch.dict(cluster.settings, COMMIT_TIMEOUT_S=timeout_s):
        worker = cluster.worker(follower)
    started = directory / "started"
    go_on = directory / "go_on"
    worker.begin("request", "put", f"/between/{name}?started={started}&go_on={go_on}")
    wait_until(started.exists, "the first block")
    cluster.kill(follower)
    return follower, worker, go_on


def test_raftnode_crash_between_commits_keeps_only_the_first(
    cluster: Cluster, tmp_path: Path
) -> None:
    follower, worker, go_on = requested_between(cluster, tmp_path, "dying", timeout_s=5)
    go_on.touch()
    done = worker.result()
    assert (done["status"], done["runs"]) == (503, 1)
    assert "ClusterUnavailable" in done["error"]
    assert done["hooks"] == ["default"]
    cluster.start(follower)
    cluster.assert_equal()
    assert worker.call("found", "dying") == {"default": [1], "ledger": [], "plain": [0]}
    done = worker.call("request", "put", "/add/dying")
    assert done["status"] == 200, done
    assert worker.call("found", "dying") == {"default": [2], "ledger": [1], "plain": [1]}


def test_request_succeeds_if_raftnode_restarts_between_commits(
    cluster: Cluster, tmp_path: Path
) -> None:
    follower, worker, go_on = requested_between(cluster, tmp_path, "back")
    cluster.start(follower)
    go_on.touch()
    done = worker.result()
    assert (done["status"], done["runs"]) == (200, 1)
    assert done["hooks"] == ["default", "ledger", "plain"]
    assert worker.call("found", "back") == {"default": [1], "ledger": [1], "plain": [1]}


def test_leaders_of_two_databases_are_on_different_nodes(cluster: Cluster) -> None:
    def led_by() -> set[str | None]:
        return {cluster.await_status("n1", alias)["leader"] for alias in cluster.databases}

    wait_until(lambda: len(led_by() - {None}) == 2, "two leaders")


def test_daily_backup_runs_once_and_restores_all_databases(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(cluster.settings, "BACKUPS", str(tmp_path))
    monkeypatch.setitem(cluster.settings, "BACKUPS_KEEP", 1)
    cluster_id = cluster.status("n1")["cluster_id"]
    (tmp_path / f"ledger-20200101T000000000000-cluster-{cluster_id[:8]}.sqlite3").touch()
    with ThreadPoolExecutor() as pool:
        outputs = list(pool.map(lambda name: cluster.raftctl(name, "autobackup"), cluster.names))
    assert sorted(output.count("Saved and verified") for output in outputs) == [0, 0, 2]
    (backup,) = tmp_path.iterdir()
    names = {path.name for path in backup.iterdir()}
    assert names == {"default.sqlite3", "ledger.sqlite3", "manifest.json"}
    restored = cluster.raftctl("n1", "restore", str(tmp_path), "--all", "--yes")
    assert all(str(path) in restored for path in backup.glob("*.sqlite3"))
