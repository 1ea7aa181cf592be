"""Adapt `db_worker`, of django-tasks-db and of early versions of django-tasks, to a cluster.

* Before version 0.13, the worker executes `BEGIN EXCLUSIVE` as raw SQL on SQLite, which the backend
  rejects. It can use `atomic()` and row locks instead, as it does on PostgreSQL.
* On SIGTERM, the worker exits immediately unless its `running_task` is true. It sets that attribute
  only after it has committed its claim on a task. A commit waits for the cluster, so a busy worker
  often receives the signal in between, and the task would stay in the state "running" forever.
"""

from __future__ import annotations

import signal
from contextlib import suppress
from importlib import import_module
from typing import Any

from django.apps import apps
from django.db.models.signals import pre_save

from raftdjango.conf import replicated_aliases

MODEL = "django_tasks_database.DBTaskResult"


def patch_database_tasks() -> None:
    """Apply the patches, if the project uses one of the two packages."""
    try:
        model = apps.get_model(MODEL)
    except LookupError:
        return
    pre_save.connect(_on_saving_task, sender=model)
    with suppress(ImportError, AttributeError):
        _avoid_raw_begin(import_module("..utils", model.__module__))


def _avoid_raw_begin(utils: Any) -> None:
    original = utils.connection_requires_manual_exclusive_transaction

    def requires_raw_begin(connection: Any) -> bool:
        return connection.alias not in replicated_aliases() and bool(original(connection))

    utils.connection_requires_manual_exclusive_transaction = requires_raw_begin


def _on_saving_task(instance: Any, **kwargs: Any) -> None:
    """Mark the worker as busy before it writes a claim. The worker itself clears the mark."""
    # The command keeps its worker in a local variable, but the signal handler is bound to it.
    worker: Any = getattr(signal.getsignal(signal.SIGTERM), "__self__", None)
    if instance.status == "RUNNING" and hasattr(worker, "running_task"):
        worker.running_task = True
