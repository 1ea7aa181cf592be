"""Tests of the backend for `django.tasks`, on three machines with real Celery workers.

These tests require Django 6.0, so `make test-newest` runs them.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from raftdjango.celery.broker.queues import DEATHS_MAX
from tests.support.harness import ROOT, STEADY, WorkerError
from tests.support.waiting import wait_until
from tests.system.celery.brokers import Itself
from tests.system.celery.machines import Machines

pytestmark = pytest.mark.cluster

PACKAGE = "tests.system.celery.django_tasks"


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Machines]:
    """Three machines, two of which run a worker that selects no queues, as in a deploy.

    The tests send their requests to `n1`, which is never killed.
    """
    directory = tmp_path_factory.mktemp("django_tasks")
    with Machines(directory, Itself(), COMMIT_TIMEOUT_S=30, **STEADY) as site:
        site.django_settings = f"{PACKAGE}.settings"
        site.start_and_migrate()
        site.run("worker", "n2", "n3")
        yield site
        site.settle()
        site.assert_equal()


@pytest.fixture(autouse=True)
def empty_queues(site: Machines) -> None:
    wait_until(lambda: not site.call("n1", "queued"), "empty queues")


def enqueue(site: Machines, name: str, *args: Any, **options: Any) -> str:
    return site.call("n1", "enqueue", name, args, options.pop("kwargs", {}), options)


def await_status(site: Machines, result_id: str, status: str) -> dict[str, Any]:
    def reached() -> dict[str, Any] | None:
        result = site.call("n1", "result", result_id)
        return result if result["status"] == status else None

    return wait_until(reached, f"the status {status}")


def assert_no_result(site: Machines, result_id: str) -> None:
    with pytest.raises(WorkerError, match="TaskResultDoesNotExist"):
        site.call("n1", "result", result_id)


@pytest.mark.parametrize("queue", ["default", "mail"])
def test_a_task_in_any_listed_queue_returns_its_result(site: Machines, queue: str) -> None:
    # Celery's own JSON encoding would turn the second value into a Decimal.
    values = {"text": "é" * 2000, "nested": {"__type__": "decimal", "__value__": "1"}}
    result_id = enqueue(site, "echo", queue, kwargs=values, queue_name=queue)
    result = await_status(site, result_id, "SUCCESSFUL")
    assert result["value"] == values
    assert result["call"] == ["echo", [queue], values]
    assert len(site.runs(queue)) == result["attempts"] == 1


def test_a_task_can_be_defined_before_the_apps_are_loaded(site: Machines) -> None:
    # `celery -A` imports the project's module before it sets up Django.
    code = "import json, django.tasks; django.tasks.task(json.dumps)"
    subprocess.run([sys.executable, "-c", code], env=site.environment("n1"), cwd=ROOT, check=True)


def test_async_code_can_enqueue_a_task(site: Machines) -> None:
    await_status(site, site.call("n1", "enqueue_from_async_code", "async"), "SUCCESSFUL")


def test_a_task_is_queued_only_if_its_transaction_commits(site: Machines) -> None:
    assert_no_result(site, site.call("n1", "enqueue_in_transaction", "rolled back", False))
    committed = site.call("n1", "enqueue_in_transaction", "committed", True)
    assert await_status(site, committed, "SUCCESSFUL")["value"] == 1


@pytest.mark.parametrize(
    ("call", "error", "attempts"),
    [
        (["divide", 1, 0], "ZeroDivisionError", 1),
        (["return_object"], "TypeError", 1),
        (["exit_normally"], "SystemExit", 1),
        (["raise_builtin", "BaseException"], "BaseException", 1),
        (["raise_builtin", "MemoryError"], "MemoryError", 1),
        (["time_out_behind_a_lock"], "ClusterUnavailable", 1),
        (["be_unavailable", 100], "ClusterUnavailable", DEATHS_MAX),
    ],
)
def test_a_failed_task_reports_its_error(
    site: Machines, call: list[Any], error: str, attempts: int
) -> None:
    result_id = enqueue(site, *call)
    assert await_status(site, result_id, "FAILED")["errors"] == [error]
    wait_until(lambda: not site.call("n1", "queued"), "the acknowledgment")
    assert site.call("n1", "result", result_id)["attempts"] == attempts


def test_a_task_runs_again_if_its_process_is_terminated(site: Machines, tmp_path: Path) -> None:
    """The pool's signal handler raises the same exception as a task that calls `sys.exit()`."""
    result_id = enqueue(site, "work_until", "signaled", str(tmp_path / "end"))
    (first,) = wait_until(lambda: site.runs("signaled"), "the task to start")
    os.kill(first["pid"], signal.SIGTERM)
    wait_until(lambda: len(site.runs("signaled")) == 2, "the second attempt")
    (tmp_path / "end").touch()
    assert await_status(site, result_id, "SUCCESSFUL")["errors"] == []


def test_a_task_runs_again_after_an_outage(site: Machines) -> None:
    assert await_status(site, enqueue(site, "be_unavailable", 1), "SUCCESSFUL")["attempts"] == 2


def test_a_task_does_not_start_before_run_after(site: Machines) -> None:
    due = datetime.now(UTC) + timedelta(seconds=1)
    result_id = enqueue(site, "echo", "later", run_after=due.isoformat())
    assert await_status(site, result_id, "SUCCESSFUL")["started_at"] >= due.timestamp()


def test_a_waiting_task_is_listed_by_name_and_can_be_cancelled(site: Machines) -> None:
    result_id = enqueue(site, "echo", "never", run_after="2200-01-01T00:00Z")
    assert site.call("n1", "result", result_id)["status"] == "READY"
    assert site.call("n1", "queued") == [[f"{PACKAGE}.functions.echo", "scheduled", ""]]
    site.call("n1", "cancel", result_id)
    assert_no_result(site, result_id)


def test_a_terminated_task_has_failed(site: Machines, tmp_path: Path) -> None:
    result_id = enqueue(site, "work_until", "terminated", str(tmp_path / "never"))
    wait_until(lambda: site.runs("terminated"), "the task to start")
    site.call("n1", "cancel", result_id)
    assert await_status(site, result_id, "FAILED")["errors"] == ["TaskRevokedError"]


def test_higher_priorities_run_first(site: Machines) -> None:
    site.stop_process("worker", "n3")
    priorities = [-1, 0, 100, -100, 1]
    result_ids = site.call("n1", "enqueue_priorities", priorities)
    times = [await_status(site, result_id, "SUCCESSFUL")["started_at"] for result_id in result_ids]
    site.run("worker", "n3")
    order = [priority for _, priority in sorted(zip(times, priorities, strict=True))]
    assert order == [100, 1, 0, -1, -100]


def test_a_success_is_final(site: Machines) -> None:
    """A worker may die before it acknowledges a task, or return after it was considered dead."""
    result_id = enqueue(site, "echo", "once")
    await_status(site, result_id, "SUCCESSFUL")
    site.call("n1", "deliver_again", result_id)
    wait_until(lambda: not site.call("n1", "queued"), "the second delivery")
    site.call("n1", "report_failure", result_id)
    assert site.call("n1", "result", result_id)["status"] == "SUCCESSFUL"
    assert len(site.runs("once")) == 1


def test_a_task_that_kills_its_process_is_dead_lettered(site: Machines, tmp_path: Path) -> None:
    result_id = enqueue(site, "die_unless", str(tmp_path / "fixed"))
    assert await_status(site, result_id, "FAILED")["attempts"] == DEATHS_MAX
    ((_, state, _),) = site.call("n1", "queued")
    assert state == "dead-lettered"
    (tmp_path / "fixed").touch()
    assert site.call("n1", "send_again") == 1
    assert await_status(site, result_id, "SUCCESSFUL")["attempts"] == DEATHS_MAX + 1


def test_a_task_that_cannot_be_imported_is_dead_lettered(site: Machines) -> None:
    site.call("n1", "enqueue_task_of_another_release")
    wait_until(lambda: site.call("n1", "queued")[0][1] == "dead-lettered", "a dead letter")
    assert "missing" in site.call("n1", "queued")[0][2]
    site.call("n1", "cancel")


def test_a_task_runs_again_after_its_machine_dies(site: Machines, tmp_path: Path) -> None:
    result_id = enqueue(site, "work_until", "interrupted", str(tmp_path / "end"))
    (first,) = wait_until(lambda: site.runs("interrupted"), "the task to start")
    await_status(site, result_id, "RUNNING")
    machine = first["worker"].removeprefix("celery@")
    if site.leader() != machine:
        site.raftctl("n1", "transfer", machine)
    site.kill(machine)
    os.kill(site.processes["worker", machine].pid, signal.SIGSTOP)  # It must not notice the death.
    os.kill(first["pid"], signal.SIGKILL)
    site.kill_process("worker", machine)
    (tmp_path / "end").touch()

    assert await_status(site, result_id, "SUCCESSFUL")["value"] == 2
    _, second = site.runs("interrupted")
    assert second["worker"] != first["worker"]
    site.start(machine)
    site.run("worker", machine)


def test_another_broker_is_reported(site: Machines) -> None:
    assert "raftdjango.W087" not in site.call("n1", "check_ids")
    worker = site.worker("n1", CELERY_SETTINGS=json.dumps({"CELERY_BROKER_URL": "memory://"}))
    assert "raftdjango.W087" in worker.call("check_ids")
    with pytest.raises(WorkerError, match="pass celery=True"):
        worker.call("enqueue", "echo", ["lost"], {}, {})
    site.dismiss_workers(worker)
