"""raftdjango's own rows send no model signals."""

from __future__ import annotations

import pytest
from celery import Celery, current_app
from django.apps import apps
from django.contrib.auth.models import Group
from django.db.models import signals

from raftdjango.celery import send
from raftdjango.celery.broker.holder import Disposition, Holder
from raftdjango.celery.models import QueuedTask
from raftdjango.celery.outbox import deliver
from raftdjango.formats.system_tables.internal_models import InternalModel
from raftdjango.locks import lock
from raftdjango.models import Cluster, History, LockPlace, State

pytestmark = pytest.mark.django_db(transaction=True, databases=["default", "other"])

SIGNALS = [
    getattr(signals, f"{when}_{what}")
    for when in ("pre", "post")
    for what in ("init", "save", "delete")
]


@pytest.fixture
def senders():
    """The senders of all signals seen by a receiver that listens to every model."""

    def receiver(sender, **kwargs) -> None:
        found.add(sender)

    found = set()
    for signal in SIGNALS:
        signal.connect(receiver)
    yield found
    for signal in SIGNALS:
        signal.disconnect(receiver)


@pytest.fixture
def app():
    before = current_app._get_current_object()
    with Celery("broker", broker="raftdjango://other", fixups=[]) as app:
        yield app
    before.set_current()


def test_the_broker_the_outbox_and_locks_send_no_signals(app: Celery, senders) -> None:
    send(app.signature("sent"))
    assert deliver("default") == 1
    app.signature("revoked").delay().revoke()
    holder = Holder("other", lambda: None)
    holder.queues = ["celery"]
    holder.step()
    holder.settle(holder.undelivered.pop(), Disposition.FINISHED)
    holder.close()
    while holder.held:
        holder.step()
    app.signature("deleted").delay()
    assert QueuedTask.objects.using("other").get().delete()[0] == 1
    with lock("import"):
        assert LockPlace.objects.get().lock.name == "import"
    assert not LockPlace.objects.exists()
    assert State.objects.get().applied_index
    Group.objects.create(name="the project's own models still send signals")
    assert senders == {Group}


def test_every_model_with_rows_is_internal() -> None:
    ours = {model for model in apps.get_models() if model.__module__.startswith("raftdjango.")}
    assert {model for model in ours if not issubclass(model, InternalModel)} == {Cluster, History}


def test_instances_have_defaults_and_deferred_fields_as_usual(app: Celery) -> None:
    assert (QueuedTask().pk, QueuedTask().state) == (None, QueuedTask.State.READY)
    assert QueuedTask(pk=7).id == 7
    with pytest.raises(TypeError, match="colour"):
        QueuedTask(colour="red")
    app.signature("echo").delay()
    row = QueuedTask.objects.using("other").only("task").get()
    assert "payload" in row.get_deferred_fields()
    assert "echo" in row.payload
