"""Real nodes compact their logs by themselves, also while nodes are killed or away."""

from __future__ import annotations

import time
from itertools import count
from pathlib import Path

import pytest

from tests.cluster.writers import Writers, assert_there_once
from tests.harness import Cluster, Worker
from tests.waiting import TIMEOUT_S, wait_until

MIB = 1024 * 1024
ENOUGH = 40
"""Mebibytes of entries after which a log is compacted."""


class Ballast:
    """A worker on one node that writes transactions of four mebibytes."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self._worker: Worker = cluster.worker(name)
        self._numbers = count()

    def begin(self, mebibytes: int) -> None:
        titles = [f"ballast-{next(self._numbers)}" for _ in range(mebibytes // 4)]
        self._worker.begin("large_blocks", titles, 4, MIB)

    def end(self) -> None:
        self._worker.result()

    def write(self, mebibytes: int) -> None:
        self.begin(mebibytes)
        self.end()


def log_of(cluster: Cluster, name: str) -> Path:
    return cluster.data_dir(name) / "default" / "log"


def wait_for_compaction(cluster: Cluster, *names: str, beyond: int = 1) -> None:
    for name in names or cluster.names:
        wait_until(
            lambda name=name: cluster.await_status(name)["log_first_index"] > beyond,
            f"{name} to compact its log",
        )


def kill_when_written(cluster: Cluster, name: str, path: Path) -> None:
    """Kill a node at the moment at which a file appears or changes."""

    def written() -> int:
        return path.stat().st_mtime_ns if path.exists() else 0

    # `wait_until` polls too seldom to hit the moment.
    before, deadline = written(), time.monotonic() + TIMEOUT_S
    while written() in {0, before}:
        assert time.monotonic() < deadline, f"{path} was not written"
        time.sleep(0.0005)
    cluster.kill(name)


@pytest.mark.slow
def test_killed_while_it_compacts(cluster: Cluster, tmp_path: Path) -> None:
    """One after the other: as soon as the new beginning is on disk, and before that."""
    writers = Writers(cluster, tmp_path, ["n1", "n2", "n3"])
    ballast = Ballast(cluster, "n1")
    for name, file in [("n2", "base.unfinished"), ("n3", "base"), ("n2", "base")]:
        ballast.begin(ENOUGH)
        kill_when_written(cluster, name, log_of(cluster, name) / file)
        ballast.end()
        cluster.start(name)
        cluster.leader()
    wait_for_compaction(cluster)
    cluster.kill()
    cluster.start()
    writers.progress()
    assert all(cluster.await_status(name)["log_first_index"] > 1 for name in cluster.names)
    acknowledged, failed = writers.finish()
    assert failed == []
    assert_there_once(cluster, acknowledged)


@pytest.mark.slow
def test_a_member_that_was_away_for_long(cluster: Cluster, tmp_path: Path) -> None:
    """Much of the log is kept for it, but not without end; then it takes a copy."""
    ballast = Ballast(cluster, "n1")
    reader = cluster.worker("n3")
    reader.call("count_items")
    cluster.kill("n3")
    ballast.write(80)
    for name in ("n1", "n2"):
        wait_until(
            lambda name=name: cluster.await_status(name)["log_held_up_by"] == ["n3"],
            f"{name} to name the member that holds up the log",
        )
        assert cluster.await_status(name)["log_first_index"] == 1
    said = cluster.manage("n1", "raftctl", "status").stdout
    assert "The log is long, since part of it is kept for n3" in said
    ballast.write(80)
    wait_for_compaction(cluster, "n1", "n2")
    writers = Writers(cluster, tmp_path, ["n1", "n2"])
    cluster.start("n3")
    wait_until(lambda: "Took a copy" in cluster.log_of("n3"), "n3 to take a copy")
    cluster.await_ready("n3")
    writers.progress()
    acknowledged, failed = writers.finish()
    assert failed == []
    assert_there_once(cluster, acknowledged)
    assert set(acknowledged) <= set(reader.call("items"))
    cluster.assert_quiet_logs()


def test_a_lost_database_is_copied_while_others_write(cluster: Cluster, tmp_path: Path) -> None:
    """Also when both ends are killed in the middle of it."""
    Ballast(cluster, "n1").write(ENOUGH)
    wait_for_compaction(cluster)
    writers = Writers(cluster, tmp_path, ["n1", "n2"])
    writers.progress()
    cluster.kill("n3")
    cluster.lose_database("n3")
    writers.progress()
    taken = log_of(cluster, "n3").parent / "copy.taken"
    for path in (taken, log_of(cluster, "n3") / "base"):
        cluster.start("n3")
        kill_when_written(cluster, "n3", path)
    taken.unlink(missing_ok=True)
    cluster.start("n3")
    kill_when_written(cluster, "n1", taken)
    cluster.start("n1")
    cluster.await_ready("n3")
    writers.progress()
    acknowledged, failed = writers.finish()
    assert failed == []
    assert "Took a copy of the database from" in cluster.log_of("n3")
    assert_there_once(cluster, acknowledged)
    assert not taken.exists()


def test_nothing_is_forgotten_until_all_first_members_have_run(bare_cluster: Cluster) -> None:
    cluster = bare_cluster
    cluster.start("n2", "n3")
    cluster.worker(cluster.leader("n2", "n3")).call("migrate")
    cluster.assert_equal("n2", "n3")
    ballast = Ballast(cluster, "n2")
    ballast.write(ENOUGH)
    cluster.assert_equal("n2", "n3")
    assert [cluster.await_status(name)["log_first_index"] for name in ("n2", "n3")] == [1, 1]
    cluster.start("n1")
    cluster.await_ready("n1")
    wait_for_compaction(cluster)
    cluster.assert_equal()
    cluster.assert_quiet_logs()
