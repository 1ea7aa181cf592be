"""Tell systemd what a worker or a scheduler is doing, with any broker.

`systemctl status` shows the text. A deploy reads it to learn that the process works, and which
tasks delay its shutdown. Unlike a test task, this does not depend on the length of the queue.

The deploys of later releases compare these texts (see `hosting/deploy/remote/workers.py`).
"""

from __future__ import annotations

import os
import socket
import threading
import time
from contextlib import suppress
from typing import Any

from celery.signals import worker_ready, worker_shutting_down

from raftdjango.celery.broker import broker_alias

TAKING_TASKS = "Taking tasks"
ACTIVE = "Active"
STANDBY = "On standby"
FINISHING_PREFIX = "Finishing "
FAILING_PREFIX = "Failing: "
TEXT_LENGTH_MAX = 900
"""systemd ignores a message of more than 4096 bytes."""
SEND_TIMEOUT_S = 1.0
UPDATE_INTERVAL_S = 0.5


class _State:
    text = ""
    is_stopping = False


def report(text: str) -> None:
    """Set the status text of this process's unit. Do nothing outside systemd."""
    if not _State.is_stopping:
        _send(text)


def report_failure(reason: object) -> None:
    """Report why this process cannot do its work at present."""
    report(f"{FAILING_PREFIX}{reason}")


def _send(text: str) -> None:
    address = os.environ.get("NOTIFY_SOCKET")
    if not address or text == _State.text:
        return
    if address.startswith("@"):
        address = f"\0{address[1:]}"
    # A line break would begin another instruction to systemd.
    line = " ".join(text.split())[:TEXT_LENGTH_MAX]
    with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as connection:
        connection.settimeout(SEND_TIMEOUT_S)
        connection.sendto(f"STATUS={line}".encode(errors="replace"), address)
        _State.text = text


def connect_signals() -> None:
    """Report the start and the shutdown of this process, if it becomes a worker."""
    worker_ready.connect(_on_ready)
    worker_shutting_down.connect(_on_shutdown)


def _on_ready(sender: Any, **kwargs: Any) -> None:
    # Connecting to our own broker proves nothing, so its holder reports after reading the queues.
    if broker_alias(sender.app.conf.broker_read_url) is None:
        report(TAKING_TASKS)


def _on_shutdown(**kwargs: Any) -> None:
    if not _State.is_stopping:
        _State.is_stopping = True
        # This runs in a signal handler, where gevent and eventlet cannot wait for a new thread.
        with suppress(Exception):
            threading.Thread(target=_report_running_tasks, daemon=True).start()


def _report_running_tasks() -> None:
    from celery.worker.state import active_requests

    while True:
        with suppress(RuntimeError):  # Another thread has changed the set.
            names = sorted(f"{request.name}[{request.id}]" for request in active_requests)
            _send(FINISHING_PREFIX + (", ".join(names) or "its shutdown"))
        time.sleep(UPDATE_INTERVAL_S)
