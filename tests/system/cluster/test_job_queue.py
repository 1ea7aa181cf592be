"""The manual's job queue runs a long job once, and a long query blocks no other machine."""

from __future__ import annotations

import signal
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.harness import STEADY, Cluster, Worker, WorkerError
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

SETTINGS = STEADY
JOB_S = 12
OUTAGE_S = 5
LOST = "has lost its row locks"


def start_job(cluster: Cluster, name: str, runs: Path, job_s: float = JOB_S) -> Worker:
    """Add a job, and return the worker that is running it."""
    worker = cluster.worker(name)
    worker.call("create_item", runs.name)
    cluster.settle()
    worker.begin("work_on_queue", runs.name, str(runs), job_s)
    wait_until(runs.exists, "the start of the job")
    return worker


def worker_log(cluster: Cluster, name: str) -> str:
    return cluster.log_path(name, "worker.log").read_text()


def test_long_job_runs_once(shared: Cluster, tmp_path: Path) -> None:
    runs = tmp_path / "long"
    home = shared.followers()[0]
    rival = shared.worker(shared.followers()[-1])
    worker = start_job(shared, home, runs)
    rival.call("work_on_queue", runs.name, str(runs), 0)
    worker.result()
    assert runs.read_text() == "run\n"
    assert LOST not in worker_log(shared, home)


def test_long_query_lets_another_machine_write(shared: Cluster, tmp_path: Path) -> None:
    reader, writer = map(shared.worker, shared.followers())
    count = reader.call("count_items")
    reader.begin("query_until", str(tmp_path / "started"), str(tmp_path / "stop"))
    wait_until((tmp_path / "started").exists, "the start of the query")
    lost_count = shared.status(shared.leader())["turns"]["timed_out"]
    writer.call("create_item", "during the query")
    assert shared.status(shared.leader())["turns"]["timed_out"] == lost_count
    (tmp_path / "stop").touch()
    assert reader.result() == count


def test_paused_worker_loses_its_job(shared: Cluster, tmp_path: Path) -> None:
    runs = tmp_path / "paused"
    home = shared.leader()
    rival = shared.worker(home)
    worker = start_job(shared, home, runs, 2 * JOB_S)
    worker.signal(signal.SIGSTOP)
    try:
        rival.call("work_on_queue", runs.name, str(runs), 0)
    finally:
        worker.signal(signal.SIGCONT)
    with pytest.raises(WorkerError, match="TransactionConflict"):
        worker.result()
    assert LOST in worker_log(shared, home)


def pause(cluster: Cluster, name: str) -> None:
    cluster.signal(signal.SIGSTOP, name)
    time.sleep(OUTAGE_S)
    cluster.signal(signal.SIGCONT, name)


def crash(cluster: Cluster, name: str) -> None:
    cluster.kill(name)
    cluster.start(name)


@pytest.mark.parametrize("fault", [pause, crash])
@pytest.mark.parametrize("role", ["follower", "leader"])
def test_job_outlasts_a_fault_of_its_raftnode(
    shared: Cluster, tmp_path: Path, role: str, fault: Callable[[Cluster, str], None]
) -> None:
    runs = tmp_path / f"{fault.__name__} of a {role}"
    home = shared.leader() if role == "leader" else shared.followers()[0]
    rival = shared.worker(shared.followers()[-1])
    worker = start_job(shared, home, runs)
    loss_count = worker_log(shared, home).count(LOST)
    rival.begin("work_on_queue", runs.name, str(runs), 0)
    fault(shared, home)
    worker.result()
    rival.result()
    assert runs.read_text() == "run\n"
    assert worker_log(shared, home).count(LOST) == loss_count
    shared.await_ready(home)


def test_job_commits_after_it_has_lost_the_write_lock_unawares(
    shared: Cluster, tmp_path: Path
) -> None:
    """The first proposal conflicts, and the row must stay locked until the second."""
    runs = tmp_path / "unaware"
    home, other = shared.followers()
    worker = shared.worker(home)
    rival = shared.worker(other)
    worker.call("create_item", runs.name)
    shared.settle()
    worker.begin("finish_job_after", runs.name, str(runs), str(tmp_path / "finish"))
    wait_until(runs.exists, "the start of the job")
    shared.signal(signal.SIGSTOP, home)
    try:
        (tmp_path / "finish").touch()
        rival.call("create_item", "during the pause")
        rival.begin("work_on_queue", runs.name, str(runs), 0, False)
    finally:
        shared.signal(signal.SIGCONT, home)
    worker.result()
    rival.result()
    assert runs.read_text() == "run\n"


def test_long_outage_during_a_job_is_logged(shared: Cluster, tmp_path: Path) -> None:
    home = shared.followers()[-1]
    worker = start_job(shared, home, tmp_path / "restarted", 600)
    loss_count = worker_log(shared, home).count(LOST)
    shared.kill(home)
    wait_until(lambda: worker_log(shared, home).count(LOST) > loss_count, "the warning")
    worker.kill()
    shared.start(home)
    shared.await_ready(home)
