"""Each periodic task runs once beside a scheduler of the oldest supported release."""

from __future__ import annotations

import itertools
import time
from collections.abc import Iterator
from datetime import UTC, datetime

import pytest

from tests.support.harness import STEADY
from tests.support.harness.releases import SUPPORTED, unpack
from tests.support.waiting import wait_until
from tests.system.celery.brokers import Itself
from tests.system.celery.machines import Machines

pytestmark = [pytest.mark.cluster, pytest.mark.needs("git")]

NEW = "n2"
OLD = "n3"
LONGER_THAN_LEASE_S = 8


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Machines]:
    """Three machines. The first runs the only worker, so that no death can repeat a task."""
    directory = tmp_path_factory.mktemp("machines")
    with Machines(directory, Itself(), COMMIT_TIMEOUT_S=30, **STEADY) as site:
        site.roots[OLD] = unpack(SUPPORTED[0], tmp_path_factory.mktemp("release"))
        site.start_and_migrate()
        site.run("worker", "n1")
        yield site
        site.assert_equal()


def start_schedulers(site: Machines, active: str, standby: str) -> None:
    site.run("beat", active)
    site.active()
    log = site.log_path(standby, "beat.log")
    log.write_text("")
    site.run("beat", standby)
    wait_until(lambda: "beat: Starting" in log.read_text(), "the second scheduler")


def due_times(site: Machines, task: str) -> list[float]:
    return sorted(datetime.fromisoformat(run["due"]).timestamp() for run in site.runs(task))


def wait_for_run(site: Machines, task: str) -> float:
    """Wait for a run that is not due yet, and return its due time."""
    now = datetime.now(UTC).timestamp()
    return wait_until(lambda: [due for due in due_times(site, task) if due > now], "a run")[0]


def check_death(site: Machines, victim: str, task: str, interval_s: int) -> None:
    """Kill a machine just before a run is due, and check that every due time has one run."""
    next_due = wait_for_run(site, task) + interval_s
    time.sleep(max(next_due - 0.2 - datetime.now(UTC).timestamp(), 0))
    site.kill_process("beat", victim)
    site.kill(victim)
    wait_for_run(site, task)
    survivor = site.active()
    site.call("n1", "switch_off", task)
    wait_until(lambda: not site.call("n1", "outbox"), "an empty outbox")
    wait_until(lambda: not site.call("n1", "queued"), "an empty queue")
    site.stop_process("beat", survivor)
    site.start(victim)
    site.await_ready(victim)
    intervals = {round(b - a, 3) for a, b in itertools.pairwise(due_times(site, task))}
    assert intervals == {interval_s}


@pytest.mark.parametrize(("active", "standby"), [(NEW, OLD), (OLD, NEW)], ids=["new", "old"])
def test_a_busy_scheduler_dies(site: Machines, active: str, standby: str) -> None:
    task = f"often on {active}"
    site.call("n1", "every", 1, task)
    start_schedulers(site, active, standby)
    check_death(site, active, task, 1)


def test_the_old_release_replaces_an_idle_scheduler_that_dies(site: Machines) -> None:
    site.call("n1", "every", LONGER_THAN_LEASE_S, "rare")
    start_schedulers(site, NEW, OLD)
    check_death(site, NEW, "rare", LONGER_THAN_LEASE_S)
