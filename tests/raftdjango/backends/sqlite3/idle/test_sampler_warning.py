"""A view or task that waits while it holds the write lock is logged, and the advice works."""

from __future__ import annotations

import inspect
import logging
import threading
from unittest import mock

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from celery import Celery
from django.db import connection, transaction
from django.http import HttpResponse
from django.test import AsyncClient, Client
from django.urls import path

from raftdjango.backends.node_client import callers
from raftdjango.backends.sqlite3.idle import sampler
from raftdjango.backends.sqlite3.idle.sampler import _warn as warn
from raftdjango.testing.cluster import InProcessClient
from raftdjango.transaction import yield_lock
from raftdjango.utils.forks import PerProcess
from tests.support.backend.block_support import create, names
from tests.support.backend.helpers import elsewhere
from tests.support.backend.models import Tag
from tests.support.backend.yielding import slow_to_yield
from tests.support.waiting import TIMEOUT_S, wait_until

pytestmark = pytest.mark.extended

with_database = pytest.mark.django_db(transaction=True)
line_reported = threading.Event()


def charge() -> None:
    line_reported.wait(TIMEOUT_S)


CHARGE_LINE = f"{__name__.replace('.', '/')}.py:{inspect.getsourcelines(charge)[1] + 1} in charge"


@transaction.atomic
def checkout(request=None):
    create("ada")
    charge()
    return HttpResponse()


async def async_checkout(request):
    return await sync_to_async(checkout)(request)


urlpatterns = [path("sync", checkout), path("async", async_checkout)]


@pytest.fixture(autouse=True)
def sampling(monkeypatch, settings):
    """Enable sampling, which is normally off in tests, and let `charge()` wait for a warning."""

    def warn_about_charge(hold, line, **options):
        if line == CHARGE_LINE:  # On a busy machine, any other line may be slow too.
            warn(hold, line, **options)
            line_reported.set()

    settings.ROOT_URLCONF = __name__
    monkeypatch.setattr(sampler, "SocketClient", InProcessClient)
    monkeypatch.setattr(sampler, "REPORT_THRESHOLD_S", 0.001)
    monkeypatch.setattr(sampler, "_warn", warn_about_charge)
    monkeypatch.setattr(sampler, "_recent_by_line", PerProcess(dict))
    line_reported.clear()
    token = callers.current_caller.set("view POST /checkout")
    with slow_to_yield(600):
        yield
    callers.current_caller.reset(token)


@pytest.fixture
def handler(monkeypatch):
    replacement = mock.Mock(level=logging.WARNING)
    monkeypatch.setattr(sampler.logger, "handlers", [replacement])
    return replacement.handle


def logged(handler) -> list[str]:
    """Wait for all pending warnings, and return their messages."""
    for recent in list(sampler._recent_by_line.get().values()):
        recent.thread.join(TIMEOUT_S)
    return [call.args[0].getMessage() for call in handler.call_args_list]


async def post_over_asgi():
    await AsyncClient().post("/async")


def run_task():
    app = Celery(set_as_current=False, fixups=[])
    app.task(name="shop.checkout", shared=False)(checkout).apply().get()


@with_database
@pytest.mark.parametrize(
    ("caller", "run"),
    [
        ("view POST /sync", lambda: Client().post("/sync")),
        ("view POST /async", async_to_sync(post_over_asgi)),
        ("task shop.checkout", run_task),
    ],
)
def test_the_warning_names_the_caller_and_the_line(caller, run, handler):
    run()
    (message,) = logged(handler)
    assert message.startswith(f"The {caller} spent at least ")
    assert f" at {CHARGE_LINE} while it held the write lock of the database 'default'" in message
    assert "out of the transaction, or call raftdjango.transaction.yield_lock()" in message


@with_database
@pytest.mark.parametrize("advice", ["move the wait", "yield_lock"])
def test_following_the_advice_unblocks_other_writers_and_ends_the_warning(advice, handler):
    @transaction.atomic
    def write_slowly():
        Tag.objects.create(slug="other")
        wait_for_heartbeats()
        line_reported.set()

    other_writer = threading.Thread(target=elsewhere, args=[write_slowly])
    with transaction.atomic():
        create("ada")
        other_writer.start()
        if advice == "yield_lock":
            yield_lock()
            charge()
        else:
            transaction.on_commit(charge)
    other_writer.join()
    assert logged(handler) == []
    assert (names(), Tag.objects.count()) == (["ada"], 1)


def wait_for_heartbeats() -> None:
    """Keep the write lock for as many heartbeats as the watchdog needs to report a line."""
    hold = connection.replication.transaction.lock.hold
    for _ in range(3):
        wait_until(lambda last_s=hold.last_check_s: hold.last_check_s > last_s, "a heartbeat")


@with_database
def test_a_handler_that_writes_to_the_database_runs_after_the_transaction(handler):
    handler.side_effect = lambda record: Tag.objects.create(slug="logged")
    with transaction.atomic():
        checkout()
        wait_for_heartbeats()
        assert not handler.called
    assert len(logged(handler)) == 1
    assert Tag.objects.get().slug == "logged"


@with_database
def test_a_stuck_transaction_is_logged_and_a_blocked_handler_stops_no_heartbeat(
    handler, monkeypatch
):
    monkeypatch.setattr(sampler, "RELEASE_TIMEOUT_S", 0)
    unblocked = threading.Event()
    handler.side_effect = lambda record: unblocked.wait()
    try:
        with transaction.atomic():
            checkout()
            wait_until(lambda: handler.called, "the warning")
            wait_for_heartbeats()
    finally:
        unblocked.set()
    assert len(logged(handler)) == 1


def warn_about(*lines: str) -> None:
    for line in lines:
        warn(mock.Mock(), line, get_idle_s=lambda: 1)


def test_a_line_is_logged_once_per_interval(handler, monkeypatch):
    warn_about("pay", "mail")
    assert len(logged(handler)) == 2
    warn_about("pay")
    assert len(logged(handler)) == 2
    monkeypatch.setattr(sampler, "REPEAT_INTERVAL_S", 0)
    warn_about("pay")
    assert len(logged(handler)) == 3


def test_a_blocked_handler_holds_a_bounded_number_of_threads(handler, monkeypatch):
    monkeypatch.setattr(sampler, "REPEAT_INTERVAL_S", 0)
    unblocked = threading.Event()
    handler.side_effect = lambda record: unblocked.wait()
    warn_about(*map(str, range(2 * sampler.WARNINGS_MAX)))
    unblocked.set()
    assert len(logged(handler)) == sampler.WARNINGS_MAX
