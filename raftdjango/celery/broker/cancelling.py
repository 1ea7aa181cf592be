"""Cancels tasks that have not begun, for `revoke()`, the admin and `celery queues --cancel`.

Celery keeps revocations only in its workers' memory, so a revoked task runs after all if the
workers restart before it is due. Here its row is deleted instead. That also stops a prefetched
task, because a worker starts a task only after it has marked the row as running.

No worker will see a deleted task, so the cancelling process does what a worker does when it
discards a revoked one: it stores the state `REVOKED`, tells the task's chord, and sends the signal
`task_revoked`.
"""

# mypy: allow-untyped-calls

from __future__ import annotations

import base64
import logging
import math
import time
from contextlib import nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any

from celery.app.task import Context
from celery.backends.base import DisabledBackend
from celery.signals import task_revoked
from celery.states import READY_STATES
from django.db import connections, router, transaction
from django.db.models.functions import Length
from kombu import compression, serialization
from kombu.utils.functional import maybe_list
from kombu.utils.json import dumps, loads

from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.celery.models import Message, QueuedTask
from raftdjango.conf import replicated_aliases
from raftdjango.shards import current

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from celery import Celery
    from django.db.models import QuerySet

logger = logging.getLogger("raftdjango.celery")

BEGUN = (QueuedTask.State.RUNNING, QueuedTask.State.STARTING)
BATCH = 100
"""The most tasks that one transaction cancels, so that other writers do not wait long."""
BATCH_BYTES = 1_000_000
"""A transaction takes no further task once its messages add up to this many bytes."""


def cancellable(rows: QuerySet[QueuedTask]) -> QuerySet[QueuedTask]:
    """Return the rows whose tasks have not begun."""
    return rows.exclude(state__in=BEGUN)


def cancel(app: Celery, rows: QuerySet[QueuedTask], *, until: float = math.inf) -> int:
    """Cancel the tasks among `rows` that have not begun, and return their number.

    Stop after the first batch that ends later than `until`, a time of `time.monotonic()`.
    """
    keys = list(cancellable(rows).order_by().values_list("pk", flat=True))
    cancelled = 0
    for start in range(0, len(keys), BATCH):
        batch = set(keys[start : start + BATCH])
        while batch and (deleted := _cancel_some(app, rows.db, batch)):
            cancelled += len(deleted)
            batch -= deleted
        if time.monotonic() > until:
            break
    return cancelled


def _cancel_some(app: Celery, using: str, keys: set[int]) -> set[int]:
    """Cancel as many of these tasks as fit into one transaction, and return their keys."""
    table = QueuedTask.objects.using(using)
    chosen: set[int] = set()
    total = 0
    with transaction.atomic(using):
        _take_write_lock(using)
        for key, size in cancellable(table.filter(pk__in=keys)).values_list(
            "pk", Length("payload")
        ):
            if total < BATCH_BYTES:
                chosen.add(key)
                total += size
        rows = table.filter(pk__in=chosen)
        requests = [_request_of(app, payload) for payload in rows.values_list("payload", flat=True)]
        rows.delete()
        transaction.on_commit(partial(_announce, app, list(filter(None, requests))), using)
    return chosen


def _take_write_lock(using: str) -> None:
    """Take the write lock, after which this machine shows every task that was sent earlier."""
    replication_of(connections[using]).transaction.take_lock()


# -- revoke() ------------------------------------------------------------------------------------


def revocation(
    app: Celery, using: str, exchange: str, message: Mapping[str, Any]
) -> Callable[[], None] | None:
    """If a message tells workers to revoke tasks, return a function that cancels those tasks."""
    if exchange != f"{app.conf.control_exchange}.pidbox":
        return None
    content_type = message["content-type"]
    command = serialization.loads(
        message["body"], content_type, message["content-encoding"], accept={content_type}
    )
    arguments = command.get("arguments") or {}
    if command.get("method") in {"revoke", "terminate"}:
        return partial(_revoke_ids, app, using, list(maybe_list(arguments.get("task_id")) or ()))
    if command.get("method") == "revoke_by_stamped_headers":
        return partial(_revoke_stamped, app, using, arguments.get("headers") or {})
    return None


def _revoke_ids(app: Celery, using: str, task_ids: Sequence[str]) -> None:
    task_ids = [str(task_id) for task_id in task_ids if task_id]
    for start in range(0, len(task_ids), BATCH):
        batch = task_ids[start : start + BATCH]
        # Tasks move from an outbox to the queues, so this order cannot miss one on its way.
        for alias in {router.db_for_write(Message), current.chosen()} & {*replicated_aliases()}:
            _cancel_unsent(app, str(alias), batch)
        _catch_up(using)
        cancel(app, QueuedTask.objects.using(using).filter(task_id__in=batch))


def _catch_up(using: str) -> None:
    """Wait for the tasks that other processes have just sent, or are committing."""
    with transaction.atomic(using):
        _take_write_lock(using)


def _cancel_unsent(app: Celery, using: str, task_ids: Sequence[str]) -> None:
    """Delete tasks from an outbox. A canvas stays, because its id stands for only a part of it."""
    outbox = Message.objects.using(using)
    for key, stored in list(outbox.filter(task_id__in=task_ids).values_list("pk", "signature")):
        signature = loads(stored)
        if not signature.get("subtask_type") and outbox.filter(pk=key).delete()[0]:
            request = Context(id=signature["options"]["task_id"], task=signature["task"])
            transaction.on_commit(partial(_announce, app, [request]), using)


def _revoke_stamped(app: Celery, using: str, stamps: Mapping[str, Any] | list[str]) -> None:
    if isinstance(stamps, list):  # The command line passes ["name=value", ...].
        stamps = dict(stamp.split("=")[:2] for stamp in stamps)
    _catch_up(using)
    table = QueuedTask.objects.using(using)
    keys = []
    for name, values in stamps.items():
        candidates = table.filter(payload__contains=dumps(name)).values_list("pk", "payload")
        for key, payload in candidates.iterator():
            found = (loads(payload)["headers"].get("stamps") or {}).get(name)
            if found is not None and any(
                stamp in maybe_list(values) for stamp in maybe_list(found)
            ):
                keys.append(key)
    for start in range(0, len(keys), BATCH):
        cancel(app, table.filter(pk__in=keys[start : start + BATCH]))


# -- telling Celery ------------------------------------------------------------------------------


def _request_of(app: Celery, payload: str) -> Context | None:
    """Return the request that a worker would build from a message, or None if it is no task."""
    try:
        message = loads(payload)
        headers, properties = message["headers"], message["properties"]
        request = Context(
            headers,
            task=headers["task"],
            id=headers["id"],
            reply_to=properties.get("reply_to"),
            correlation_id=properties.get("correlation_id"),
        )
    except (KeyError, TypeError, ValueError):
        return None
    if request.group:
        try:
            request.update(chord=_decode_body(app, message)[2].get("chord"))
        except Exception as error:  # A message that cannot be read must still be cancellable.
            logger.warning("The message of the task %s cannot be read: %r", request.id, error)
    return request


def _decode_body(app: Celery, message: Mapping[str, Any]) -> Any:
    body = base64.b64decode(message["body"])
    if method := message["headers"].get("compression"):
        body = compression.decompress(body, method)
    accept = serialization.prepare_accept_content(app.conf.accept_content)
    return serialization.loads(
        body, message["content-type"], message["content-encoding"], accept=accept
    )


def _announce(app: Celery, requests: Sequence[Context]) -> None:
    """Record that tasks were revoked, so that nobody waits for their results forever."""
    try:
        _store_results(app, requests)
    except Exception:
        logger.exception(
            "These tasks were cancelled, but the result backend could not mark them as revoked, so "
            "their results stay pending: %s",
            ", ".join(str(request.id) for request in requests),
        )
    for request in requests:
        if task := app.tasks.get(request.task):
            task_revoked.send(task, request=request, terminated=False, signum=None, expired=False)


def _store_results(app: Celery, requests: Sequence[Context]) -> None:
    # With results in a database, one commit serves the whole batch. A chord needs its own.
    model = getattr(app.backend, "TaskModel", None)
    with transaction.atomic(router.db_for_write(model)) if model else nullcontext():
        for request in requests:
            if not request.chord:
                _mark_as_revoked(app, request)
    for request in requests:
        if request.chord:
            _mark_as_revoked(app, request)


def _mark_as_revoked(app: Celery, request: Context) -> None:
    task = app.tasks.get(request.task)
    backend = task.backend if task else app.backend
    keeps_results = backend.persistent and not isinstance(backend, DisabledBackend)
    if keeps_results and backend.get_state(request.id) in READY_STATES:
        return  # A dead-lettered task may have failed already, and keeps its error.
    stores_errors = (
        task.store_errors_even_if_ignored if task else app.conf.task_store_errors_even_if_ignored
    )
    backend.mark_as_revoked(
        request.id,
        "revoked",
        request=request,
        store_result=stores_errors or not request.ignore_result,
    )
