"""The tasks of one canvas are queued together, or not at all."""

from __future__ import annotations

import asyncio
from contextvars import copy_context
from unittest.mock import patch

import pytest
from celery import Celery, chord, group
from celery.signals import before_task_publish
from django.db import connection, connections
from django.db.models import QuerySet
from django_celery_results.models import ChordCounter
from kombu import Exchange, Queue
from kombu.exceptions import EncodeError

from raftdjango.celery.broker import sending
from raftdjango.celery.broker.worker import WorkerProcessState
from raftdjango.celery.models import Notice, QueuedTask
from raftdjango.exceptions import ClusterUnavailable, CommitUncertain, TransactionTooLarge
from tests.raftdjango.celery.broker.messages import echo, queued

pytestmark = pytest.mark.django_db(transaction=True, databases=["default", "other"])

CANVASES = {
    "group": lambda app: group(echo(app, name) for name in "abc"),
    "list": lambda app: group([echo(app, name) for name in "abc"]),
    "nested": lambda app: group(echo(app, "a"), group(echo(app, "b"), echo(app, "c"))),
    "chord": lambda app: chord([echo(app, name) for name in "abc"], echo(app, "callback")),
    "chain": lambda app: group([echo(app, name) for name in "abc"]) | echo(app, "next"),
    "chunks": lambda app: app.tasks["echo"].chunks([(n,) for n in range(6)], 2),
    "three queues": lambda app: echo(app, "a", exchange="topic", routing_key="key"),
}


@pytest.fixture(autouse=True)
def results(app: Celery, monkeypatch) -> None:
    app.conf.result_backend = "raftdjango.celery.results.ResultBackend"
    monkeypatch.setattr(sending, "STREAMING_THRESHOLD_S", float("inf"))


def third_write_fails():
    """Make the insert of the third task fail, once, whether or not it is inserted in bulk."""
    rows = []
    insert = QuerySet._insert

    def faulty(queryset, objs, *args, **kwargs):
        if queryset.model is QueuedTask:
            before = len(rows)
            rows.extend(objs)
            if before < 3 <= len(rows):
                if earlier := objs[: 2 - before]:
                    insert(queryset, earlier, *args, **kwargs)
                raise ClusterUnavailable("Nothing was written.")
        return insert(queryset, objs, *args, **kwargs)

    return patch.object(QuerySet, "_insert", faulty)


@pytest.mark.parametrize("kind", CANVASES)
def test_all_tasks_are_queued_or_none(app: Celery, kind: str) -> None:
    topic = Exchange("topic", "topic")
    app.conf.task_queues = [Queue("celery"), *(Queue(name, topic, "#") for name in "xyz")]
    app.conf.task_send_sent_event = True
    with third_write_fails(), pytest.raises(ClusterUnavailable):
        CANVASES[kind](app).delay()
    assert (queued(), ChordCounter.objects.count(), Notice.objects.count()) == ([], 0, 0)
    CANVASES[kind](app).delay()
    assert len(queued()) == 3
    assert Notice.objects.count() == (1 if kind == "three queues" else 3)


def test_separate_broker_database_gets_all_tasks_or_none(app: Celery) -> None:
    app.conf.broker_url = "raftdjango://other"
    with third_write_fails(), pytest.raises(ClusterUnavailable):
        CANVASES["chord"](app).delay()
    assert not queued("other")


def test_a_task_that_cannot_be_serialized_fails_its_whole_group(app: Celery) -> None:
    with pytest.raises(EncodeError):
        group(echo(app, "a"), echo(app, "b", args=[object()])).delay()
    assert not queued()


def test_a_worker_queues_each_task_once_when_the_cluster_is_back(app: Celery) -> None:
    with (
        patch.object(WorkerProcessState, "is_worker", new=True),
        patch.object(sending, "RETRY_DELAY_S", 0),
        third_write_fails(),
    ):
        CANVASES["chord"](app).delay()
    assert (queued(), ChordCounter.objects.count()) == (["a", "b", "c"], 1)


def test_async_code_can_send_a_group(app: Celery) -> None:
    async def view() -> None:
        CANVASES["group"](app).delay()

    asyncio.run(view())
    assert queued() == ["a", "b", "c"]


def test_a_context_that_outlives_its_group_still_sends_tasks(app: Celery) -> None:
    """For example, a signal receiver may create an asyncio task, which copies the context."""

    def receiver(**kwargs) -> None:
        contexts.append(copy_context())

    contexts = []
    before_task_publish.connect(receiver)
    try:
        CANVASES["list"](app).delay()
    finally:
        before_task_publish.disconnect(receiver)
    contexts[0].run(echo(app, "later").delay)
    assert queued() == ["a", "b", "c", "later"]


def test_a_generator_runs_outside_the_transaction(app: Celery) -> None:
    def tasks():
        for name in "abc":
            yield echo(app, name)
        assert not connection.in_atomic_block
        echo(app, "separate").delay()
        raise KeyError

    with pytest.raises(KeyError):
        group(tasks()).delay()
    assert queued() == ["separate"]


def test_the_first_tasks_of_a_generator_that_blocks_are_queued_meanwhile(app: Celery) -> None:
    def tasks():
        for name in "abc":
            yield echo(app, name)
        assert "a" in queued()

    with patch.object(sending, "STREAMING_THRESHOLD_S", 0):
        group(tasks()).delay()
    assert queued() == ["a", "b", "c"]


def test_oversized_group_is_queued_in_several_transactions(app: Celery) -> None:
    def send(*sizes: int) -> None:
        group([app.signature("echo", ["x" * size]) for size in sizes]).delay()

    with patch.object(connections["default"].replication.client, "transaction_bytes_max", 50_000):
        with pytest.raises(TransactionTooLarge):
            send(30_000, 30_000, 50_000)
        assert not queued()
        with third_write_fails(), pytest.raises(CommitUncertain, match="first 2 tasks"):
            send(30_000, 30_000, 30_000)
        assert len(queued()) == 2
        send(*[1000] * 50)
    assert len(queued()) == 52
