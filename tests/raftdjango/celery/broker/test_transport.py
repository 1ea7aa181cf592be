"""The transport in one process: transactions, routing, notices, and errors."""

from __future__ import annotations

import asyncio
import json
import os
import resource
from contextlib import ExitStack, closing, suppress
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest
from celery import Celery, chain, chord, group
from celery.app.trace import build_tracer
from celery.exceptions import SoftTimeLimitExceeded
from click.testing import CliRunner
from django.core.exceptions import ImproperlyConfigured
from django.db import connections, transaction
from django.utils import timezone
from django_celery_results.models import ChordCounter
from kombu import Consumer, Exchange, Queue
from kombu.asynchronous import Hub
from kombu.common import Broadcast

from raftdjango.celery import results, send
from raftdjango.celery.broker import command, queues, sending
from raftdjango.celery.broker.worker import WorkerProcessState
from raftdjango.celery.checks import check_broker
from raftdjango.celery.models import Message, Notice, QueuedTask
from raftdjango.celery.outbox import Delivery, build_message, deliver
from raftdjango.celery.results import ResultBackend
from raftdjango.celery.wait_for_sender import HEADER
from raftdjango.events.broadcasts import PURGE_DELAY_MS
from raftdjango.exceptions import (
    ClusterUnavailable,
    CommitUncertain,
    TransactionConflict,
    TransactionTooLarge,
)
from tests.raftdjango.celery.broker.messages import echo, queued
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.extended,
    pytest.mark.django_db(transaction=True, databases=["default", "other"]),
]


def fails_once(*errors: Exception, after_writing: bool = False):
    """Make the first attempts to write a message raise these errors."""
    left = list(errors)
    put = queues.put

    def faulty(*args, **kwargs) -> None:
        if after_writing or not left:
            put(*args, **kwargs)
        if left:
            raise left.pop(0)

    return patch.object(queues, "put", faulty)


@pytest.mark.parametrize("how", [send, lambda task: task.delay()], ids=["send", "delay"])
def test_a_task_commits_with_the_callers_transaction(app: Celery, how) -> None:
    with suppress(KeyError), transaction.atomic():
        how(echo(app, "undone"))
        raise KeyError
    with transaction.atomic():
        how(echo(app, "kept"))
    assert queued() == ["kept"]
    assert not Message.objects.exists()


def test_with_separate_broker_database_delay_is_immediate_and_send_uses_outbox(app) -> None:
    app.conf.broker_url = "raftdjango://other"
    with suppress(KeyError), transaction.atomic():
        echo(app, "delayed").delay()
        send(echo(app, "undone"))
        raise KeyError
    send(echo(app, "sent"))
    assert deliver("default") == 1
    assert (queued(), queued("other")) == ([], ["delayed", "sent"])


def test_a_held_task_of_a_shard_moves_to_the_outbox_that_the_admin_shows(app: Celery) -> None:
    message = build_message(echo(app, "held"))[0]
    message.error = "It was held back."
    message.save(using="other")
    with patch("raftdjango.celery.outbox.all_shards", return_value=["other"]):
        assert deliver("default") == 0
    assert list(Message.objects.values_list("task_id", "error")) == [("held", message.error)]
    assert not Message.objects.using("other").exists()


def test_a_periodic_task_is_queued_once_though_its_scheduler_dies(app: Celery) -> None:
    build_message(echo(app, "due"))[0].save()
    first, second = Delivery("default", app), Delivery("default", app)
    for delivery, batch in [(first, first.next_batch()), (second, second.next_batch())]:
        delivery.publish(batch)
    assert (queued(), deliver("default")) == (["due"], 0)


def test_the_outbox_keeps_a_batch_whose_transaction_fails(app: Celery) -> None:
    def second_fails(using, queue, message, **options) -> None:
        if message["headers"]["id"] == "second":
            raise ClusterUnavailable("away")
        put(using, queue, message, **options)

    put = queues.put
    for name in ("first", "second"):
        build_message(echo(app, name))[0].save()
    with patch.object(queues, "put", second_fails), pytest.raises(ClusterUnavailable):
        deliver("default")
    assert (deliver("default"), queued()) == (2, ["first", "second"])


def retry(task) -> None:
    task.retry(countdown=0)


@pytest.mark.parametrize(
    ("resume", "count"),
    [
        (retry, 1),
        (lambda task: task.replace(chain(echo(task.app, "x"), echo(task.app, "y"))), 1),
        (lambda task: task.replace(group(echo(task.app, "x"), echo(task.app, "y"))), 2),
    ],
    ids=["retry", "replace by a chain", "replace by a group"],
)
def test_retry_and_replace_survive_the_rollback_of_their_task(
    app: Celery, resume, count: int
) -> None:
    app.conf.result_backend = "raftdjango.celery.results.ResultBackend"

    @app.task(bind=True, shared=False)
    @transaction.atomic
    def task(self) -> None:
        echo(app, "undone").delay()
        resume(self)

    request = {"id": "it", "called_directly": False, "delivery_info": {}}
    build_tracer(task.name, task, app=app)("it", (), {}, request)
    assert app.AsyncResult("it").traceback is None or resume is retry
    assert len(queued()) == count
    assert "undone" not in queued()
    assert ChordCounter.objects.count() == count - 1


def test_a_retry_is_sent_though_the_soft_time_limit_ends_its_wait(app: Celery) -> None:
    task = app.task(bind=True, shared=False)(transaction.atomic(retry))
    with fails_once(SoftTimeLimitExceeded()):
        build_tracer(task.name, task, app=app)("it", (), {}, {"id": "it", "delivery_info": {}})
    assert queued() == ["it"]


def test_the_outbox_sends_a_chord_once_the_broker_is_back(app: Celery) -> None:
    app.conf.broker_url = "raftdjango://other"
    app.conf.result_backend = "raftdjango.celery.results.ResultBackend"
    send(chord([echo(app, "part")], echo(app, "callback")))
    with fails_once(ClusterUnavailable("away")), pytest.raises(ClusterUnavailable):
        deliver("default")
    assert (deliver("default"), queued("other")) == (1, ["part"])


def test_a_worker_begins_a_chord_once_the_cluster_is_back(app: Celery) -> None:
    app.conf.result_backend = "raftdjango.celery.results.ResultBackend"
    with (
        patch.object(WorkerProcessState, "is_worker", new=True),
        patch.object(results, "RETRY_DELAY_S", 0),
        patch.object(ChordCounter, "save", side_effect=[ClusterUnavailable("away"), None]),
    ):
        chord([echo(app, "part")], echo(app, "callback")).delay()
    assert queued() == ["part"]


def test_only_the_senders_transaction_has_to_fit_the_arguments(app: Celery) -> None:
    app.conf.result_backend = "raftdjango.celery.results.ResultBackend"
    client = connections["default"].replication.client
    with patch.object(client, "transaction_bytes_max", 50_000):
        for name in "abc":
            echo(app, name).delay("x" * 30_000)
        with pytest.raises(TransactionTooLarge) as rejection:
            echo(app, "d").delay("x" * 50_000)
        queues.prefetch("default", "a worker", ["celery"], 3)
    assert queues.held_by("default", "a worker").count() == 3
    assert not app.backend.exception_safe_to_retry(rejection.value), "it would retry forever"


@pytest.mark.parametrize("error", [TransactionConflict("changed"), ClusterUnavailable("away")])
def test_a_chord_calls_back_after_its_transaction_has_failed(app: Celery, error) -> None:
    app.conf.result_backend = "raftdjango.celery.results.ResultBackend"
    backend: ResultBackend = app.backend
    header = group([echo(app, "part")]).freeze()
    callback = echo(app, "callback")
    backend.apply_chord((header.id, header.results), callback)
    backend.store_result("part", 1, "SUCCESS")
    with fails_once(error):
        backend.on_chord_part_return(
            SimpleNamespace(id="part", group=header.id, chord=callback), "SUCCESS", 1
        )
    assert queued() == ["callback"]
    assert not ChordCounter.objects.exists()


@pytest.mark.parametrize("error", [ClusterUnavailable("away"), CommitUncertain("unknown")])
def test_delay_raises_the_databases_error_and_is_not_repeated(app: Celery, error) -> None:
    with fails_once(error), pytest.raises(type(error)):
        echo(app, "lost").delay()
    assert not queued()


@pytest.mark.parametrize("was_written", [None, False, True])
def test_a_worker_sends_a_task_once_the_cluster_is_back(app: Celery, was_written) -> None:
    error: Exception = ClusterUnavailable("away")
    if was_written is not None:
        error = CommitUncertain("unknown", resolver=lambda timeout_s: was_written)
    with (
        patch.object(WorkerProcessState, "is_worker", new=True),
        patch.object(sending, "RETRY_DELAY_S", 0),
        fails_once(error, after_writing=bool(was_written)),
    ):
        echo(app, "next").delay()
    assert queued() == ["next"]


def test_a_worker_sends_a_task_again_if_the_cluster_has_forgotten_the_outcome(app) -> None:
    with (
        patch.object(WorkerProcessState, "is_worker", new=True),
        patch.object(sending, "RETRY_DELAY_S", 0),
        fails_once(CommitUncertain("unknown", resolver=lambda timeout_s: None)),
    ):
        echo(app, "next").delay()
    assert queued() == ["next"]


def test_a_worker_does_not_repeat_a_task_if_a_second_outage_hides_the_outcome(app) -> None:
    error = CommitUncertain("unknown", resolver=Mock(side_effect=[None, True]))
    refresh = Mock(side_effect=[None, ClusterUnavailable("away"), None])
    with (
        patch.object(WorkerProcessState, "is_worker", new=True),
        patch.object(sending, "RETRY_DELAY_S", 0),
        patch.object(type(connections["default"].replication), "refresh", refresh),
        fails_once(error, after_writing=True),
    ):
        echo(app, "next").delay()
    assert queued() == ["next"]


def test_deleting_a_queue_honors_if_empty_and_spares_other_queues(app: Celery) -> None:
    for name in "ab":
        echo(app, name, queue=name).delay()
    with app.connection() as connection:
        connection.default_channel.queue_delete("a", if_empty=True)
        assert queued() == ["a", "b"]
        connection.default_channel.queue_delete("a")
    assert queued() == ["b"]


def test_the_outbox_keeps_the_tasks_that_missed_the_schedulers_deadline(app: Celery) -> None:
    build_message(echo(app, "due"))[0].save()
    delivery = Delivery("default", app)
    delivery.deadline = float("-inf")
    delivery.publish(delivery.next_batch())
    assert delivery.record() == 0
    assert deliver("default") == 1
    assert queued() == ["due"]


def test_no_error_makes_a_worker_reconnect(app: Celery) -> None:
    """Celery 5.5's pool would lose track of its running tasks and never acknowledge them."""
    with app.connection() as connection:
        assert connection.connection_errors + connection.channel_errors == ()


def test_async_code_can_send(app: Celery) -> None:
    async def view() -> None:
        echo(app, "async").delay()
        assert app.control.ping(timeout=0.01) == []

    asyncio.run(view())
    assert queued() == ["async"]
    assert HEADER in json.loads(QueuedTask.objects.get().payload)["headers"]


def test_task_sent_with_allow_async_unsafe_rolls_back_with_its_transaction(
    app: Celery, monkeypatch
) -> None:
    async def cell() -> None:
        with suppress(KeyError), transaction.atomic():
            echo(app, "undone").delay()
            raise KeyError
        connections.close_all()

    monkeypatch.setenv("DJANGO_ALLOW_ASYNC_UNSAFE", "1")
    asyncio.run(cell())
    assert not queued()


def test_an_eta_without_a_time_zone_is_in_utc_as_for_celery(app: Celery, settings) -> None:
    settings.TIME_ZONE = "America/Chicago"
    eta = datetime(2999, 1, 1, tzinfo=UTC)
    echo(app, "later").apply_async(eta=eta.replace(tzinfo=None))
    assert QueuedTask.objects.get().due_at == eta


@pytest.mark.parametrize("use_tz", [True, False])
def test_a_task_waits_in_the_table_for_its_eta(app: Celery, settings, use_tz: bool) -> None:
    settings.USE_TZ = use_tz
    echo(app, "later").apply_async(countdown=3600)
    assert not queues.has_work("default", ["celery"])
    with app.connection() as connection:
        assert connection.default_channel.basic_get("celery") is None
        with patch.object(timezone, "now", return_value=timezone.now() + timedelta(seconds=3601)):
            assert connection.default_channel.basic_get("celery").headers["id"] == "later"


def test_exchanges_route_by_the_projects_queues(app: Celery) -> None:
    feeds = Exchange("feeds", "topic")
    app.conf.task_queues = [
        Queue("celery"),
        Queue("all", feeds, "feed.#"),
        Queue("imports", feeds, "feed.import"),
        Broadcast("everybody"),
    ]
    echo(app, "x", exchange="feeds", routing_key="feed.import").delay()
    echo(app, "y", queue="everybody").delay()
    assert sorted(QueuedTask.objects.values_list("queue", flat=True)) == ["all", "imports"]
    assert Notice.objects.get().exchange == "everybody"
    with pytest.raises(LookupError, match="CELERY_TASK_QUEUES"):
        echo(app, "z", exchange="feeds", routing_key="other").delay()


def test_requeued_message_is_marked_as_redelivered(app: Celery) -> None:
    def receive(message) -> None:
        seen.append(message.delivery_info["redelivered"])
        message.ack() if seen[-1] else message.requeue()

    seen: list[bool] = []
    echo(app, "again").delay()
    with (
        app.connection() as connection,
        Consumer(connection, [Queue("celery")], on_message=receive),
    ):
        for _ in range(2):
            connection.drain_events(timeout=120)
    assert seen == [False, True]
    wait_until(lambda: not queued(), "the acknowledgement")


def test_purge_keeps_prefetched_tasks(app: Celery) -> None:
    for name in ("held", "waiting"):
        echo(app, name).delay()
    echo(app, "scheduled").apply_async(countdown=60)
    queues.prefetch("default", "a worker", ["celery"], 1)
    assert (app.control.purge(), queued()) == (2, ["held"])


def test_the_command_counts_only_this_brokers_queues(app: Celery) -> None:
    def output() -> str:
        return CliRunner().invoke(command.queues, obj=SimpleNamespace(app=app)).output

    echo(app, "waiting").delay()
    assert output().startswith("celery: 1\n")
    app.conf.broker_url = "memory://"
    assert "only with raftdjango://" in output()


def test_listeners_get_all_notices_since_their_start_even_after_a_restore(app) -> None:
    def heard(connection) -> list[str]:
        bodies.clear()
        with suppress(TimeoutError):
            while True:
                connection.drain_events(timeout=0)
        return [body["arguments"]["task_id"] for body in bodies]

    bodies: list[dict] = []
    app.control.revoke("before")
    with app.connection() as first, app.connection() as second:
        for name, broker_connection in [("first", first), ("second", second)]:
            queue = app.control.mailbox.get_queue(name)
            callbacks = [lambda body, message: bodies.append(body)]
            Consumer(
                broker_connection.default_channel, [queue], no_ack=True, callbacks=callbacks
            ).consume()
        app.control.revoke("after")
        assert heard(first) == heard(second) == ["after"]
        last = Notice.objects.latest("pk")
        Notice.objects.all().delete()
        assert heard(first) == []
        last.pk = 1
        last.save()
        assert heard(first) == ["after"]
    assert not QueuedTask.objects.exists()


def test_old_notices_and_unread_results_are_deleted(app: Celery) -> None:
    app.conf.result_backend = "rpc://"
    result = echo(app, "task").delay()
    reply_to = json.loads(QueuedTask.objects.get().payload)["properties"]["reply_to"]
    for to in (reply_to, "a process that has died"):
        request = SimpleNamespace(reply_to=to, correlation_id="task", children=[])
        app.backend.store_result("task", 7, "SUCCESS", request=request)
    assert result.get(timeout=60) == 7
    app.backend.result_consumer.stop()
    app.control.revoke("old")
    for model in (Notice, QueuedTask):
        assert model.objects.exclude(expires_ms=None).update(expires_ms=-PURGE_DELAY_MS - 1)
    app.control.revoke("new")
    assert (Notice.objects.count(), QueuedTask.objects.count()) == (1, 1)


@pytest.mark.parametrize("alias", ["plain", "Other"])
def test_broker_url_with_an_invalid_database_is_rejected(app: Celery, alias: str) -> None:
    app.conf.broker_url = f"raftdjango://{alias}"
    (problem,) = check_broker()
    assert problem.id == "raftdjango.E082"
    with pytest.raises(ImproperlyConfigured, match=repr(alias)):
        app.connection_for_write().connect()
    app.conf.broker_url = problem.hint.split()[-1]
    assert not check_broker()


def test_broker_cannot_use_the_caches_database(
    app: Celery, settings, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(settings.DATABASES["other"], "RESERVED_FOR", "cache")
    app.conf.broker_url = "raftdjango://other"
    assert [problem.id for problem in check_broker()] == ["raftdjango.E032"]
    app.conf.broker_url = "raftdjango://"
    assert not check_broker()


def test_a_process_with_many_open_files_can_wait_for_replies(app: Celery) -> None:
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    with ExitStack() as stack:
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(limits[0], 2048), limits[1]))
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
        for _ in range(1100):
            stack.callback(os.close, os.open(os.devnull, os.O_RDONLY))
        assert app.control.ping(timeout=0.01) == []
        with app.connection() as connection, pytest.raises(TimeoutError):
            connection.drain_events(timeout=0.1)


def test_a_workers_loop_gets_control_back_after_each_message(app: Celery) -> None:
    """With --autoscale, the loop has to read from each new process before it forks many more."""

    def receive(message) -> None:
        turns.append(turn)
        message.ack()

    turns: list[int] = []
    for name in "abc":
        echo(app, name).delay()
    with (
        closing(Hub()) as hub,
        app.connection() as connection,
        Consumer(connection, [Queue("celery")], on_message=receive) as consumer,
    ):
        connection.register_with_event_loop(hub)
        wait_until(lambda: len(consumer.channel.holder.undelivered) == 3, "three messages")
        loop = hub.create_loop()
        for turn in range(100):  # noqa: B007
            if len(turns) < 3:
                next(loop)
    assert len(set(turns)) == 3
