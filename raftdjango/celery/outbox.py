"""Tasks that must not be lost: written in the transaction that wants them, sent by the active scheduler.

A task is sent at least once.  It is sent twice only if a scheduler dies, or loses its lock, between sending
and deleting the row; both messages have the same task id.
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

logger = logging.getLogger("raftdjango.celery")

BATCH = 100
AWAY = (OperationalError, MessageNacked, OSError, Error)
"""The broker's absence, or that of what it needs: it says nothing about the task."""


def send(signature: Signature) -> AsyncResult:
    """Have a task sent once the present transaction is committed, however long the broker is away.

    `send(charge.s(order.pk))`; chains, groups and chords too.
    """
    message, result = message_of(signature)
    message.save()
    return result


def message_of(signature: Signature) -> tuple[Message, AsyncResult]:
    """The row that has a task sent, not saved yet, and what will be its result."""
    signature = signature.clone()
    _use_absolute_times(signature.options)
    result = signature.freeze()
    name = signature.get("task") or type(signature).__name__
    described = dumps(signature)  # type: ignore[no-untyped-call]
    return Message(task=name, task_id=result.id, signature=described), result


def _use_absolute_times(options: dict[str, Any]) -> None:
    """What counts from the sending of a task counts from now, since it may be sent much later."""
    now = current_app.now()
    if (countdown := options.pop("countdown", None)) is not None:
        options["eta"] = now + timedelta(seconds=countdown)
    if isinstance(options.get("expires"), int | float):
        options["expires"] = now + timedelta(seconds=options["expires"])


def deliver(using: str, *, until: float = math.inf) -> int:
    """Send the oldest tasks of the outbox; how many.  Raises one of `AWAY` if the broker is.

    `until`: when to stop at the latest, by the monotonic clock.
    """
    messages = list(Message.objects.using(using).filter(error="")[:BATCH])
    sent: list[int] = []
    try:
        for message in messages:
            if time.monotonic() > until:
                break
            try:
                described = loads(message.signature)  # type: ignore[no-untyped-call]
                Signature.from_dict(described, app=current_app).apply_async()
            except AWAY:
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
