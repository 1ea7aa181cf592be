"""Model-based tests of the broker's holders, gates and leases, in one thread on virtual time."""

from __future__ import annotations

import random
from collections import Counter
from concurrent.futures import Future
from contextlib import suppress
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest
from billiard.pool import ApplyResult
from celery.exceptions import TaskRevokedError
from celery.worker import state
from django.db import connection, transaction

from raftdjango.celery.broker import holder as holder_module
from raftdjango.celery.broker import leases, queues
from raftdjango.celery.broker import worker as worker_module
from raftdjango.celery.broker.gate import TaskGate
from raftdjango.celery.broker.holder import Disposition, Holder
from raftdjango.celery.models import QueuedTask, WorkerLease
from raftdjango.exceptions import CommitUncertain
from tests.raftdjango.celery.broker.fake_workers import TASKS, Request, Worker, World, put

pytestmark = [pytest.mark.extended, pytest.mark.django_db(transaction=True)]

State = QueuedTask.State
LEASE_S = leases.RENEWAL_TIMEOUT_S * leases.MISSED_RENEWALS_MAX


@pytest.fixture
def world():
    world = World()
    with patch.object(holder_module, "transaction", world):
        yield world
    state.reserved_requests.clear()


def rows() -> dict[str, tuple[int, int]]:
    return {row.task_id: (row.state, row.deaths) for row in QueuedTask.objects.all()}


def test_the_end_of_a_task_that_is_already_acknowledged_wakes_the_holder(world: World) -> None:
    worker = world.add()
    put("task", late=False)
    world.pass_time(6)
    (request,) = worker.running
    with patch.object(worker.holder, "notify") as notify:
        request.on_success("result")
    notify.assert_called_once()


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("seed", range(4))
def test_no_task_is_lost_and_only_a_worker_crash_repeats_a_task(world: World, seed: int) -> None:  # noqa: C901
    dice = random.Random(seed)
    is_late: dict[str, bool] = {}
    repeats: Counter[str] = Counter()
    """For each task, the number of workers that started it and died before acknowledging it."""
    for number in range(150):
        while len(world.workers) < 3:
            world.add(dice.randint(1, 2), dice.randint(0, 4), dice.choice(["ab", "ba", "a"]))
        worker = dice.choice(world.workers)
        roll = dice.random()
        world.now += 0.05
        if roll < 0.2:
            is_late[str(number)] = late = dice.random() < 0.6
            put(str(number), dice.choice("ab"), dice.randint(0, 2), late=late)
        elif roll < 0.4 and worker.running:
            worker.finish(dice.choice(worker.running))
        elif roll < 0.43:
            world.workers.remove(worker)
            mine = queues.held_by("default", worker.holder.name)
            repeats.update(mine.filter(state=State.RUNNING).values_list("task_id", flat=True))
        elif roll < 0.46:
            world.fault = "outage"
            world.pass_time(10 * LEASE_S, step_s=2 * LEASE_S)
            world.fault = ""
            # The first worker to write finds that all other leases are long overdue.
            for survivor in world.workers:
                survivor.step()
                survivor.step()
        elif roll < 0.5:
            world.pass_time(6)
        elif roll < 0.52:
            worker.holder.close()  # The worker stops consuming, but its tasks keep running.
            world.add(names="ab")
        else:
            world.fault = dice.choice(["", "", "committed", "not committed"])
            worker.step()
            world.fault = ""
    world.add(size=50, prefetch=0, names="ab")
    world.pass_time(LEASE_S + 10, finish=True)
    while QueuedTask.objects.exclude(state=State.ASIDE).exists():
        assert world.now < 10_000
        world.pass_time(2, finish=True)

    runs = Counter(world.runs)
    aside = rows()
    for name, late in is_late.items():
        assert runs[name] >= 1 or name in aside, f"{name} is lost"
        assert runs[name] <= 1 + repeats[name] * late, f"{name} ran too often"
        assert not (late and name in aside)
    assert not WorkerLease.objects.exists()


def test_higher_priorities_go_first_and_queues_take_turns(world: World) -> None:
    for name, queue, priority in [("a1", "a", 0), ("a2", "a", 0), ("a3", "a", 200), ("b1", "b", 0)]:
        put(name, queue, priority)
    world.add(prefetch=1, names="ab")
    world.pass_time(40, finish=True)
    assert [name for name in world.runs if name != "b1"] == ["a3", "a1", "a2"]
    assert world.runs.index("b1") < 2


def test_task_that_crashes_workers_is_dead_lettered_but_other_tasks_are_not(world: World) -> None:
    for name in ("neighbour", "killer", "prefetched"):
        put(name)
    world.add(size=2)
    while rows()["killer"][0] != State.ASIDE:
        assert world.now < 1000
        world.pass_time(2)
        (worker,) = world.workers
        names = [request.id for request in worker.running]
        if "killer" in names:
            if world.runs.count("killer") == 2:
                assert rows()["prefetched"] == (State.TAKEN, 0)
            world.workers.clear()
            world.add(size=2)
        elif names:
            worker.finish(worker.running[0])
    assert world.runs.count("killer") == queues.DEATHS_MAX
    world.pass_time(10, finish=True)
    assert list(rows()) == ["killer"]
    assert "stopped responding" in QueuedTask.objects.get().error

    assert queues.send_again(QueuedTask.objects.all()) == 1
    world.pass_time(10, finish=True)
    assert not rows()


def test_message_that_crashes_workers_during_decoding_is_dead_lettered(world: World) -> None:
    for name in ("before", "poison", "after"):
        put(name)
    workers_started = 0
    while rows() != {"poison": (State.ASIDE, queues.DEATHS_MAX)}:
        assert world.now < 300
        if not world.workers:
            world.add().crashes_on = "poison"
            workers_started += 1
        world.pass_time(2, finish=True)
    assert sorted(world.runs) == ["after", "before"]
    assert workers_started == queues.DEATHS_MAX + 2, "the first death cannot be attributed"
    assert "decoding" in QueuedTask.objects.get().error

    world.workers[0].crashes_on = ""
    assert queues.send_again(QueuedTask.objects.all()) == 1
    world.pass_time(10, finish=True)
    assert (world.runs[-1], rows()) == ("poison", {})


@pytest.mark.parametrize("fault", ["", "committed", "not committed"])
def test_clean_shutdown_during_probation_is_not_counted_as_a_crash(
    world: World, fault: str
) -> None:
    put("innocent")
    QueuedTask.objects.update(error=queues.PREFETCHED_AT_DEATH)
    holder = world.add().holder
    holder.step()
    world.fault = fault
    with suppress(CommitUncertain):
        holder.step()
    world.fault = ""
    holder.close()
    holder.step()
    assert rows() == {"innocent": (State.READY, 0)}


def test_a_dead_workers_tasks_run_elsewhere_within_30_seconds(world: World) -> None:
    put("late")
    put("early", late=False)
    dead = world.add(size=2)
    world.pass_time(4)
    assert rows() == {"late": (State.RUNNING, 0), "early": (State.STARTING, 0)}
    world.workers.remove(dead)
    world.add(size=2)
    world.pass_time(26, step_s=0.5)
    assert world.runs == ["late", "early", "late"]
    assert rows() == {"late": (State.RUNNING, 1), "early": (State.ASIDE, 0)}


def test_a_worker_that_is_stuck_behind_long_transactions_keeps_its_task(world: World) -> None:
    """Each transaction holds the write lock for a minute, and only one worker gets a turn between."""
    put("slow")
    world.add()
    world.pass_time(4)
    lucky = world.add()
    world.pass_time(2)
    for _ in range(10):
        world.fault = "outage"
        world.pass_time(60, step_s=30)
        world.fault = ""
        lucky.step()
        lucky.step()
    world.pass_time(LEASE_S)
    assert world.runs == ["slow"]


def test_partitioned_worker_does_not_start_tasks_that_were_reassigned(world: World) -> None:
    put("running")
    put("prefetched")
    partitioned = world.add()
    world.pass_time(4)
    world.workers.remove(partitioned)
    world.add(size=2)
    world.pass_time(2 * LEASE_S)
    world.workers.append(partitioned)
    partitioned.finish(partitioned.running[0])
    world.pass_time(10)
    assert Counter(world.runs) == {"running": 2, "prefetched": 1}
    assert not partitioned.holder.held


def test_after_a_restore_workers_follow_the_table(world: World) -> None:
    put("done since")
    worker = world.add()
    world.pass_time(4)
    backup = [*QueuedTask.objects.all(), *WorkerLease.objects.all()]
    worker.finish(worker.running[0])
    put("sent since")
    world.pass_time(4)
    backup[0].pk = QueuedTask.objects.get().pk  # A restore causes primary keys to be reused.
    for row in backup:
        row.save()
    worker.finish(worker.running[0])
    world.pass_time(10, finish=True)
    assert world.runs == ["done since", "sent since", "done since"]
    assert not rows()


def test_a_worker_acknowledges_after_its_pool_has_stopped(world: World) -> None:
    put("last")
    worker = world.add()
    world.pass_time(4)
    worker.holder.close()
    del worker.pool.num_processes
    world.pass_time(4, finish=True)
    assert not rows()


def test_an_idle_worker_writes_nothing(world: World) -> None:
    put("one")
    worker = world.add()
    world.pass_time(10, finish=True)
    for _ in range(10):
        world.now += LEASE_S
        assert not worker.holder.step()


def test_prefetch_cost_does_not_grow_with_queue_length(world: World) -> None:
    def instructions() -> int:
        counted: list[None] = []
        sqlite = connection.replication.capture.connection
        with transaction.atomic():
            QueuedTask.objects.filter(holder="me").delete()
            sqlite.set_progress_handler(lambda: counted.append(None), 10)
            queues.has_work("default", ["none", "b"])
            queues.prefetch("default", "me", ["a", "b"], 4)
            keys = queues.held_states("default", "me").keys()
            assert len(queues.load("default", keys)) == 4
            queues.mark_started("default", "me", keys, State.RUNNING)
            sqlite.set_progress_handler(None, 0)
        return len(counted)

    for number in range(12):
        put(str(number))
    row = QueuedTask.objects.values().first() | {"id": None}
    instructions()
    short = instructions()
    later = {"state": State.SCHEDULED, "due_at": row["due_at"].replace(year=2999)}
    kinds = [{}, later, later | {"queue": "b"}, {"state": State.ASIDE}, {"queue": "c"}]
    QueuedTask.objects.bulk_create(QueuedTask(**row | kind) for kind in kinds * 300)
    assert 0 < instructions() < 1.5 * short


@pytest.mark.parametrize(
    ("has_crashed", "reason", "cold_exit_code", "deaths"),
    [(False, "", None, 0), (True, "", None, 1), (False, "lost", None, 1), (True, "lost", 1, 0)],
    ids=["shutdown", "crash", "unreported failure", "cold shutdown"],
)
def test_task_dropped_by_an_exiting_worker_is_requeued(
    monkeypatch, has_crashed: bool, reason: str, cold_exit_code: int | None, deaths: int
) -> None:
    put("task")
    worker = Worker(SimpleNamespace(now=0.0, runs=[]), 1, 1, "a")
    worker.gate = worker.holder.gate = TaskGate(
        worker.holder, worker.pool, TASKS, worker._run, lambda: has_crashed
    )
    worker.step()
    worker.step()
    (request,) = worker.running
    request.held.error_text = reason
    monkeypatch.setattr("raftdjango.celery.broker.gate.ACK_TIMEOUT_S", -1)
    monkeypatch.setattr(state, "should_terminate", cold_exit_code)
    state.reserved_requests.discard(request)
    worker.holder.close()
    worker.step()
    assert list(QueuedTask.objects.values_list("state", "deaths")) == [(State.READY, deaths)]


@pytest.mark.parametrize("cold_exit_code", [None, 1], ids=["warm", "cold"])
@pytest.mark.parametrize(
    ("late", "job_attributes", "row_state"),
    [
        pytest.param(False, {"_payload": b"", "_write_to": "child"}, State.ASIDE, id="sent"),
        pytest.param(False, {}, State.ASIDE, id="synchronous prefork pool"),
        pytest.param(False, {"_payload": b""}, State.READY, id="still buffered"),
        pytest.param(False, None, State.READY, id="pool without children"),
        pytest.param(True, {"_payload": b"", "_write_to": "child"}, State.READY, id="acks_late"),
    ],
)
def test_shutdown_requeues_an_unconfirmed_task_only_if_it_may_run_again(
    world, monkeypatch, cold_exit_code, late, job_attributes, row_state
):
    """The worker shuts down before it has read that a pool process has accepted the task."""
    job = None
    if job_attributes is not None:
        job = ApplyResult(cache={}, callback=None)
        vars(job).update(job_attributes)
    put("task", late=late)
    worker = world.add()
    worker.holder.step()
    request = Request(worker.holder.undelivered.popleft())
    request.execute_using_pool = Mock(return_value=job)
    monkeypatch.setattr(worker.gate, "_submit", lambda request: request.execute_using_pool(None))
    worker.gate.add(request.held, request)
    worker.step()
    assert request.held.has_started

    monkeypatch.setattr("raftdjango.celery.broker.gate.ACK_TIMEOUT_S", -1)
    monkeypatch.setattr(state, "should_terminate", cold_exit_code)
    worker.holder.close()
    worker.step()
    assert rows() == {"task": (row_state, 0)}


def test_worker_that_loses_the_race_for_a_task_releases_the_lock_without_writing():
    loser = Holder("default", lambda: None, lambda: 0.0)
    loser.queues = ["a"]
    # Another worker takes the task while this one is waiting for the write lock.
    with (
        patch.object(queues, "has_work", side_effect=[True, False]),
        patch.object(loser, "_prefetch") as prefetch,
    ):
        assert loser.step() is False
    prefetch.assert_not_called()


def test_task_prefetched_by_an_uncertain_commit_starts_without_waiting_for_another_write(world):
    worker = world.add(size=2)
    put("first")
    worker.step()
    worker.step()
    assert world.runs == ["first"]

    put("second")
    world.fault = "committed"
    worker.step()
    world.fault = ""
    # The clock does not advance, so no lease renewal can reveal that the commit succeeded.
    worker.step()
    worker.step()
    assert world.runs == ["first", "second"]


@pytest.mark.parametrize(("late", "row_state"), [(True, State.RUNNING), (False, State.STARTING)])
def test_single_task_starts_with_one_transaction_if_a_process_is_free(world, late, row_state):
    worker = world.add()
    put("task", late=late)
    worker.step()
    worker.step()
    assert (world.runs, world.transactions) == (["task"], 1)
    assert rows() == {"task": (row_state, 0)}


@pytest.mark.parametrize(
    "obstacle", ["busy pool", "undecoded message", "rate limit", "strategy", "redelivery"]
)
def test_task_that_may_not_start_at_once_is_only_prefetched(world, monkeypatch, obstacle):
    worker = world.add(size=1 if obstacle == "busy pool" else 2)
    if obstacle == "busy pool":
        put("other", late=False)
        world.pass_time(6)
    elif obstacle == "undecoded message":
        put("other")
        worker.holder.step()
        world.now += 1
    elif obstacle == "rate limit":
        monkeypatch.setattr(TASKS["late"], "rate_limit", "1/m")
    elif obstacle == "strategy":
        monkeypatch.setattr(TASKS["late"], "Strategy", "project:strategy")
    put("task")
    QueuedTask.objects.filter(task_id="task").update(redelivered=obstacle == "redelivery")
    worker.holder.step()
    assert rows()["task"] == (State.TAKEN, 0)


def test_advance_mark_is_withdrawn_if_celery_holds_the_task_back(world):
    worker = world.add()
    put("task", late=False)
    worker.holder.step()
    assert rows() == {"task": (State.STARTING, 0)}
    world.now += 2 * holder_module.POLL_INTERVAL_S
    worker.holder.step()
    assert rows() == {"task": (State.TAKEN, 0)}

    world.workers.remove(worker)
    world.add()
    world.pass_time(2 * LEASE_S, finish=True)
    assert (world.runs, rows()) == (["task"], {})


def test_task_marked_in_advance_is_requeued_at_shutdown(world):
    holder = world.add().holder
    put("task", late=False)
    holder.step()
    holder.close()
    holder.step()
    assert (rows(), holder.held) == ({"task": (State.READY, 0)}, {})


def test_paused_worker_does_not_trust_its_advance_mark(world):
    paused = world.add()
    put("task")
    paused.step()
    assert (world.runs, rows()) == ([], {"task": (State.RUNNING, 0)})
    world.workers.remove(paused)
    world.add()
    world.pass_time(2 * LEASE_S)
    paused.step()
    paused.step()
    assert world.runs == ["task"]


def test_advance_mark_is_not_trusted_after_an_uncertain_withdrawal(world):
    worker = world.add()
    put("task")
    worker.holder.step()
    worker.holder._revoked_keys = [(0, "makes a write due")]
    world.fault = "committed"
    worker.step()
    world.fault = "outage"
    worker.step()
    assert (world.runs, rows()) == ([], {"task": (State.TAKEN, 0)})


@pytest.mark.parametrize(("late", "crashes"), [(True, queues.DEATHS_MAX + 1), (False, 1)])
def test_single_message_that_crashes_workers_during_decoding_is_dead_lettered(world, late, crashes):
    put("poison", late=late)
    workers_started = 0
    while rows()["poison"][0] != State.ASIDE:
        assert world.now < 300
        if not world.workers:
            world.add().crashes_on = "poison"
            workers_started += 1
        world.pass_time(2)
    assert (world.runs, workers_started) == ([], crashes + 1)


def start_task(world: World, **methods: Mock) -> tuple[Worker, Request]:
    """Start a task with `acks_late`, and give its request these methods in place of Celery's."""
    put("task")
    worker = world.add()
    add = worker.gate.add

    def add_with_methods(held, request: Request) -> None:
        vars(request).update(methods)
        add(held, request)

    with patch.object(worker.gate, "add", add_with_methods):
        world.pass_time(4)
    (request,) = worker.running
    worker.holder.cancel("a")  # Otherwise, the worker would take the task again.
    return worker, request


@pytest.mark.parametrize("method", ["execute_using_pool", "on_success"])
def test_task_that_exits_the_worker_is_requeued_as_a_crash(world: World, method: str) -> None:
    _, request = start_task(world, **{method: Mock(side_effect=SystemExit)})
    with pytest.raises(SystemExit):
        getattr(request, method)(None)
    world.pass_time(2)
    assert rows() == {"task": (State.READY, 1)}


def test_task_that_is_revoked_as_it_starts_is_not_requeued(world: World) -> None:
    worker, request = start_task(world, execute_using_pool=Mock(side_effect=TaskRevokedError))
    with pytest.raises(TaskRevokedError):
        request.execute_using_pool(worker.pool)
    world.pass_time(2)
    assert rows() == {"task": (State.RUNNING, 0)}


def test_task_whose_thread_fails_to_store_the_result_is_dead_lettered(world: World) -> None:
    future: Future[None] = Future()
    execute = Mock(return_value=SimpleNamespace(f=future))
    worker, request = start_task(world, execute_using_pool=execute)
    request.execute_using_pool(worker.pool)
    future.set_exception(OSError("no result backend"))
    world.pass_time(2)
    assert rows() == {"task": (State.ASIDE, 0)}
    assert "no result backend" in QueuedTask.objects.get().error


def test_task_that_is_rejected_without_a_reason_is_dead_lettered(world: World) -> None:
    worker, request = start_task(world)
    worker.finish(request, Disposition.REJECTED)
    world.pass_time(2)
    assert rows() == {"task": (State.ASIDE, 0)}


def test_exiting_worker_outwaits_an_outage_to_acknowledge_its_task(world, monkeypatch) -> None:
    def join(timeout_s: float) -> bool:
        world.fault = faults.pop(0)
        world.pass_time(2)
        return False

    faults = ["outage", "outage", ""]
    worker, request = start_task(world)
    worker.finish(request)
    monkeypatch.setattr(worker.holder, "join", join)
    monkeypatch.setattr(worker_module, "SHUTDOWN_TIMEOUT_S", -1)
    monkeypatch.setattr(state, "should_terminate", None)
    worker_module._flush_on_exit(worker.holder)
    assert not rows()
