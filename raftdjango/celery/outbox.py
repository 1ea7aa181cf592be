"""The outbox: a transaction stores a task as a row, which the scheduler sends after the commit.

A task is sent at least once. It is sent twice only if a scheduler dies, or loses its lock, between
sending the task and deleting the row. Both messages then have the same task id.
"""

from __future__ import annotations

import logging
import math
import time
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from amqp.exceptions import MessageNacked  # type: ignore[import-untyped]
from celery import current_app
from celery.canvas import Signature
from django.db import Error
from kombu.exceptions import OperationalError
from kombu.utils.json import dumps, loads

from raftdjango.celery.models import Message

if TYPE_CHECKING:
    from celery.result import AsyncResult

__all__ = ["deliver", "send"]

logger = logging.getLogger("raftdjango.celery")

BATCH = 100
TEMPORARY_ERRORS = (OperationalError, MessageNacked, OSError, Error)
"""Errors of the broker or the database. The task is not at fault, so it is tried again later."""


def send(signature: Signature) -> AsyncResult:
    """Send a task once the current transaction has committed, however long the broker is down.

    For example `send(charge.s(order.pk))`. Chains, groups and chords work too.
    """
    message, result = build_message(signature)
    message.save()
    return result


def build_message(signature: Signature) -> tuple[Message, AsyncResult]:
    """Return an unsaved outbox row for a signature, and the task's future result."""
    signature = signature.clone()
    _use_absolute_times(signature.options)
    result = signature.freeze()
    name = signature.get("task") or type(signature).__name__
    serialized = dumps(signature)  # type: ignore[no-untyped-call]
    return Message(task=name, task_id=result.id, signature=serialized), result


def _use_absolute_times(options: dict[str, Any]) -> None:
    """Turn `countdown` and `expires` into points in time, since the task may be sent much later."""
    now = current_app.now()
    if (countdown := options.pop("countdown", None)) is not None:
        options["eta"] = now + timedelta(seconds=countdown)
    if isinstance(options.get("expires"), int | float):
        options["expires"] = now + timedelta(seconds=options["expires"])


def deliver(using: str, *, until: float = math.inf) -> int:
    """Send a batch of the oldest tasks of the outbox, and return how many were sent.

    Stop when `time.monotonic()` passes `until`. Raise one of `TEMPORARY_ERRORS` if the broker or
    the database is unavailable.
    """
    messages = list(Message.objects.using(using).filter(error="")[:BATCH])
    sent: list[int] = []
    try:
        for message in messages:
            if time.monotonic() > until:
                break
            try:
                serialized = loads(message.signature)  # type: ignore[no-untyped-call]
                Signature.from_dict(serialized, app=current_app).apply_async()
            except TEMPORARY_ERRORS:
                raise
            except Exception as error:
                logger.exception("The task %s cannot be sent; it stays in the outbox.", message)
                message.error = f"{type(error).__name__}: {error}"
                message.save(update_fields=["error"])
            else:
                sent.append(message.pk)
    finally:
        if sent:
            Message.objects.using(using).filter(pk__in=sent).delete()
    return len(sent)
