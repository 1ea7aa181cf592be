"""Tasks that record their runs. Celery's autodiscovery does not import this module."""

from __future__ import annotations

import builtins
import os
import signal
import sys
from pathlib import Path
from typing import Any

from django.tasks import TaskContext, task

from raftdjango.exceptions import ClusterUnavailable, lock_contention
from tests.support.project.models import Item
from tests.support.shop.notes import note
from tests.support.waiting import wait_until


@task
def echo(name: str, **values: Any) -> dict[str, Any]:
    note("run", name=name)
    return values


@task
async def count_items(name: str) -> int:
    return await Item.objects.filter(name=name).acount()


@task
def divide(dividend: int, divisor: int) -> float:
    return dividend / divisor


@task
def exit_normally() -> None:
    sys.exit(0)


@task
def raise_builtin(name: str) -> None:
    raise getattr(builtins, name)


@task
def time_out_behind_a_lock() -> None:
    raise lock_contention("Another transaction holds the write lock.")


@task
def return_object() -> object:
    return object()


@task(takes_context=True)
def be_unavailable(context: TaskContext, attempts: int) -> None:
    if context.attempt <= attempts:
        raise ClusterUnavailable("The cluster has no leader.")


@task(takes_context=True)
def work_until(context: TaskContext, name: str, file: str) -> int:
    note("run", name=name, worker=context.task_result.worker_ids[-1], pid=os.getpid())
    wait_until(Path(file).exists, "permission to finish")
    Item.objects.get_or_create(name=name)
    return context.attempt


@task
def die_unless(file: str) -> None:
    if not Path(file).exists():
        os.kill(os.getpid(), signal.SIGKILL)
