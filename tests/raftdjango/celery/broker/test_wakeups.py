"""Tasks and notices reach an idle consumer without polling, and timed events are not missed."""

from __future__ import annotations

import errno
import select
import threading
from contextlib import closing
from datetime import timedelta
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest
from celery.signals import worker_shutting_down
from django.db import connections
from django.utils import timezone
from kombu import Consumer, Exchange, Queue
from kombu.asynchronous import Hub

from raftdjango.celery.broker import holder as holder_module
from raftdjango.celery.broker import leases, queues, transport
from raftdjango.celery.broker.holder import Disposition, Holder
from raftdjango.celery.models import QueuedTask, WorkerLease
from tests.raftdjango.celery.broker.fake_workers import put
from tests.support.node.wakeups import NEVER_S, own_dispatcher
from tests.support.waiting import TIMEOUT_S, wait_until

pytestmark = [pytest.mark.extended, pytest.mark.django_db(transaction=True)]


@pytest.fixture(autouse=True)
def no_polling(monkeypatch):
    monkeypatch.setattr(holder_module, "IDLE_SLEEP_S_MAX", NEVER_S)
    monkeypatch.setattr(transport, "SLOW_POLL_INTERVAL_S", NEVER_S)
    monkeypatch.setattr(transport, "BUSY_POLL_INTERVAL_S", NEVER_S)
    with own_dispatcher():
        yield


@pytest.fixture
def holder():
    """A running holder that has had its first wake-up, and has then gone to sleep."""
    holder = Holder("default", lambda: None)
    holder.queues = ["a"]
    with patch.object(holder, "notify", wraps=holder.notify) as notify:
        holder.start()
        wait_until(lambda: notify.called, "the first wake-up")
    with patch.object(holder._work_available, "wait", wraps=holder._work_available.wait) as wait:
        holder.notify()
        calls = wait.call_args_list
        wait_until(lambda: any(call.args[0] > TIMEOUT_S for call in calls), "the holder to sleep")
    yield holder
    holder.close()
    for held in holder.messages():
        holder.settle(held, Disposition.FINISHED)
    assert holder.join(TIMEOUT_S)


def test_a_new_task_wakes_an_idle_holder(holder):
    put("task")
    wait_until(lambda: holder.undelivered, "the task")


def test_wakeups_that_find_no_work_are_combined(holder, monkeypatch):
    is_pausing = threading.Event()
    may_continue = threading.Event()

    def pause(seconds: float) -> None:
        is_pausing.set()
        may_continue.wait(TIMEOUT_S)

    monkeypatch.setattr(holder_module, "time", SimpleNamespace(sleep=pause))
    put("task", queue="elsewhere")
    assert is_pausing.wait(TIMEOUT_S)
    with patch.object(holder, "step", wraps=holder.step) as step:
        put("task", queue="elsewhere")
        put("task")
        step.assert_not_called()
    may_continue.set()
    wait_until(lambda: holder.undelivered, "the task")


def test_starting_a_holder_fails_if_it_cannot_listen_for_changes():
    error = OSError(errno.EMFILE, "Too many open files")
    with patch("socket.socketpair", side_effect=error), pytest.raises(OSError, match="open files"):
        Holder("default", lambda: None).start()


def test_an_idle_holder_wakes_when_a_scheduled_task_is_due(holder):
    for delay in (timedelta(days=1), timedelta(seconds=0.2)):
        headers = {"task": "task", "id": str(delay), "eta": (timezone.now() + delay).isoformat()}
        queues.put("default", "a", {"headers": headers, "properties": {}})
    wait_until(lambda: holder.undelivered, "the task")
    assert QueuedTask.objects.get(state=QueuedTask.State.SCHEDULED).task_id == "1 day, 0:00:00"


def test_an_idle_holder_takes_over_when_a_lease_expires(holder, monkeypatch):
    monkeypatch.setattr(leases, "RENEWAL_TIMEOUT_S", 0.05)
    put("task", queue="elsewhere")
    QueuedTask.objects.update(queue="a", state=QueuedTask.State.RUNNING, holder="dead")
    WorkerLease.objects.create(holder="dead")
    wait_until(lambda: holder.undelivered, "the task")


@pytest.mark.parametrize("has_event_loop", [False, True], ids=["drain_events", "event loop"])
def test_a_notice_wakes_a_waiting_consumer(app, has_event_loop):
    exchange = Exchange("news", "fanout")
    queue = Queue("mine", exchange, auto_delete=True)
    received = []

    def publish() -> None:
        with app.connection() as connection:
            for number in range(3):
                connection.Producer().publish(number, exchange=exchange)
                wait_until(lambda: len(received) > number, "the notice")  # noqa: B023
        connections.close_all()

    publisher = threading.Thread(target=publish)
    with (
        closing(Hub()) as hub,
        app.connection() as connection,
        Consumer(connection, [queue], no_ack=True, callbacks=[lambda b, _: received.append(b)]),
    ):
        if has_event_loop:
            connection.register_with_event_loop(hub)
        hub.call_repeatedly(0.02, lambda: None)  # Return from `next(loop)` without reading notices.
        loop = hub.create_loop()
        publisher.start()
        while len(received) < 3 and publisher.is_alive():
            if has_event_loop:
                next(loop)
            else:
                connection.drain_events(timeout=NEVER_S)
    publisher.join()
    assert received == [0, 1, 2]


@pytest.mark.parametrize("reason", ["holds_messages", "needs_polling"])
def test_the_event_loop_polls_quickly_only_while_a_channel_is_busy(reason):
    timers = []
    loop = SimpleNamespace(call_later=lambda delay_s, callback: timers.append(callback))
    channel = Mock(holds_messages=False, needs_polling=False, poll=lambda: False)
    consumer = transport.ConsumerLoop(loop, [channel], wake=lambda: None)
    setattr(channel, reason, True)
    consumer.deliver()
    consumer.deliver()
    timers.pop()()
    assert len(timers) == 1
    setattr(channel, reason, False)
    timers.pop()()
    assert not timers


def test_a_shutdown_wakes_the_event_loop(app, monkeypatch):
    monkeypatch.setattr(worker_shutting_down, "receivers", [])
    with (
        patch.object(transport, "on_table_change"),
        closing(Hub()) as hub,
        app.connection() as connection,
    ):
        connection.register_with_event_loop(hub)
        descriptors = select.poll()
        for descriptor in hub.readers:
            descriptors.register(descriptor, select.POLLIN)
        assert not descriptors.poll(0)
        worker_shutting_down.send(sender="worker")
        assert descriptors.poll(0)
    assert not worker_shutting_down.receivers
