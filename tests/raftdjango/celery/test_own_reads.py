"""Celery's own queries add no waits for current data, and don't make a request hang in an outage."""

from __future__ import annotations

from unittest import mock

import pytest
from celery import chord, group
from celery.app.trace import build_tracer
from django.db import transaction
from django_celery_results.models import TaskResult

from raftdjango.celery.broker import notices
from raftdjango.celery.broker.worker import WorkerProcessState
from raftdjango.celery.models import QueuedTask
from raftdjango.exceptions import ClusterUnavailable
from raftdjango.integration.patches.messages import mark_tasks_and_messages
from tests.raftdjango.celery.broker.messages import echo
from tests.support.backend.consistency_support import balance, clock, node

__all__ = ["clock", "node"]
pytestmark = pytest.mark.django_db(transaction=True, databases=["default", "other"])


@pytest.fixture(autouse=True)
def _result_backend(app):
    app.conf.result_backend = "raftdjango.celery.results.ResultBackend"


@pytest.fixture
def run(app, monkeypatch):
    """Return a function that runs the task `echo` as a worker does."""
    monkeypatch.setattr(WorkerProcessState, "is_worker", True)
    monkeypatch.setattr("raftdjango.integration.patches.messages._may_use_channels", lambda: False)
    mark_tasks_and_messages()
    trace = build_tracer("echo", app.tasks["echo"], app=app)

    def run(task_id, **request):
        trace(task_id, (1,), {}, {"id": task_id, "delivery_info": {}, **request})

    return run


def test_storing_a_result_and_continuing_a_chain_need_no_wait(app, node, run):
    run("id", chain=[app.signature("echo")])
    assert node.asked == []
    assert TaskResult.objects.get().status == "SUCCESS"
    assert QueuedTask.objects.count() == 1


def test_counting_the_results_of_a_chord_needs_no_wait(app, node, run):
    callback = app.signature("echo")
    header = chord([callback.clone(), callback.clone()], app=app)(callback).parent
    node.asked.clear()
    for result in header.results:
        run(result.id, group=header.id, chord=callback)
    assert node.asked == []
    assert QueuedTask.objects.count() == 3


def test_sending_a_task_or_a_notice_needs_no_wait(app, node):
    echo(app, "id").delay()
    notices.post("default", [notices.build("exchange", "key", {})])
    assert node.asked == []


def test_sending_a_group_waits_once(app, node):
    group([echo(app, name) for name in "abcde"], app=app).delay()
    assert len(node.asked) == 1


def test_a_transaction_that_begins_with_a_progress_report_is_not_replayed(app, node):
    node.behind(lambda: TaskResult.objects.create(task_id="id"))
    with transaction.atomic():
        app.backend.store_result("id", None, "HALFWAY")
        assert len(node.asked) == 1
        assert balance() == 7
    assert len(node.asked) == 1


def test_polling_for_a_result_reads_locally(app, node):
    app.backend.store_result("id", 5, "SUCCESS")
    node.down = True
    assert app.AsyncResult("id").get() == 5
    assert node.asked == []


def test_the_state_of_a_task_is_current(app, node):
    node.behind(lambda: app.backend.store_result("id", 5, "SUCCESS"))
    assert app.AsyncResult("id").ready()


LOOKUPS = [lambda app: app.AsyncResult("id").ready(), lambda app: app.GroupResult.restore("id")]


@pytest.mark.parametrize("look_up", LOOKUPS)
def test_a_lookup_fails_in_an_outage(app, node, look_up):
    node.down = True
    with mock.patch("time.sleep", side_effect=AssertionError), pytest.raises(ClusterUnavailable):
        look_up(app)


def test_a_worker_repeats_a_lookup_after_an_outage(app, node, monkeypatch):
    """Celery looks up a redelivered task before it starts, and an error would fail the task."""
    monkeypatch.setattr(WorkerProcessState, "is_worker", True)
    node.down = True
    with mock.patch("time.sleep", side_effect=lambda _: setattr(node, "down", False)):
        assert app.AsyncResult("id").state == "PENDING"
    assert len(node.asked) == 2
