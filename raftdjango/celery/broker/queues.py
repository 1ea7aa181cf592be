"""The broker's queues, as operations on the rows of `QueuedTask`.

    SCHEDULED -> READY -> TAKEN -> RUNNING or STARTING -> deleted, READY again, or ASIDE

An operation that a worker calls may be repeated, since the worker cannot always know whether its
transaction was committed. None reads more of a queue than it changes.
"""

from __future__ import annotations

import logging
import os
from itertools import islice, zip_longest
from typing import TYPE_CHECKING, Any

from celery.utils.time import maybe_iso8601, maybe_make_aware
from django.conf import settings
from django.db import connections
from django.db.models import Case, F, Value, When
from django.db.models.functions import Greatest
from django.utils import timezone
from kombu.utils.json import dumps

from raftdjango.celery.models import QueuedTask
from raftdjango.events.sources import local_database

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence
    from datetime import datetime

    from django.db.models import QuerySet

logger = logging.getLogger("raftdjango.celery")

State = QueuedTask.State
Key = tuple[int, str]
"""The primary key and the tag of a message."""

TABLE = QueuedTask._meta.db_table
BATCH = 200
"""The most messages that one transaction takes, or finds to be due."""
DEATHS_MAX = 4
"""A task is dead-lettered when the process that ran it has died this often."""
PREFETCHED_AT_DEATH = "A worker died after it had prefetched this task."
"""The `error` of a waiting message that must pass `probation.py`."""
PRIORITY_MAX = 255
HELD = (State.TAKEN, State.RUNNING, State.STARTING)


def send_again(rows: QuerySet[QueuedTask]) -> int:
    """Return the dead-lettered tasks among `rows` to their queues, and count them.

    A task whose ETA is still ahead, as after `restore --hold-tasks`, is scheduled again.
    """
    now = timezone.now()
    keys = list(rows.filter(state=State.ASIDE).order_by().values_list("pk", flat=True))
    count = 0
    for start in range(0, len(keys), BATCH):
        batch = _rows(rows.db).filter(pk__in=keys[start : start + BATCH])
        # Excluding the other states keeps SQLite from preferring their index to the primary key.
        count += batch.exclude(state__lt=State.ASIDE).update(
            state=Case(When(due_at__gt=now, then=State.SCHEDULED), default=State.READY),
            due_at=Greatest("due_at", Value(now)),
            deaths=0,
            error="",
        )
    return count


def put(using: str, queue: str, message: dict[str, Any], *, expires_ms: int | None = None) -> None:
    """Add one of kombu's messages to a queue."""
    row = build(queue, message)
    row.expires_ms = expires_ms
    row.save(force_insert=True, using=using)


def put_all(using: str, rows: list[QueuedTask]) -> None:
    """Add many rows of `build` to their queues, in order."""
    for row in rows:
        row.pk = None  # A transaction that was rolled back may have set it.
    _rows(using).bulk_create(rows, batch_size=BATCH)


def build(queue: str, message: dict[str, Any]) -> QueuedTask:
    """Return the unsaved row for one of kombu's messages."""
    headers, now = message["headers"], timezone.now()
    due_at = _eta(headers) or now
    return QueuedTask(
        queue=queue,
        state=State.SCHEDULED if due_at > now else State.READY,
        priority=max(0, min(int(message["properties"].get("priority") or 0), PRIORITY_MAX)),
        task=headers.get("task") or "",
        task_id=headers.get("id") or "",
        due_at=max(due_at, now),
        tag=os.urandom(8).hex(),
        payload=dumps(message),  # type: ignore[no-untyped-call]
    )


def _eta(headers: dict[str, Any]) -> datetime | None:
    try:
        eta: datetime = maybe_make_aware(maybe_iso8601(headers["eta"])).astimezone()
        return eta if settings.USE_TZ else timezone.make_naive(eta)
    except (AttributeError, KeyError, TypeError, ValueError, OverflowError):
        return None  # Celery's worker reads the header too, and reports a wrong one.


def waiting(using: str, queue: str) -> QuerySet[QueuedTask]:
    """Return the messages of a queue that no worker has, and that are not dead-lettered."""
    return _rows(using).filter(state__in=(State.SCHEDULED, State.READY), queue=queue)


def has_work(using: str, names: Sequence[str]) -> bool:
    """Return whether `take` is worth a transaction. Idle workers ask this all the time."""
    now = connections[using].ops.adapt_datetimefield_value(timezone.now())
    rows = f"SELECT 1 FROM {TABLE} WHERE queue IN ({', '.join('?' * len(names))}) AND state ="  # noqa: S608
    sql = f"{rows} {State.READY} UNION ALL {rows} {State.SCHEDULED} AND due_at <= ? LIMIT 1"
    with local_database(using) as database:
        found = database.execute(sql, (*names, *names, now))
        return bool(found.fetchall())


def scheduled_among(using: str, names: Sequence[str], task_ids: Sequence[str]) -> list[Key]:
    """Return up to `BATCH` scheduled messages of these queues that have one of these task ids."""
    keys: list[Key] = []
    for start in range(0, len(task_ids), BATCH):
        batch = task_ids[start : start + BATCH]
        sql = (
            f"SELECT id, tag, queue, state FROM {TABLE}"  # noqa: S608
            f" WHERE task_id IN ({', '.join('?' * len(batch))})"
        )
        with local_database(using) as database:
            for pk, tag, queue, state in database.execute(sql, batch).fetchall():
                if state == State.SCHEDULED and queue in names:
                    keys.append((pk, tag))
    return keys[:BATCH]


# -- under the write lock ------------------------------------------------------------------------


def take(using: str, holder: str, names: Sequence[str], count: int) -> None:
    """Give a holder up to `count` messages, from each of these queues in turn."""
    if keys := _next(using, names, min(count, BATCH)):
        _rows(using).filter(pk__in=keys).update(state=State.TAKEN, holder=holder)


def take_early(using: str, holder: str, keys: Collection[Key]) -> None:
    """Give a holder these scheduled messages, although they are not due."""
    # Excluding the other states keeps SQLite from preferring their index to the primary key.
    scheduled = _with_keys(using, keys).exclude(state__gt=State.SCHEDULED)
    scheduled.update(state=State.TAKEN, holder=holder)


def pop(using: str, queue: str) -> str | None:
    """Delete the next message of a queue, and return its payload."""
    row = _rows(using).filter(pk__in=_next(using, [queue], 1))
    payload = row.values_list("payload", flat=True).first()
    row.delete()
    return payload


def _next(using: str, names: Sequence[str], count: int) -> list[int]:
    due = _rows(using).filter(state=State.SCHEDULED, queue__in=names, due_at__lte=timezone.now())
    if keys := list(due.values_list("pk", flat=True)[:BATCH]):
        _rows(using).filter(pk__in=keys).update(state=State.READY)
    ready = _rows(using).filter(state=State.READY).order_by("-priority", "pk")
    heads = [ready.filter(queue=name).values_list("pk", flat=True)[:count] for name in names]
    return list(islice((key for turn in zip_longest(*heads) for key in turn if key), count))


def held_by(using: str, holder: str) -> QuerySet[QueuedTask]:
    """Return the messages that a holder has taken."""
    return _rows(using).filter(state__in=HELD, holder=holder)


def begin(using: str, holder: str, keys: Collection[Key], state: int) -> None:
    """Mark tasks as begun. Take back those that have returned to their queue meanwhile."""
    mine = _with_keys(using, keys).filter(holder__in=(holder, ""))
    mine.exclude(state__in=(state, State.ASIDE)).update(state=state, holder=holder)


def finish(using: str, keys: Collection[Key]) -> None:
    """Delete messages, whoever has them now: their tasks have run."""
    _with_keys(using, keys).delete()


def own(using: str, holder: str, keys: Collection[Key]) -> QuerySet[QueuedTask]:
    """Return those of the messages that the holder still has."""
    return _with_keys(using, keys).filter(holder=holder)


def give_back(rows: QuerySet[QueuedTask]) -> None:
    """Return held messages to their places in their queues."""
    rows.update(state=State.READY, holder="", redelivered=True)


def dead_letter(rows: QuerySet[QueuedTask], reason: str, **changes: Any) -> None:
    """Keep held messages from all workers, until an operator sends them again."""
    for task, task_id in rows.values_list("task", "task_id"):
        logger.error(
            "The task %s %s is dead-lettered. %s To run it, choose 'Send again' in the admin's "
            "'Queued tasks'.",
            task,
            task_id,
            reason,
        )
    rows.update(state=State.ASIDE, holder="", redelivered=True, error=reason, **changes)


def bury(rows: QuerySet[QueuedTask], how: str) -> None:
    """Deal with held messages whose process has died.

    This counts a death only for tasks that had begun. If the process was decoding a message on
    probation, that death was counted in advance.
    """
    prefetched = rows.filter(state=State.TAKEN)
    dead_letter(
        prefetched.filter(deaths__gte=DEATHS_MAX),
        f"Workers have died repeatedly while decoding its message. The last time: {how}.",
    )
    prefetched.update(error=PREFETCHED_AT_DEATH)
    dead_letter(
        rows.filter(state=State.STARTING),
        f"{how} just as the task began. It may have run, and without acks_late it must not run "
        "twice.",
    )
    running = rows.filter(state=State.RUNNING)
    dead_letter(
        running.filter(deaths__gte=DEATHS_MAX - 1),
        f"The process that ran it has died {DEATHS_MAX} times. The last time: {how}.",
        deaths=DEATHS_MAX,
    )
    running.update(deaths=F("deaths") + 1)
    give_back(rows)


def _with_keys(using: str, keys: Collection[Key]) -> QuerySet[QueuedTask]:
    return _rows(using).filter(pk__in=[pk for pk, _ in keys], tag__in=[tag for _, tag in keys])


def _rows(using: str) -> QuerySet[QueuedTask]:
    return QueuedTask.objects.using(using)
