"""Tests that each due task runs once on three machines, no matter which process is killed."""

from __future__ import annotations

import itertools
import signal
import time

import pytest

from tests.support.waiting import wait_until
from tests.system.celery.machines import Machines

pytestmark = pytest.mark.cluster


def test_one_scheduler_is_active_and_another_takes_over(machines: Machines) -> None:
    machines.call("n2", "every", 1, "often")
    first = machines.active()
    wait_until(lambda: len(machines.runs("often")) >= 3, "three runs")
    machines.kill_process("beat", first)
    second = machines.active()
    assert second != first
    wait_until(lambda: len({run["token"] for run in machines.runs("often")}) > 1, "its first run")
    before = len(machines.runs("often"))
    wait_until(lambda: len(machines.runs("often")) >= before + 3, "runs by the successor")
    machines.call("n3", "switch_off", "often")
    machines.run("beat", first)

    def has_no_gap() -> bool:
        dues = sorted({run["due"] for run in machines.runs("often")})
        return all((int(b[17:19]) - int(a[17:19])) % 60 == 1 for a, b in itertools.pairwise(dues))

    wait_until(has_no_gap, "a run for every second")
    all_runs = sorted(machines.runs("often"), key=lambda run: run["due"])
    runs = list({run["id"]: run for run in all_runs}.values())
    # Tasks that the killed scheduler sent but left in the outbox are sent again with the same ID.
    assert all(all_runs.count(run) == 1 for run in runs if run["token"] != runs[0]["token"])
    assert len({run["due"] for run in runs}) == len(runs), "a due time has two ids"
    tokens = [run["token"] for run in runs]
    assert tokens == sorted(tokens)
    assert len(set(tokens)) == 2


def test_a_scheduler_that_stops_hands_over_at_once(machines: Machines) -> None:
    machines.call("n1", "every", 1, "handed over")
    wait_until(lambda: machines.runs("handed over"), "a scheduler at work")
    first = machines.active()
    machines.stop_process("beat", first)
    said = machines.call(first, "active_scheduler")
    assert not said.startswith(f"{first} "), "it kept its place until the end of the lease"
    assert machines.active() != first
    machines.call("n1", "switch_off", "handed over")
    machines.run("beat", first)


def test_outbox_sends_only_tasks_of_committed_transactions(machines: Machines) -> None:
    task_id = machines.call("n2", "send_in_block", "kept")
    machines.call("n2", "send_in_block", "undone", True)
    machines.call("n2", "send_in_block", "later")
    wait_until(lambda: machines.runs("kept") and machines.runs("later"), "both tasks")
    assert [run["id"] for run in machines.runs("kept")] == [task_id]
    assert not machines.runs("undone")


def test_on_commit_sends_once_a_majority_has_the_write(machines: Machines) -> None:
    here, *others = machines.names
    worker = machines.worker(here)
    worker.call("delay_on_commit", "warm")
    machines.signal(signal.SIGSTOP, *others)
    try:
        worker.begin("delay_on_commit", "patient")
        time.sleep(3)
        assert not machines.runs("patient")
    finally:
        machines.signal(signal.SIGCONT, *others)
    worker.result()
    wait_until(lambda: machines.runs("patient"), "the task")


def test_outbox_delivers_task_after_broker_outage(machines: Machines) -> None:
    """Sending a task succeeds while the broker is down, and the task is not lost."""
    machines.call("n1", "send_in_block", "before")
    wait_until(lambda: machines.runs("before"), "a task")
    log = machines.directory / machines.active() / "beat.log"
    warnings = log.read_text().count("WARNING")
    machines.broker.kill()
    machines.call("n1", "send_in_block", "meanwhile")
    wait_until(lambda: log.read_text().count("WARNING") > warnings, "a try of the scheduler")
    machines.broker.start()
    wait_until(lambda: machines.runs("meanwhile"), "the task from the outbox")
    wait_until(lambda: machines.call("n1", "outbox") == [], "an empty outbox")


def test_task_sees_the_writes_of_its_sender(machines: Machines) -> None:
    """The writes are visible even if the task runs on a machine that is lagging."""
    behind = machines.followers()[-1]
    machines.signal(signal.SIGSTOP, behind)
    try:
        leader = machines.leader(*(set(machines.names) - {behind}))
        machines.call(leader, "create_and_look", "seen", 60)
        time.sleep(1)
    finally:
        machines.signal(signal.SIGCONT, behind)
    wait_until(lambda: len(machines.notes("look")) >= 60, "all tasks")
    assert all(note["found"] for note in machines.notes("look"))


def test_each_chord_calls_back_once(machines: Machines) -> None:
    machines.call("n1", "chords", 12, 12)
    wait_until(lambda: len(machines.notes("callback")) >= 12, "a callback for each chord")
    called = machines.notes("callback")
    assert sorted(int(note["name"]) for note in called) == list(range(12))
    assert {note["sum"] for note in called} == {sum(range(1, 13))}


def test_cache_and_sessions_on_all_machines(machines: Machines) -> None:
    machines.call("n1", "command", "createcachetable")
    key = machines.call("n1", "new_session", 7)
    machines.call("n1", "cached", "colour", "red")
    for name in machines.names:
        wait_until(lambda name=name: machines.call(name, "cached", "colour") == "red", "the cache")
        assert machines.call(name, "session_value", key, "value") == 7


def test_lock_passes_to_next_waiter_when_holder_is_killed(machines: Machines) -> None:
    """Each new holder also gets a larger fencing token."""
    first, second = machines.worker("n1"), machines.worker("n2")
    first.begin("with_lock", "import", 3.0, 600)
    wait_until(lambda: machines.notes("lock"), "the first holder")
    second.begin("with_lock", "import", 3.0, 0.5)
    wait_until(lambda: machines.call("n3", "line", "import") == 2, "a place in the line")
    assert len(machines.notes("lock")) == 1
    first.process.kill()
    tokens = [machines.notes("lock")[0]["token"], second.result()]
    tokens.append(machines.call("n3", "with_lock", "import", 3.0, 0))
    assert tokens == sorted(set(tokens))


def test_leader_only_function_runs_only_on_the_leader(machines: Machines) -> None:
    leader = machines.leader()
    ran = {name: machines.call(name, "on_the_leader") for name in machines.names}
    assert ran == {name: "ran" if name == leader else None for name in machines.names}
