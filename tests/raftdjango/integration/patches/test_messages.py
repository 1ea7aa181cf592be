"""A task or message waits once and sees the writes before it, and a worker outlasts an outage."""

from __future__ import annotations

import asyncio
import sys
from contextlib import suppress
from contextvars import copy_context
from importlib import import_module
from types import SimpleNamespace
from unittest import mock

import django
import pytest
from asgiref.sync import async_to_sync, sync_to_async
from celery import Celery
from celery.app.trace import build_tracer
from channels.consumer import AsyncConsumer, SyncConsumer
from django.core.management import BaseCommand, call_command
from django.db import connection, transaction
from django.dispatch import Signal

from raftdjango.backends.node_client import origins, proposal_ids, work
from raftdjango.backends.node_client.ids import ORIGIN_SLICE
from raftdjango.backends.sqlite3 import read_waits
from raftdjango.consistency import linearizable
from raftdjango.exceptions import ClusterUnavailable
from raftdjango.formats.entries.origins import OriginKind
from raftdjango.integration.patches.messages import (
    HUEY_APP,
    TASKS_BACKPORT_APP,
    mark_tasks_and_messages,
)
from tests.support.backend.consistency_support import balance, clock, node
from tests.support.backend.models import Account

__all__ = ["clock", "node"]
pytestmark = pytest.mark.django_db(transaction=True, databases=["default", "other"])


class Huey:
    """Like huey's `Huey`, whose consumer passes each task to `execute()`."""

    immediate = False

    def execute(self, task, timestamp=None):
        return task.execute()


@pytest.fixture(autouse=True)
def huey(monkeypatch):
    """Hook into all libraries. This process may have set up Django before it imported them."""
    huey = Huey()
    monkeypatch.setitem(sys.modules, HUEY_APP, SimpleNamespace(HUEY=huey))
    signals = SimpleNamespace(task_started=Signal(), task_finished=Signal())
    monkeypatch.setitem(sys.modules, f"{TASKS_BACKPORT_APP}.signals", signals)
    for consumer in (AsyncConsumer, SyncConsumer):
        monkeypatch.setattr(consumer, "dispatch", vars(consumer)["dispatch"])
    with mock.patch("django.apps.apps.is_installed", {HUEY_APP, TASKS_BACKPORT_APP}.__contains__):
        mark_tasks_and_messages()
    return huey


def as_celery_task(function, *, is_eager=False):
    """Run a function as a worker would, but without Celery's own closing of connections."""
    app = Celery(set_as_current=False, fixups=[])

    @app.task(shared=False)
    def task():
        return function()

    trace = build_tracer(task.name, task, app=app, eager=True, propagate=True)
    return trace("id", (), {}, {"is_eager": is_eager}).retval


def as_huey_task(function):
    task = type("Task", (), {"name": "job", "execute": staticmethod(function)})()
    return sys.modules[HUEY_APP].HUEY.execute(task)


def tasks_signals():
    package = "django.tasks" if django.VERSION >= (6, 0) else TASKS_BACKPORT_APP
    return import_module(f"{package}.signals")


def new_task_result():
    return SimpleNamespace(id=object(), status="RUNNING", task=SimpleNamespace(module_path="a.b"))


def as_django_task(function):
    """Run a function as a backend of `django.tasks` would."""
    result = new_task_result()
    tasks_signals().task_started.send(None, task_result=result)
    try:
        return function()
    finally:
        tasks_signals().task_finished.send(None, task_result=result)


class Consumer(AsyncConsumer):
    async def call(self, message):
        await sync_to_async(message["function"])()


class BlockingConsumer(SyncConsumer):
    def call(self, message):
        message["function"]()


def as_message(function, consumer=Consumer):
    results = []
    message = {"type": "call", "function": lambda: results.append(function())}
    async_to_sync(consumer().dispatch)(message)
    return results[0]


def as_sync_message(function):
    return as_message(function, BlockingConsumer)


def as_command(name, function):
    class Command(BaseCommand):
        __module__ = f"app.management.commands.{name}"
        requires_system_checks = ()

        def handle(self, **options):
            self.result = function()

    call_command(command := Command())
    return command.result


UNITS = [as_celery_task, as_huey_task, as_django_task, as_message, as_sync_message]


def read_three_times():
    return [balance(), balance(), balance()]


def origin():
    return proposal_ids.next()[ORIGIN_SLICE]


# -- One unit of work -----------------------------------------------------------------------------


@pytest.mark.parametrize("run", UNITS)
def test_a_unit_waits_once_and_sees_the_writes_before_it(node, run):
    assert run(read_three_times) == [7, 7, 7]
    node.behind(lambda: Account.objects.update(balance=8))
    assert run(read_three_times) == [8, 8, 8]
    assert len(node.asked) == 2


@pytest.mark.parametrize("run", UNITS)
def test_a_unit_ends_even_if_it_fails(node, run):
    def fail():
        balance()
        raise LookupError

    with pytest.raises(LookupError):
        run(fail)
    read_three_times()
    assert len(node.asked) == 4
    node.down = True
    with mock.patch.object(read_waits.time, "sleep", None), pytest.raises(ClusterUnavailable):
        balance()


@pytest.mark.parametrize("run", UNITS)
def test_history_can_tell_the_writes_of_two_units_apart(run):
    assert len({origin(), run(origin), run(origin)}) == 3
    kind, name, *_ = run(lambda: origins.current().describe(()))
    assert kind is OriginKind.TASK
    assert name.rpartition(".")[2] in {"task", "job", "b", "Consumer", "BlockingConsumer"}


@pytest.mark.parametrize(
    "run", [lambda function: as_celery_task(function, is_eager=True), as_huey_task, as_django_task]
)
def test_a_task_that_runs_immediately_is_part_of_its_caller(node, huey, run):
    huey.immediate = True

    def caller():
        assert (balance(), run(balance), balance()) == (7, 7, 7)
        assert run(origin) == origin()

    as_django_task(caller)
    assert len(node.asked) == 1


def test_a_backend_can_send_the_two_signals_in_different_contexts():
    result = new_task_result()
    started = copy_context()
    started.run(tasks_signals().task_started.send, None, task_result=result)
    started.copy().run(tasks_signals().task_finished.send, None, task_result=result)
    assert started.run(work.current).has_ended


def test_a_message_does_not_use_the_proof_of_an_earlier_message_that_is_still_running(node):
    class Slow(AsyncConsumer):
        async def call(self, message):
            await sync_to_async(balance)()
            node.behind(lambda: Account.objects.update(balance=8))
            later = {"type": "call", "function": lambda: balances.append(balance())}
            await asyncio.create_task(Consumer().dispatch(later))

    balances = []
    async_to_sync(Slow().dispatch)({"type": "call"})
    assert balances == [8]


# -- Outages --------------------------------------------------------------------------------------


@pytest.fixture
def retries(node, monkeypatch):
    """Begin an outage that ends at a worker's third retry. Return the delays of the retries."""
    delays = []

    def sleep(delay_s):
        delays.append(delay_s)
        assert len(delays) <= 3
        node.down = len(delays) < 3

    monkeypatch.setattr(read_waits.time, "sleep", sleep)
    node.down = True
    return delays


def read_in_transaction():
    with transaction.atomic():
        return balance()


def read_for_update():
    with transaction.atomic():
        return Account.objects.select_for_update().get().balance


@pytest.mark.parametrize("read", [balance, read_in_transaction, read_for_update])
@pytest.mark.parametrize("run", [as_celery_task, as_huey_task])
def test_a_task_pauses_in_an_outage_and_repeats_no_side_effect(retries, caplog, run, read):
    emails = []

    def task():
        emails.append("sent")
        return read()

    assert run(task) == 7
    assert (emails, len(retries)) == (["sent"], 3)
    (warning,) = caplog.messages
    assert "pauses until the cluster is available. No raftnode answers." in warning


@pytest.mark.parametrize("name", ["db_worker", "run_huey", "runworker"])
def test_a_workers_command_pauses_in_an_outage(retries, name):
    assert as_command(name, balance) == 7


@pytest.mark.parametrize(
    "run",
    [
        lambda function: as_celery_task(function, is_eager=True),
        lambda function: as_command("send_report", function),
        as_huey_task,
        as_django_task,
        as_message,
        as_sync_message,
    ],
)
def test_code_outside_a_worker_fails_in_an_outage(retries, huey, run):
    huey.immediate = True
    with pytest.raises(ClusterUnavailable):
        run(balance)
    assert retries == []


def test_a_task_can_ask_for_an_error_instead(retries):
    with pytest.raises(ClusterUnavailable):
        as_celery_task(linearizable()(balance))
    assert retries == []


def test_a_consumer_that_catches_the_error_continues_after_the_outage(node):
    def balance_if_available():
        with suppress(ClusterUnavailable):
            return balance()

    node.down = True
    assert as_message(balance_if_available) is None
    node.down = False
    assert as_message(balance_if_available) == 7


def test_a_task_does_not_wait_for_a_file_that_is_replaced_meanwhile(node, retries, monkeypatch):
    monkeypatch.setattr(connection, "close_at", None)
    file_class = type(connection.database_file)
    with (
        mock.patch.object(file_class, "is_superseded", lambda _: bool(node.asked)),
        pytest.raises(ClusterUnavailable, match="removed or replaced"),
    ):
        as_celery_task(balance)
    assert retries == []
