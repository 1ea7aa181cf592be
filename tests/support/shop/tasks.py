"""Tasks that record each of their runs as a line in a file that all machines of the test share."""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path
from typing import Any

from celery import shared_task
from celery.worker.control import control_command

from tests.support.project.models import Item
from tests.support.shop.changing import row_changed
from tests.support.shop.notes import note

__all__ = ["note", "row_changed"]


@shared_task(bind=True)
def tick(self: Any, name: str = "tick") -> None:
    request = self.request
    note(
        "run",
        name=name,
        id=request.id,
        due=(request.headers or {}).get("due"),
        token=(request.headers or {}).get("fencing_token"),
    )


@shared_task
def add(x: int, y: int) -> int:
    return x + y


@shared_task
def collect(results: list[int], name: str) -> int:
    note("callback", name=name, sum=sum(results))
    return sum(results)


@shared_task
def slow(name: str, seconds: float) -> None:
    note("begin", name=name)
    time.sleep(seconds)
    note("end", name=name)


@shared_task
def look(name: str) -> None:
    """Record whether this machine has the item that the sender created."""
    note("look", name=name, found=Item.objects.filter(name=name).exists())


@shared_task(bind=True)
def until(self: Any, name: str, file: str) -> None:
    """Run until the file exists."""
    note("until", name=name, worker=self.request.hostname)
    while not Path(file).exists():
        time.sleep(0.05)


@shared_task
def die() -> None:
    note("die")
    os.kill(os.getpid(), signal.SIGKILL)


@shared_task
def exhaust_memory() -> None:
    note("exhaust_memory")
    bytes(10**15)


@control_command()
def fail_loop(state: Any) -> None:
    """Raise an error in a worker's event loop, which makes the worker exit."""

    def fail() -> None:
        raise OSError("raised by the test")

    state.consumer.call_soon(fail)


@shared_task
def tell_pid() -> None:
    note("pid", pid=os.getpid())
