"""`revoke()` and `celery queues --cancel` delete tasks, even if no worker is running."""

from __future__ import annotations

from contextlib import suppress
from types import SimpleNamespace

import pytest
from celery import Celery, chain, chord, current_app, group
from celery.signals import task_revoked
from click.testing import CliRunner
from django.db import transaction
from django_celery_results.models import ChordCounter

from raftdjango.celery import send
from raftdjango.celery.broker import cancelling, command, queues
from raftdjango.celery.models import Message, Notice, QueuedTask
from raftdjango.celery.outbox import deliver
from tests.raftdjango.celery.broker.fake_workers import Worker, put
from tests.raftdjango.celery.broker.messages import echo, queued

pytestmark = [
    pytest.mark.extended,
    pytest.mark.django_db(transaction=True, databases=["default", "other"]),
]

State = QueuedTask.State


@pytest.fixture
def app():
    before = current_app._get_current_object()
    backend = "raftdjango.celery.results.ResultBackend"
    with Celery("broker", broker="raftdjango://", backend=backend, fixups=[]) as app:

        @app.task(name="echo", shared=False)
        def task(value=None):
            return value

        yield app
    before.set_current()


@pytest.mark.parametrize("serializer", ["json", "pickle"])
@pytest.mark.parametrize(
    "revoke",
    [
        lambda app, result: result.revoke(),
        lambda app, result: app.control.revoke([result.id, "unknown"], terminate=True),
        lambda app, result: app.control.broadcast("terminate", {"task_id": [result.id]}),
        lambda app, result: app.control.revoke_by_stamped_headers({"order": [7, "8"]}),
        lambda app, result: app.control.revoke_by_stamped_headers(["order=8"]),
    ],
    ids=["result", "ids", "terminate", "stamps", "stamps from the command line"],
)
def test_a_revoked_task_is_deleted_and_its_result_says_so(app: Celery, revoke, serializer) -> None:
    def receiver(request, **kwargs) -> None:
        signalled.append(request.id)

    app.conf.task_serializer = serializer
    results = []
    signalled = []
    for name, order in [("unwanted", "8"), ("wanted", "9")]:
        signature = echo(app, name)
        signature.stamp(order=order)
        results.append(signature.apply_async(countdown=86400))
    task_revoked.connect(receiver)
    try:
        revoke(app, results[0])
    finally:
        task_revoked.disconnect(receiver)
    assert queued() == ["wanted"]
    assert [result.state for result in results] == ["REVOKED", "PENDING"]
    assert signalled == ["unwanted"]
    assert Notice.objects.count() == 1, "the workers are told as well"


def test_a_dead_lettered_task_keeps_the_result_of_its_failure(app: Celery) -> None:
    result = echo(app, "failed").delay()
    app.backend.mark_as_failure(result.id, ValueError("wrong"))
    QueuedTask.objects.update(state=State.ASIDE)
    result.revoke()
    assert (queued(), result.state) == ([], "FAILURE")


def test_revoking_rolls_back_with_the_callers_transaction(app: Celery) -> None:
    result = echo(app, "kept").delay()
    with suppress(KeyError), transaction.atomic():
        result.revoke()
        raise KeyError
    assert (queued(), result.state) == (["kept"], "PENDING")
    assert not Notice.objects.exists(), "the workers must not discard it either"


def test_a_prefetched_task_never_starts_and_a_running_one_keeps_its_row(app: Celery) -> None:
    put("running")
    put("prefetched")
    world = SimpleNamespace(now=0.0, runs=[])
    worker = Worker(world, size=1, prefetch=2, names="a")
    worker.step()
    worker.step()
    app.control.revoke(["running", "prefetched"])
    assert queued() == ["running"]
    worker.finish(worker.running[0])
    worker.step()
    worker.step()
    assert (world.runs, queued(), worker.holder.messages()) == (["running"], [], [])


@pytest.mark.parametrize("compression", [None, "gzip"])
def test_a_chord_of_revoked_tasks_fails_instead_of_waiting(app: Celery, compression) -> None:
    app.conf.task_compression = compression
    result = chord(group(echo(app, "a"), echo(app, "b")), echo(app, "callback")).delay()
    result.parent.revoke()
    assert (queued(), result.state) == ([], "FAILURE")
    assert not ChordCounter.objects.exists()


def test_a_task_is_revoked_in_the_outbox(app: Celery) -> None:
    app.conf.broker_url = "raftdjango://other"
    result = send(echo(app, "unwanted"))
    result.revoke()
    assert (Message.objects.count(), result.state) == (0, "REVOKED")
    send(chain(echo(app, "first"), echo(app, "last"))).revoke()
    deliver("default")
    assert queued("other") == ["first"]


def test_large_messages_are_cancelled_in_several_transactions(app: Celery, monkeypatch) -> None:
    monkeypatch.setattr(cancelling, "BATCH_BYTES", 1)
    for name in "abc":
        echo(app, name).delay()
    assert cancelling.cancel(app, QueuedTask.objects.all()) == 3
    assert queued() == []


def test_revoke_cancels_large_messages_in_several_transactions(app: Celery, monkeypatch) -> None:
    def receiver(request, **kwargs) -> None:
        remaining.append(len(queued()))

    monkeypatch.setattr(cancelling, "BATCH_BYTES", 1)
    remaining: list[int] = []
    result = group([echo(app, name) for name in "abc"]).delay()
    task_revoked.connect(receiver)
    try:
        result.revoke()
    finally:
        task_revoked.disconnect(receiver)
    assert remaining == [2, 1, 0]


def run_command(app: Celery, *arguments: str, **options):
    return CliRunner().invoke(command.queues, arguments, obj=SimpleNamespace(app=app), **options)


def test_the_command_shows_every_row_of_the_table(app: Celery) -> None:
    for name in "abcd":
        echo(app, name, queue="not configured\x1b").delay()
    echo(app, "later", queue="not configured\x1b").apply_async(countdown=3600)
    del app.amqp.queues["not configured\x1b"]
    for name, state in [("a", State.TAKEN), ("b", State.RUNNING), ("c", State.ASIDE)]:
        QueuedTask.objects.filter(task_id=name).update(state=state)
    empty, queue, task = run_command(app).output.splitlines()
    assert (empty, queue) == ("celery: 0", r"not configured\x1b: 3")
    assert task.startswith("  echo: 2 due (longest wait: ")
    assert task.endswith("), 1 scheduled, 1 running, 1 dead-lettered")
    listed = run_command(app, "--list").output.splitlines()
    assert sorted(line.split("\t")[0] for line in listed) == sorted(queued())


def test_the_command_cancels_one_task_or_all_of_one_name(app: Celery) -> None:
    results = [echo(app, name).delay() for name in "abc"]
    queues.put("default", "celery", {"headers": {"task": "other", "id": "d"}, "properties": {}})
    assert run_command(app, "--cancel", "--yes").exit_code == 2
    assert run_command(app, "--cancel", "--yes", "--task=ech").exit_code == 1
    assert run_command(app, "--cancel", "--task=echo", input="n\n").exit_code == 1
    assert run_command(app, "--cancel", "--id=a", "--yes").output == "Tasks cancelled: 1\n"
    assert queued() == ["b", "c", "d"]
    assert "Tasks cancelled: 2" in run_command(app, "--cancel", "--task=echo", input="y\n").output
    assert queued() == ["d"]
    assert {result.state for result in results} == {"REVOKED"}


def test_revoking_by_stamp_spares_a_task_that_only_mentions_the_stamp(app: Celery) -> None:
    signature = echo(app, "wanted")
    signature.stamp(other=["order", "8"])
    signature.delay()
    app.control.revoke_by_stamped_headers({"order": "8"})
    assert queued() == ["wanted"]


def test_task_that_starts_while_it_is_being_cancelled_keeps_its_row(app, monkeypatch) -> None:
    result = echo(app, "started").delay()
    rows = QueuedTask.objects.all()
    monkeypatch.setattr(
        cancelling, "_acquire_write_lock", lambda _: rows.update(state=State.RUNNING)
    )
    assert cancelling.cancel(app, rows) == 0
    assert rows.count() == 1
    assert result.state == "PENDING"
