"""Application processes switch to a healed node's new database, and commands report the healing.

The kinds of corruption are tested in `tests/raftdjango/node`: `database/test_corruption.py` covers
the database, and `members/test_successor.py` covers the log.
"""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import requests

from tests.support.harness import Cluster, WorkerError, disk_faults
from tests.support.waiting import TIMEOUT_S, wait_until

SETTINGS: dict[str, Any] = {
    "django_settings": "tests.system.cluster.settings.healing",
    "COMMIT_TIMEOUT_S": 60,
}


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("healing"), **SETTINGS) as cluster:
        cluster.start_and_migrate()
        cluster.worker("n1").call("bulk", "first", 300, 1)
        cluster.settle()
        yield cluster
        cluster.assert_quiet_logs()


@pytest.fixture
def cluster(running: Cluster) -> Iterator[Cluster]:
    """Three voters with equal databases, before and after the test."""
    yield running

    def has_all_voters(name: str) -> bool:
        votes = [
            (member["id"], member["voter"]) for member in running.status(name).get("members", ())
        ]
        return sorted(votes) == [(node_id, True) for node_id in running.names]

    wait_until(lambda: all(map(has_all_voters, running.names)), "three voters")
    running.settle(*running.names)
    running.assert_equal()
    running.dismiss_workers()


def healings(cluster: Cluster, name: str) -> int:
    return cluster.log_of(name).count("healed itself from a snapshot")


def await_healing(cluster: Cluster, name: str, before: int) -> str:
    """Wait until a node has healed again and is ready. Return the `healed` value of its status."""
    wait_until(lambda: healings(cluster, name) > before, f"{name} to heal")
    return wait_until(
        lambda: (status := cluster.status(name)).get("ready") and status["healed"],
        f"{name} to be ready",
    )


def test_corrupt_page_triggers_healing_and_processes_switch_to_the_new_file(
    cluster: Cluster, case: str, tmp_path: Path
) -> None:
    victim, other = cluster.followers()
    before = healings(cluster, victim)
    reader, iterator, with_cursor, in_block = (cluster.worker(victim) for _ in range(4))
    reader.call("count_items")
    iterator.call("iterate_over_items")
    with_cursor.call("count_on_a_kept_cursor")
    started = tmp_path / "started"
    go = tmp_path / "go"
    in_block.begin("create_in_a_paused_block", f"{case} block", str(started), str(go))
    wait_until(started.exists, "the block to begin")

    disk_faults.overwrite_root(cluster.database(victim), "project_note")
    with pytest.raises(WorkerError, match="malformed"):
        cluster.worker(victim).call("read_notes")
    healed = await_healing(cluster, victim, before)

    assert "its database is damaged" in healed
    assert healed in cluster.manage(victim, "raftctl", "status", "--timeout=60").stdout
    cluster.worker(other).call("create_item", f"{case} later")
    cluster.assert_equal()
    assert reader.call("items", case) == {f"{case} later": 0}
    assert f"{case} later" in iterator.call("iterate_over_items")
    # An open cursor or transaction cannot switch files, so it fails instead of returning stale
    # data.
    with pytest.raises(WorkerError, match="removed or replaced"):
        with_cursor.call("count_on_a_kept_cursor")
    go.touch()
    with pytest.raises(WorkerError, match="Nothing was written"):
        in_block.result()
    in_block.call("create_item", f"{case} again")
    assert set(in_block.call("items", case)) == {f"{case} later", f"{case} again"}


def test_verify_fails_on_a_corrupt_index_and_the_node_heals(cluster: Cluster) -> None:
    before = healings(cluster, "n1")
    disk_faults.overwrite_root(cluster.database("n1"), "django_session_expire_date_a5c62663")
    assert cluster.manage("n2", "raftctl", "verify", "--timeout=60").returncode == 1
    assert "its database is damaged" in await_healing(cluster, "n1", before)


def test_process_keeps_working_after_database_files_are_deleted(
    cluster: Cluster, case: str
) -> None:
    before = healings(cluster, "n3")
    worker = cluster.worker("n3")
    worker.call("create_item", f"{case} before")
    # Pause the node, so that it cannot start healing between two deletions.
    cluster.signal(signal.SIGSTOP, "n3")
    for end in ("", "-wal", "-shm"):
        disk_faults.beside(cluster.database("n3"), end).unlink()
    cluster.signal(signal.SIGCONT, "n3")
    assert "was deleted" in await_healing(cluster, "n3", before)
    worker.call("create_item", f"{case} after")
    assert len(worker.call("items", case)) == 2


@pytest.mark.parametrize(
    "harm", [Path.unlink, lambda path: disk_faults.truncate(path, 0)], ids=["rm", "empty"]
)
def test_node_rebuilds_a_database_that_was_lost_while_it_was_down(
    cluster: Cluster, case: str, harm: Callable[[Path], None]
) -> None:
    """The new database must not share the `-wal` and `-shm` files that a process still has open."""
    victim, other = cluster.followers()
    worker = cluster.worker(victim)
    worker.call("create_item", f"{case} before")
    cluster.kill(victim)
    harm(cluster.database(victim))
    with pytest.raises(WorkerError, match="is missing or corrupt, and"):
        cluster.worker(victim).call("count_items")
    cluster.worker(other).call("create_item", f"{case} meanwhile")
    cluster.start(victim)
    cluster.await_ready(victim)
    worker.call("create_item", f"{case} after")
    assert len(worker.call("items", case)) == 3


def test_node_reports_a_truncated_log_until_it_can_heal(cluster: Cluster, case: str) -> None:
    before = healings(cluster, "n2")
    log = cluster.data_dir("n2") / "default" / "log"
    cluster.worker("n2").call("create_item", case)
    cluster.kill()
    disk_faults.drop_unacknowledged(log)
    disk_faults.zero_the_last_record(log)
    cluster.start("n2")
    assert "The log is truncated" in cluster.await_status("n2")["not_ready_reason"]
    shown = cluster.manage("n2", "raftctl", "status", "--timeout=60").stdout
    assert "The log is truncated" in shown
    ready = requests.get(f"{cluster.urls['n2']}/raft/v1/health/ready", timeout=TIMEOUT_S)
    assert (ready.status_code, "log is truncated" in ready.text) == (503, True)

    cluster.start("n1", "n3")
    await_healing(cluster, "n2", before)
    assert cluster.worker("n2").call("items", case) == {case: 0}


def test_single_node_keeps_working_after_its_database_is_deleted(tmp_path: Path) -> None:
    with Cluster(tmp_path, 1, **SETTINGS) as cluster:
        cluster.start_and_migrate()
        worker = cluster.worker("n1")
        worker.call("create_item", "first")
        cluster.signal(signal.SIGSTOP)
        cluster.lose_database("n1")
        cluster.signal(signal.SIGCONT)
        wait_until(lambda: cluster.log_of("n1").count("is ready at") > 1, "the file to be back")
        worker.call("create_item", "second")
        assert len(worker.call("items")) == 2
