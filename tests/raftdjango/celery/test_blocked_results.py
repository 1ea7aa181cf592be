"""Waiting for a result raises an error only if the caller's transaction blocks that result."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from unittest.mock import patch

import pytest
from celery import chord, exceptions, group
from django.core.handlers.base import BaseHandler
from django.db import connections, transaction
from django.db.transaction import TransactionManagementError

from raftdjango.celery import send
from raftdjango.celery.models import QueuedTask
from raftdjango.transaction import transaction_mode
from tests.raftdjango.celery.broker.messages import queued
from tests.support.backend.block_support import create, has_lock, names
from tests.support.backend.helpers import elsewhere

pytestmark = [
    pytest.mark.extended,
    pytest.mark.django_db(transaction=True, databases=["default", "other"]),
]

DATABASE = "raftdjango.celery.results.ResultBackend"
EXTERNAL = "cache+memory://"
CANVASES = {
    "task": lambda echo: echo.s(1),
    "chain": lambda echo: echo.s(1) | echo.s() | echo.s(),
    "group": lambda echo: group(echo.s(1), echo.s(2)),
    "chord": lambda echo: chord([echo.s(1), echo.s(2)], echo.s()),
    "chain to group": lambda echo: echo.s(1) | group(echo.s(), echo.s()),
    "group of chains": lambda echo: group(echo.s(1) | echo.s(), echo.s(2) | echo.s()),
}


class StillWaiting(Exception):
    """Raised to interrupt a wait that continues after its first poll."""


@pytest.fixture(autouse=True)
def _close_result_consumer(app):
    yield
    if app.conf.result_backend == "rpc://":
        app.backend.result_consumer.stop()


@contextmanager
def replacing_sleep(effect):
    """Replace the pause between two polls, in Celery's result backends and in raftdjango's."""
    with (
        patch("celery.backends.base.time", wraps=time) as clock,
        patch("raftdjango.celery.results.time", clock),
    ):
        clock.sleep.side_effect = effect
        yield


def wait(result, **options):
    with replacing_sleep(StillWaiting):
        return result.get(**options)


def echo_task(app, backend=DATABASE):
    app.conf.result_backend = backend
    return app.tasks["echo"]


@pytest.mark.parametrize("backend", [DATABASE, EXTERNAL])
@pytest.mark.parametrize("canvas", CANVASES)
def test_waiting_for_an_uncommitted_canvas_fails(app, backend, canvas):
    with transaction.atomic():
        result = CANVASES[canvas](echo_task(app, backend)).delay()
        with pytest.raises(TransactionManagementError, match="'default' and is not queued until"):
            wait(result)
    assert queued()
    with pytest.raises(StillWaiting):
        wait(result)


def test_inspecting_the_workers_fails_only_inside_a_transaction(app):
    with transaction.atomic():
        with pytest.raises(TransactionManagementError, match="reply to the command 'active'"):
            app.control.inspect(timeout=0.01).active()
        app.control.revoke("unknown")
    assert app.control.inspect(timeout=0.01).active() is None


@pytest.mark.parametrize("canvas", ["task", "group"])
def test_waiting_with_an_asynchronous_backend_fails(app, canvas):
    with transaction.atomic(), pytest.raises(TransactionManagementError, match="not queued"):
        wait(CANVASES[canvas](echo_task(app, "rpc://")).delay())


@pytest.mark.parametrize("alias", ["default", "other"])
@pytest.mark.parametrize("canvas", ["task", "chain", "group"])
def test_waiting_for_a_task_in_the_outbox_fails(app, alias, canvas):
    app.conf.broker_url = "memory://"
    with transaction.atomic(alias), pytest.raises(TransactionManagementError, match=repr(alias)):
        wait(send(CANVASES[canvas](echo_task(app, EXTERNAL))))


def test_a_caller_with_a_timeout_still_gets_a_timeout_error(app):
    with transaction.atomic(), pytest.raises(exceptions.TimeoutError, match="not queued"):
        wait(echo_task(app).delay(), timeout=600)


@pytest.mark.parametrize("backend", [DATABASE, "django-db", "rpc://"])
def test_waiting_on_a_snapshot_of_the_results_fails(app, backend):
    result = echo_task(app, backend).delay()
    with transaction.atomic(), pytest.raises(TransactionManagementError, match="does not see"):
        wait(result)


def test_a_wait_on_a_snapshot_lasts_until_its_timeout(app):
    result = echo_task(app).delay()
    with transaction.atomic(), pytest.raises(StillWaiting):
        wait(result, timeout=600)


def test_a_transaction_on_an_unrelated_database_may_wait(app):
    with transaction.atomic("other"), pytest.raises(StillWaiting):
        wait(echo_task(app).delay())


def test_a_transaction_receives_an_external_result_after_yielding_to_the_worker(app):
    echo = echo_task(app, EXTERNAL)
    with transaction.atomic():
        result = echo.delay()

    def work():
        with transaction.atomic():
            QueuedTask.objects.filter(task_id=result.id).delete()
        connections.close_all()
        app.backend.mark_as_done(result.id, 7)

    mode = transaction_mode("IMMEDIATE", timeout=0.01)
    with ThreadPoolExecutor(1) as worker, mode, transaction.atomic():
        echo.delay()
        worker.submit(work)
        assert result.get(interval=0.001) == 7


@pytest.mark.parametrize("backend", [DATABASE, EXTERNAL])
@pytest.mark.parametrize("canvas", ["task", "group"])
def test_a_wait_releases_the_write_lock_for_the_worker(app, backend, canvas):
    echo = echo_task(app, backend)
    result = CANVASES[canvas](echo).delay()

    def work():
        for task in getattr(result, "results", [result]):
            app.backend.mark_as_done(task.id, 7)

    def sleep(seconds):
        assert not has_lock()
        elsewhere(work)

    with replacing_sleep(sleep), transaction.atomic():
        create("ada")
        assert result.get(timeout=600) == (7 if canvas == "task" else [7, 7])
    assert names() == ["ada"]


def test_finished_ignored_and_eager_tasks_return_their_results(app):
    echo = echo_task(app)
    finished = echo.delay()
    app.backend.mark_as_done(finished.id, 7)
    with transaction.atomic():
        assert wait(finished) == 7
        assert wait(echo.apply_async(ignore_result=True)) is None
        app.conf.task_always_eager = True
        assert echo.delay(7).get() == 7
        assert CANVASES["chord"](echo).delay().get() == [1, 2]


def test_a_failed_chain_raises_its_own_exception(app):
    result = CANVASES["chain"](echo_task(app)).delay()
    app.backend.mark_as_failure(result.parent.id, KeyError("missing"))
    with transaction.atomic(), pytest.raises(KeyError):
        wait(result)


def test_the_advice_for_atomic_requests_works(app, rf, monkeypatch):
    def view(request):
        result = echo_task(app).delay()
        if connections["default"].in_atomic_block:
            return wait(result)
        finish = partial(app.backend.mark_as_done, result.id, 7)
        return result.get(interval=0.001, on_interval=finish)

    monkeypatch.setitem(connections.settings["default"], "ATOMIC_REQUESTS", value=True)
    with pytest.raises(TransactionManagementError, match=r"non_atomic_requests\(using='default'\)"):
        BaseHandler().make_view_atomic(view)(rf.post("/"))
    fixed_view = transaction.non_atomic_requests(using="default")(view)
    assert BaseHandler().make_view_atomic(fixed_view)(rf.post("/")) == 7
