"""Failing tasks and invalid messages, with Celery's real consumer and pools in one process."""

from __future__ import annotations

import json
import sys
from contextlib import suppress
from types import SimpleNamespace
from unittest.mock import patch

import pytest
from billiard.einfo import ExceptionInfo
from celery import Celery, chord
from celery.concurrency import solo
from celery.concurrency.thread import TaskPool
from celery.exceptions import WorkerLostError
from celery.worker import state
from celery.worker.consumer import Consumer
from django.db import connections

from raftdjango.celery.broker.queues import DEATHS_MAX
from raftdjango.celery.broker.worker import GateStep, WorkerProcessState
from raftdjango.celery.models import QueuedTask
from tests.raftdjango.celery.broker.messages import echo, queued
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.extended, pytest.mark.django_db(transaction=True)]


def work(
    app: Celery, run=lambda request, pool: request.execute_using_pool(pool), pool_class=TaskPool
) -> dict[str, str]:
    """Run a worker with one thread until the queue is empty. Return the dead letters' reasons."""

    def is_done() -> bool:
        with suppress(TimeoutError):
            connection.drain_events(timeout=0)
        consumer.perform_pending_operations()
        return not QueuedTask.objects.exclude(state=QueuedTask.State.ASIDE).exists()

    pool = pool_class(1, app=app)
    consumer = Consumer(
        lambda request: run(request, pool),
        app=app,
        pool=pool,
        timer=SimpleNamespace(call_at=None),
        controller=SimpleNamespace(state=state, use_eventloop=False, exitcode=None),
    )
    with patch.object(WorkerProcessState, "step"), app.connection() as connection:
        step = GateStep(consumer)
        consumer.update_strategies()
        consumer.task_consumer = app.amqp.TaskConsumer(
            connection,
            on_message=consumer.create_task_handler(),
            on_decode_error=consumer.on_decode_error,
        )
        step.start(consumer)
        consumer.task_consumer.consume()
        try:
            wait_until(is_done, "an empty queue")
        finally:
            if isinstance(pool, TaskPool):
                pool.executor.submit(connections.close_all).result()
            pool.stop()
            holder = consumer.task_consumer.channel.holder
    wait_until(lambda: holder.join(0), "the worker's last write")
    return dict(QueuedTask.objects.values_list("task_id", "error"))


@pytest.fixture(autouse=True)
def acks_late(app: Celery):
    app.conf.update(task_acks_late=True, task_reject_on_worker_lost=True)
    with (
        patch("celery._state.default_app", app),  # New threads use the default app.
        patch.object(WorkerProcessState, "is_worker", new=False),  # The solo pool sets this flag.
    ):
        yield
    state.reset_state()


@pytest.mark.parametrize(
    ("part", "change"),
    [
        (None, {"body": "ew=="}),
        ("headers", {"compression": "application/x-unknown"}),
        ("headers", {"own": {"__type__": "known only to the sender", "__value__": 1}}),
    ],
    ids=["body", "compression", "header"],
)
def test_a_message_that_cannot_be_read_is_dead_lettered(app: Celery, part, change) -> None:
    echo(app, "unreadable").delay()
    message = json.loads(QueuedTask.objects.get().payload)
    message.get(part, message).update(change)
    QueuedTask.objects.update(payload=json.dumps(message))
    echo(app, "next").delay()
    assert list(work(app)) == ["unreadable"]


class ExitsWhenUnpickled:
    def __reduce__(self):
        return sys.exit, ()


def test_a_message_that_makes_its_worker_exit_is_dead_lettered(app: Celery) -> None:
    app.conf.accept_content = ["pickle", "json"]
    echo(app, "poison", args=[ExitsWhenUnpickled()], serializer="pickle").delay()
    for _ in range(1 + DEATHS_MAX):
        with pytest.raises(SystemExit):
            work(app)
        wait_until(lambda: not QueuedTask.objects.get().holder, "the message to be returned")
    echo(app, "next").delay()
    assert "SystemExit" in work(app)["poison"]


def test_a_delayed_task_that_is_sent_after_its_revocation_is_discarded(app: Celery) -> None:
    """A task that was revoked while it ran may call `retry()`, for example."""
    state.revoked.add("revoked")
    echo(app, "revoked").apply_async(countdown=86400)
    assert work(app) == {}


def test_worker_runs_compressed_pickled_task_and_discards_expired_task(app: Celery) -> None:
    @app.task(shared=False)
    def task(value: object) -> None:
        seen.append(value)

    app.conf.accept_content = ["pickle", "json"]
    seen: list[object] = []
    task.apply_async([{b"\xff"}], serializer="pickle", compression="zlib")
    task.apply_async(["too late"], expires=-1)
    assert (work(app), seen) == ({}, [{b"\xff"}])


@pytest.mark.parametrize("pool_class", [TaskPool, solo.TaskPool], ids=["threads", "solo"])
@pytest.mark.parametrize("error", [MemoryError, SystemExit, KeyboardInterrupt])
def test_a_task_that_crashes_is_dead_lettered(app: Celery, pool_class, error) -> None:
    @app.task(shared=False)
    def crash() -> None:
        attempts.append(None)
        raise error

    attempts: list[None] = []
    crash.apply_async(task_id="crash")
    echo(app, "next").delay()
    reasons = work(app, pool_class=pool_class)
    assert (list(reasons), len(attempts)) == (["crash"], DEATHS_MAX)
    assert error.__name__ in reasons["crash"]


@pytest.mark.parametrize("pool_class", [TaskPool, solo.TaskPool], ids=["threads", "solo"])
def test_a_task_that_exits_is_repeated_only_on_request(app: Celery, pool_class) -> None:
    @app.task(shared=False, reject_on_worker_lost=False)
    def command() -> None:
        attempts.append(None)
        sys.exit(0)

    attempts: list[None] = []
    command.delay()
    assert work(app, pool_class=pool_class) == {}
    assert len(attempts) == 1


@pytest.mark.parametrize("is_green", [False, True])
def test_a_pool_of_greenlets_gets_a_warning(app: Celery, caplog, is_green: bool) -> None:
    with patch.object(TaskPool, "is_green", is_green):
        work(app)
    assert ("--pool=prefork" in caplog.text) == is_green


def test_an_unacknowledged_failure_is_dead_lettered_with_a_short_reason(app: Celery) -> None:
    @app.task(shared=False, acks_on_failure_or_timeout=False)
    def fail() -> None:
        raise ValueError("x" * 100_000)

    fail.apply_async(task_id="fail")
    reason = work(app)["fail"]
    assert "ValueError" in reason
    assert len(reason) < 2000


def test_a_chord_calls_back_though_a_process_dies_after_storing_its_result(app: Celery) -> None:
    def run(request, pool) -> None:
        ran.append(request.id)
        if len(ran) > 1:
            request.execute_using_pool(pool)
            return
        app.backend.store_result(request.id, 1, "SUCCESS")
        try:
            raise WorkerLostError
        except WorkerLostError:
            request.on_failure(ExceptionInfo())

    ran: list[str] = []
    app.conf.result_backend = "raftdjango.celery.results.ResultBackend"
    chord([echo(app, "part")], echo(app, "callback")).delay()
    assert queued() == ["part"]
    work(app, run)
    assert ran == ["part", "part", "callback"]
