"""Tests of the cluster as the broker for three real Celery workers, one per pool type."""

from __future__ import annotations

import os
import re
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftdjango.celery.broker import leases, queues
from tests import ROOT
from tests.support.harness import STEADY
from tests.support.waiting import wait_until
from tests.system.celery.brokers import Itself
from tests.system.celery.machines import Machines

pytestmark = pytest.mark.cluster

POOLS = {"n1": "prefork", "n2": "solo", "n3": "threads"}


def start_worker(site: Machines, name: str) -> None:
    site.run("worker", name, options=(f"--pool={POOLS[name]}", f"--queues=celery,{name}"))


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Machines]:
    directory = tmp_path_factory.mktemp("broker")
    with Machines(directory, Itself(), COMMIT_TIMEOUT_S=30, **STEADY) as site:
        site.start()
        site.leader()
        for name in POOLS:  # The workers wait for the broker's tables.
            start_worker(site, name)
        log = directory / "n1" / "worker.log"
        wait_until(lambda: "cannot write to its broker" in log.read_text(), "a worker that waits")
        assert site.manage("n1", "migrate", "--run-syncdb", "--skip-checks").returncode == 0
        site.settle()
        for name in POOLS:
            site.call("n1", "delay", "tick", ["first"], {"queue": name})
        wait_until(lambda: len(site.runs("first")) == len(POOLS), "all workers")
        yield site
        site.assert_equal()
        for name in POOLS:
            log = (directory / name / "worker.log").read_text()
            assert "CRITICAL" not in log
            assert "raftdjango/celery/broker" not in log, "the broker has logged a traceback"


def await_empty_queues(site: Machines) -> None:
    site.settle()
    wait_until(lambda: not site.call("n1", "queued"), "empty queues")


def test_chords_countdowns_and_revoking(site: Machines) -> None:
    site.call("n1", "control", "revoke", "unwanted")
    site.call("n1", "delay", "tick", ["revoked"], {"task_id": "unwanted"})
    site.call("n1", "delay", "tick", ["later"], {"countdown": 1})
    site.call("n2", "chords", 2, 4)
    await_empty_queues(site)
    assert [note["sum"] for note in site.notes("callback")] == [10, 10]
    assert (len(site.runs("later")), site.runs("revoked")) == (1, [])


def test_idle_workers_write_nothing_unless_events_are_on(site: Machines) -> None:
    # Flower enables events, and never disables them again.
    site.call("n1", "control", "enable_events")
    assert site.call("n1", "next_event", "worker-heartbeat").startswith("celery@")
    (advice,) = re.findall(
        r"celery .* disable_events", (ROOT / "docs/guides/celery.md").read_text()
    )
    command = advice.replace("mysite", "tests.support.shop").split()
    site.spawn("n1", command, log="disable_events.log").wait(120)

    def is_quiet() -> bool:
        before = site.status("n1")["commit_index"]
        # This sleep is also longer than the interval between heartbeats.
        time.sleep(leases.RENEWAL_INTERVAL_S + 0.5)
        return site.status("n1")["commit_index"] == before

    wait_until(is_quiet, "a log that stands still")


@pytest.mark.parametrize(
    ("task", "error"), [("die", "WorkerLostError"), ("exhaust_memory", "MemoryError")]
)
def test_a_task_that_kills_its_process_is_dead_lettered(
    site: Machines, task: str, error: str
) -> None:
    site.call("n1", "delay", task, [], {"queue": "n1"})
    wait_until(lambda: site.call("n1", "queued")[0][0] == "dead-lettered", "the last death")
    assert error in site.call("n1", "queued")[0][1]
    assert len(site.notes(task)) == queues.DEATHS_MAX
    site.call("n1", "delete_queued")
    site.call("n1", "delay", "tick", ["in a new process"], {"queue": "n1"})
    await_empty_queues(site)


def test_task_is_neither_lost_nor_duplicated_when_worker_exits_just_after_dispatch(
    site: Machines,
) -> None:
    """The pool process is paused, so it has not confirmed the task when the worker exits."""
    command = "celery -A tests.support.shop worker -n own -Q own --concurrency=1 --loglevel=DEBUG"
    worker = site.spawn("n1", command.split(), log="own.log")

    def await_log(text: str) -> None:
        wait_until(lambda: text in (site.directory / "n1" / "own.log").read_text(), text)

    site.call("n1", "delay", "tell_pid", [], {"queue": "own"})
    await_empty_queues(site)
    process = site.notes("pid")[0]["pid"]
    os.kill(process, signal.SIGSTOP)
    try:
        site.call("n1", "delay", "tick", ["at the end"], {"queue": "own"})
        wait_until(lambda: site.call("n1", "queued")[0][0] == "running", "the task to begin")
        site.call("n1", "fail_loop", "celery@own")
        await_log("Stopping Pool")
    finally:
        os.kill(process, signal.SIGCONT)
    worker.wait(120)
    site.settle()
    assert len(site.runs("at the end")) + len(site.call("n1", "queued")) == 1
    site.call("n1", "delete_queued")


def test_only_a_killed_workers_task_runs_again(site: Machines, tmp_path: Path) -> None:
    """The other two workers run their tasks for longer than a lease during a warm shutdown."""

    def begun() -> list[str]:
        return sorted(note["name"] for note in site.notes("until") if note["name"] in POOLS)

    for name in POOLS:
        site.call("n1", "delay", "until", [name, str(tmp_path / "end")], {"queue": name})
    wait_until(lambda: begun() == list(POOLS), "three tasks")
    site.call("n1", "delay", "tick", ["prefetched"], {"queue": "n1"})
    wait_until(lambda: site.call("n1", "queued")[-1][0] == "prefetched", "a prefetched task")
    stopping = [site.processes["worker", name] for name in ("n1", "n2")]
    for process in stopping:
        process.terminate()
    wait_until(lambda: site.call("n1", "queued")[-1][0] == "ready", "the task to be given back")
    site.kill_process("worker", "n3")
    site.run("worker", "n3", options=("--pool=threads", "--concurrency=4", "--queues=n1,n2,n3"))
    wait_until(lambda: begun().count("n3") == 2, "the killed worker's task")
    (tmp_path / "end").touch()
    assert [process.wait(120) for process in stopping] == [0, 0]
    await_empty_queues(site)
    assert begun() == ["n1", "n2", "n3", "n3"]
    assert len(site.runs("prefetched")) == 1
    site.stop_process("worker", "n3")
    for name in POOLS:
        start_worker(site, name)
        site.call("n1", "delay", "tick", ["again"], {"queue": name})
    await_empty_queues(site)


@pytest.mark.parametrize(
    ("command", "says"), [(["queues"], "celery: "), (["inspect", "ping", "--timeout=30"], "pong")]
)
def test_celery_commands_work_with_the_broker(
    site: Machines, command: list[str], says: str
) -> None:
    """`inspect` loads none of Django's apps, so it finds the broker through the entry point."""
    only = ["--destination=celery@n3"] if "ping" in command else []
    log = f"{command[0]}.log"
    process = site.spawn("n2", ["celery", "-A", "tests.support.shop", *command, *only], log=log)
    code = process.wait(120)
    output = (site.directory / "n2" / log).read_text()
    assert code == 0, output
    assert says in output
