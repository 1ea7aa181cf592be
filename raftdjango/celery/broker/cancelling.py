"""Cancellation of tasks that have not started, for `revoke()`, the admin and `celery queues`.

Celery keeps revocations only in the workers' memory, so a revoked task still runs if the workers
restart before it is due. This broker deletes the task's row instead. Deleting the row also stops a
prefetched task, because a worker starts a task only after it has marked the row as running.

Since no worker ever sees a deleted task, the cancelling process performs the steps that a worker
would perform when discarding a revoked task: it stores the `REVOKED` state, notifies the task's
chord and sends the `task_revoked` signal.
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

STARTED_STATES = (QueuedTask.State.RUNNING, QueuedTask.State.STARTING)
BATCH_SIZE = 100
"""Maximum number of tasks cancelled per transaction, to avoid blocking other writers for long."""
BATCH_BYTES = 1_000_000
"""Soft limit on the total payload size of the tasks cancelled in one transaction."""
CANVAS_OPTIONS_INDEX = 2
"""Position of `embed` in the body of a task message, which is `(args, kwargs, embed)`."""


def cancellable(rows: QuerySet[QueuedTask]) -> QuerySet[QueuedTask]:
    """Return the rows whose tasks have not started."""
    return rows.exclude(state__in=STARTED_STATES)


def cancel(app: Celery, rows: QuerySet[QueuedTask], *, deadline: float = math.inf) -> int:
    """Cancel the tasks in `rows` that have not started, and return how many were cancelled.

    `deadline` is a `time.monotonic()` value, which is checked after each batch.
    """
    keys = list(cancellable(rows).order_by().values_list("pk", flat=True))
    cancelled_count = 0
    for start in range(0, len(keys), BATCH_SIZE):
        batch = set(keys[start : start + BATCH_SIZE])
        while batch:
            deleted_keys = _cancel_batch(app, rows.db, batch)
            if not deleted_keys:
                break
            cancelled_count += len(deleted_keys)
            batch -= deleted_keys
        if time.monotonic() > deadline:
            break
    return cancelled_count


def _cancel_batch(app: Celery, using: str, keys: set[int]) -> set[int]:
    """Cancel as many of the given tasks as fit in one transaction, and return their keys."""
    table = QueuedTask.objects.using(using)
    selected_keys: set[int] = set()
    total_bytes = 0
    with transaction.atomic(using):
        _acquire_write_lock(using)
        candidates = cancellable(table.filter(pk__in=keys))
        for key, size in candidates.values_list("pk", Length("payload")):
            if total_bytes < BATCH_BYTES:
                selected_keys.add(key)
                total_bytes += size
        rows = table.filter(pk__in=selected_keys)
        payloads = rows.values_list("payload", flat=True)
        requests = [_build_request(app, payload) for payload in payloads]
        rows.delete()
        task_requests = [request for request in requests if request]
        transaction.on_commit(partial(_report_revoked, app, task_requests), using)
    return selected_keys


def _acquire_write_lock(using: str) -> None:
    """Acquire the write lock, which makes all previously sent tasks visible on this machine."""
    replication_of(connections[using]).transaction.acquire_write_lock()


# -- revoke() ------------------------------------------------------------------------------------


def parse_command(app: Celery, exchange: str, message: Mapping[str, Any]) -> dict[str, Any]:
    """Return the remote control command in a message, which is empty for any other message."""
    if exchange != f"{app.conf.control_exchange}.pidbox":
        return {}
    content_type = message["content-type"]
    command: dict[str, Any] = serialization.loads(
        message["body"], content_type, message["content-encoding"], accept={content_type}
    )
    return command


def parse_revocation(
    app: Celery, using: str, command: Mapping[str, Any]
) -> Callable[[], None] | None:
    """Return a function that cancels the tasks revoked by a remote control command.

    Return None if it is not a revoke or terminate command.
    """
    arguments = command.get("arguments") or {}
    if command.get("method") in {"revoke", "terminate"}:
        task_ids = list(maybe_list(arguments.get("task_id")) or ())
        return partial(_revoke_by_id, app, using, task_ids)
    if command.get("method") == "revoke_by_stamped_headers":
        return partial(_revoke_by_stamps, app, using, arguments.get("headers") or {})
    return None


def _revoke_by_id(app: Celery, using: str, task_ids: Sequence[str]) -> None:
    task_ids = [str(task_id) for task_id in task_ids if task_id]
    for start in range(0, len(task_ids), BATCH_SIZE):
        batch = task_ids[start : start + BATCH_SIZE]
        # Check the outboxes before the queues. In the opposite order, a task that moved from an
        # outbox to a queue between the two checks would be missed.
        outbox_aliases = {router.db_for_write(Message), current.current_shard_or_none()}
        for alias in outbox_aliases & set(replicated_aliases()):
            _cancel_in_outbox(app, str(alias), batch)
        _catch_up(using)
        cancel(app, QueuedTask.objects.using(using).filter(task_id__in=batch))


def _catch_up(using: str) -> None:
    """Wait until all tasks sent so far, including in-flight commits, are visible locally."""
    with transaction.atomic(using):
        _acquire_write_lock(using)


def _cancel_in_outbox(app: Celery, using: str, task_ids: Sequence[str]) -> None:
    """Delete the given tasks from an outbox.

    A canvas is not deleted, because its task id identifies only part of the canvas.
    """
    outbox = Message.objects.using(using)
    rows = list(outbox.filter(task_id__in=task_ids).values_list("pk", "signature"))
    for key, signature_json in rows:
        signature = loads(signature_json)
        if signature.get("subtask_type"):
            continue
        deleted_count, _ = outbox.filter(pk=key).delete()
        if deleted_count:
            request = Context(id=signature["options"]["task_id"], task=signature["task"])
            transaction.on_commit(partial(_report_revoked, app, [request]), using)


def _revoke_by_stamps(app: Celery, using: str, stamps: Mapping[str, Any] | list[str]) -> None:
    if isinstance(stamps, list):  # The command line passes ["name=value", ...].
        stamps = dict(stamp.split("=")[:2] for stamp in stamps)
    _catch_up(using)
    table = QueuedTask.objects.using(using)
    keys = []
    for name, values in stamps.items():
        candidates = table.filter(payload__contains=dumps(name)).values_list("pk", "payload")
        for key, payload in candidates.iterator():
            if _has_stamp(payload, name, values):
                keys.append(key)
    for start in range(0, len(keys), BATCH_SIZE):
        cancel(app, table.filter(pk__in=keys[start : start + BATCH_SIZE]))


def _has_stamp(payload: str, name: str, values: Any) -> bool:
    """Return whether the message's stamp `name` has any of the given values."""
    stamps = loads(payload)["headers"].get("stamps") or {}
    stamped_values = stamps.get(name)
    if stamped_values is None:
        return False
    return any(value in maybe_list(values) for value in maybe_list(stamped_values))


# -- Reporting cancelled tasks to Celery ---------------------------------------------------------


def _build_request(app: Celery, payload: str) -> Context | None:
    """Build the request context for a message. Return None if the message is not a task."""
    try:
        message = loads(payload)
        headers = message["headers"]
        properties = message["properties"]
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
            canvas_options = _decode_body(app, message)[CANVAS_OPTIONS_INDEX]
            request.update(chord=canvas_options.get("chord"))
        except Exception as error:  # A message that cannot be decoded must still be cancellable.
            logger.warning("Could not decode the message body of task %s: %r", request.id, error)
    return request


def _decode_body(app: Celery, message: Mapping[str, Any]) -> Any:
    body = base64.b64decode(message["body"])
    if method := message["headers"].get("compression"):
        body = compression.decompress(body, method)
    accept = serialization.prepare_accept_content(app.conf.accept_content)
    return serialization.loads(
        body, message["content-type"], message["content-encoding"], accept=accept
    )


def _report_revoked(app: Celery, requests: Sequence[Context]) -> None:
    """Mark tasks as revoked so that callers don't wait for their results forever."""
    try:
        _store_results(app, requests)
    except Exception:
        logger.exception(
            "The following tasks were cancelled, but their results will remain pending because "
            "the result backend could not mark them as revoked: %s",
            ", ".join(str(request.id) for request in requests),
        )
    for request in requests:
        if task := app.tasks.get(request.task):
            task_revoked.send(task, request=request, terminated=False, signum=None, expired=False)


def _store_results(app: Celery, requests: Sequence[Context]) -> None:
    # With a database result backend, store the results in a single transaction, except that each
    # task in a chord needs a separate commit.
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
    stores_results = backend.persistent and not isinstance(backend, DisabledBackend)
    if stores_results and backend.get_state(request.id) in READY_STATES:
        return  # A dead-lettered task may already have failed. Don't overwrite its error.
    stores_errors = (
        task.store_errors_even_if_ignored if task else app.conf.task_store_errors_even_if_ignored
    )
    backend.mark_as_revoked(
        request.id,
        "revoked",
        request=request,
        store_result=stores_errors or not request.ignore_result,
    )
