"""The manual's job queue runs a long job once, and a long query blocks no other machine."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from tests.support.harness import STEADY, Cluster, Worker, WorkerError
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

SETTINGS = STEADY | {"KEEP_LOCK": True}
JOB_S = 12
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


def test_restart_during_a_job_is_logged(shared: Cluster, tmp_path: Path) -> None:
    home = shared.followers()[-1]
    worker = start_job(shared, home, tmp_path / "restarted", 600)
    shared.stop(home)
    wait_until(lambda: LOST in worker_log(shared, home), "the warning")
    worker.kill()
    shared.start(home)
    shared.await_ready(home)
