"""The worker of django-tasks-db can claim tasks in a cluster, and abandons none of them."""

import signal
import sys
from types import SimpleNamespace

import pytest
from django.apps import apps
from django.db.models.signals import pre_save

from raftdjango.integration.patches import database_tasks

pytestmark = pytest.mark.extended


class Worker:
    running_task = False

    def shutdown(self, number, frame):
        pass


class TaskResult(SimpleNamespace):
    pass


@pytest.mark.parametrize(("status", "is_busy"), [("READY", False), ("RUNNING", True)])
def test_worker_is_busy_before_its_claim_is_written(monkeypatch, status, is_busy):
    worker = Worker()
    monkeypatch.setattr(apps, "get_model", lambda label: TaskResult)
    database_tasks.patch_database_tasks()
    pre_save.send(TaskResult, instance=TaskResult(status=status))  # Not every process has a worker.
    monkeypatch.setattr(signal, "getsignal", lambda number: worker.shutdown)
    pre_save.send(TaskResult, instance=TaskResult(status=status))
    assert worker.running_task is is_busy


def test_raw_begin_is_used_only_on_plain_sqlite(monkeypatch):
    utils = SimpleNamespace(connection_requires_manual_exclusive_transaction=lambda _: True)
    monkeypatch.setitem(sys.modules, f"{__package__}.utils", utils)
    monkeypatch.setattr(apps, "get_model", lambda label: TaskResult)
    database_tasks.patch_database_tasks()
    is_raw = utils.connection_requires_manual_exclusive_transaction
    assert is_raw(SimpleNamespace(alias="plain"))
    assert not is_raw(SimpleNamespace(alias="default"))
