"""The outbox: a transaction stores a task as a row, which the scheduler sends after the commit.

A task is sent at least once. It is sent twice only if a scheduler dies, or loses its lock, between
sending the task and deleting the row, or if the connection breaks before the broker has confirmed
the task. Both messages then have the same task id.

The tasks of `changes.py` take the same way to the broker. Each shard has an outbox too, for the
tasks of its transactions. Where the outbox's own database is the broker, a task goes to its queue
in one transaction, and so exactly once.
"""

from __future__ import annotations

import logging
import math
import time
from collections import defaultdict, deque
from datetime import timedelta
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any

from amqp.exceptions import MessageNacked  # type: ignore[import-untyped]
from celery import current_app
from celery.canvas import Signature
from celery.signals import after_task_publish
from django.db import router, transaction
from kombu.exceptions import OperationalError, SerializationError, SerializerNotInstalled
from kombu.utils.json import dumps, loads

from raftdjango.celery.broker import broker_alias
from raftdjango.celery.changes import ChangeQueue, ChangeTask
from raftdjango.celery.models import Message
from raftdjango.celery.on_commit import after_commits, open_transactions
from raftdjango.conf import is_shard
from raftdjango.events.sources import local_database
from raftdjango.exceptions import ClusterUnavailable, CommitUncertain
from raftdjango.shards import current
from raftdjango.shards.databases import all_shards
from raftdjango.sql.schema import has_table

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from celery import Celery
    from celery.result import AsyncResult

__all__ = ["deliver", "send"]

logger = logging.getLogger("raftdjango.celery")

BATCH = 100
SHARD_KEY = "raft_shard"
"""The key under which a stored signature names the shard in which its task runs."""
OUTAGE_ERRORS = (OperationalError, OSError, ClusterUnavailable, CommitUncertain)
"""The broker is away. All tasks wait, and keep their order."""
TASK_ERRORS = (TypeError, ValueError, LookupError, SerializationError, SerializerNotInstalled)
"""The task is at fault, as with wrong arguments or an unknown queue. Trying again would not help."""
POSTPONED_S = 5.0
"""The pause of a task after any other error, such as that of a full queue or a result backend."""


def send(signature: Signature) -> AsyncResult:
    """Send a task once the current transaction has committed, however long the broker is down.

    For example `send(charge.s(order.pk))`. Chains, groups and chords work too.
    """
    message, result = build_message(signature)
    outbox = _shard_in_transaction() or router.db_for_write(Message)
    save: Callable[[], object] = partial(message.save, using=outbox)
    if outbox == broker_alias() and not current_app.conf.task_always_eager:
        save = transaction.atomic(outbox)(partial(_apply, message, current_app))
    if (aliases := open_transactions()) and outbox not in aliases:
        after_commits(save, aliases)  # They have no outbox, and their rollback must send nothing.
    else:
        save()
    return result


def apply_signature(signature: Signature) -> None:
    """Publish a task of the outbox in the ordinary way."""
    signature.apply_async()


def _apply(
    message: Message, app: Celery, apply: Callable[[Signature], None] = apply_signature
) -> None:
    serialized = loads(message.signature)  # type: ignore[no-untyped-call]
    with current.inside(serialized.pop(SHARD_KEY, None)):
        apply(Signature.from_dict(serialized, app=app))


def _shard_in_transaction() -> str | None:
    """Return the shard that has a transaction open, preferring the current one."""
    found = list(filter(is_shard, open_transactions()))
    return current.chosen() if current.chosen() in found else next(iter(found), None)


def build_message(signature: Signature) -> tuple[Message, AsyncResult]:
    """Return an unsaved outbox row for a signature, and the task's future result."""
    signature = signature.clone()
    _use_absolute_times(signature.options)
    result = signature.freeze()
    name = signature.get("task") or type(signature).__name__
    if shard := current.chosen():
        signature[SHARD_KEY] = shard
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
    """Send a batch of the oldest tasks of the outbox and of `on_change`, and return their number.

    Stop when `time.monotonic()` passes `until`. Raise the broker's error if it is unavailable.
    """
    delivery = Delivery(using, current_app, changes_of=[using, *all_shards()])
    delivery.until = until
    try:
        delivery.publish(delivery.next_batch())
    finally:
        sent = delivery.record()
    return sent


class Delivery:
    """The three steps from the outbox to the broker. `publish` may run in a thread of its own."""

    def __init__(self, using: str, app: Celery, *, changes_of: Collection[str] = ()) -> None:
        """Send the outboxes of `using` and of the shards, and the changes of `changes_of`."""
        self._using = using
        self._changes = ChangeQueue(changes_of)
        self._app = app
        self.apply: Callable[[Signature], None] = apply_signature
        """Publishes one task of the outbox. The scheduler puts its own function here."""
        self.until = math.inf
        """The time of `time.monotonic()` after which `publish` begins no further task."""
        self._done: deque[Message | ChangeTask] = deque()
        self._postponed: defaultdict[str | None, dict[int, float]] = defaultdict(dict)
        """By database and primary key, until when the tasks wait that could not be sent."""

    def next_batch(self) -> list[Message | ChangeTask]:
        """Return the oldest tasks that are to be sent now."""
        outboxes = [self._using] if router.allow_migrate_model(self._using, Message) else []
        outboxes += [each for each in all_shards() if each != self._using and _has_tasks(each)]
        for shard in set(outboxes) - {self._using}:
            # `restore --hold-tasks` sets errors in a shard's outbox, which the admin does not show.
            for held in Message.objects.using(shard).exclude(error="")[:BATCH]:
                self._keep_failed(held)
        messages = [each for alias in outboxes for each in self._next_messages(alias)]
        return [*messages, *self._changes.next_batch(BATCH)]

    def _next_messages(self, alias: str) -> list[Message]:
        now, before = time.monotonic(), self._postponed[alias]
        waiting = Message.objects.using(alias).filter(error="")
        keys = list(waiting.values_list("pk", flat=True)[: BATCH + len(before)])
        self._postponed[alias] = postponed = {key: before[key] for key in keys if key in before}
        # Postponed tasks come last, so that however many there are, they hold up no others.
        fresh = [key for key in keys if key not in postponed]
        again = (key for key, moment in postponed.items() if moment <= now)
        return list(waiting.filter(pk__in=fresh[:BATCH] or list(islice(again, BATCH))))

    def publish(self, messages: list[Message | ChangeTask]) -> None:
        """Hand tasks to the broker. Raise its error if it is unavailable."""
        broker = broker_alias(self._app.conf.broker_write_url)
        if own := [m for m in messages if isinstance(m, Message) and m._state.db == broker]:
            with transaction.atomic(broker):  # One wait for the write lock serves them all.
                done = [m for m in own if time.monotonic() <= self.until and self._publish(m)]
            self._done.extend(done)
        # The pause of such a task may end meanwhile, and recording a later change would skip one.
        failed: set[str] = set()
        for message in messages:
            if time.monotonic() > self.until:
                return
            if isinstance(message, Message):
                if message._state.db != broker and self._publish(message):
                    self._done.append(message)
            elif message.listener.name not in failed and not self._publish_change(message):
                failed.add(message.listener.name)

    def record(self) -> int:
        """Delete the rows of the tasks that were sent, or note their changes. Return their number.

        Store the reason for each task that cannot be sent. After an error, call this again.
        """
        done = self._done.copy()
        messages = [each for each in done if isinstance(each, Message)]
        changes = [each for each in done if isinstance(each, ChangeTask)]
        sent = [message for message in messages if not message.error]
        for message in messages:
            if message.error:
                self._keep_failed(message)
        for alias in {message._state.db for message in sent}:
            keys = [message.pk for message in sent if message._state.db == alias]
            Message.objects.using(alias).filter(pk__in=keys).delete()
        self._changes.record(changes)
        for _ in done:
            self._done.popleft()
        return len(sent) + len(changes)

    def _keep_failed(self, message: Message) -> None:
        row = Message.objects.using(message._state.db).filter(pk=message.pk)
        if message._state.db == self._using:
            row.update(error=message.error)
        elif moved := row.first():  # The admin shows no shard's outbox.
            moved.pk, moved.error = None, message.error
            moved.save(using=self._using)
            row.delete()

    def _publish_change(self, task: ChangeTask) -> bool:
        try:
            task.publish()
        except Exception as error:
            if _is_outage(error):
                raise
            if not isinstance(error, TASK_ERRORS):
                self._check_broker()
            self._changes.pause(task, POSTPONED_S, _describe(error))
            return False
        self._done.append(task)
        return True

    def _publish(self, message: Message) -> bool:
        """Return whether the task is done with: it is sent, or has its error."""
        parts: list[None] = []

        def count_part(**kwargs: Any) -> None:
            parts.append(None)

        after_task_publish.connect(count_part)
        try:
            self._hand_over(message)
        except Exception as error:
            if _is_outage(error):
                raise
            if not isinstance(error, TASK_ERRORS):
                self._check_broker()
                # Each attempt would send the first tasks of a group once more.
                if not parts:
                    self._postpone(message, error)
                    return False
            logger.exception(
                "The task %s cannot be sent, and stays in the outbox. Remove the cause, and "
                "choose 'Send again' in the admin's 'Tasks to be sent'.",
                message,
            )
            message.error = _describe(error)
        finally:
            after_task_publish.disconnect(count_part)
        return True

    def _hand_over(self, message: Message) -> None:
        if (alias := message._state.db) != broker_alias(self._app.conf.broker_write_url):
            _apply(message, self._app, self.apply)
            return
        with transaction.atomic(alias):
            if Message.objects.using(alias).filter(pk=message.pk).delete()[0]:
                _apply(message, self._app, self.apply)

    def _check_broker(self) -> None:
        """Raise the broker's error if it refuses everything, as for a wrong password."""
        with self._app.connection_for_write() as connection:
            connection.ensure_connection(max_retries=0)

    def _postpone(self, message: Message, error: Exception) -> None:
        postponed = self._postponed[message._state.db]
        if message.pk not in postponed:
            logger.warning(
                "The task %s could not be sent. It waits in the outbox, and is tried again: %s",
                message,
                _describe(error),
            )
        postponed[message.pk] = time.monotonic() + POSTPONED_S


def _has_tasks(shard: str) -> bool:
    """Look into a shard's outbox without the ORM, since all shards are polled all the time."""
    table = Message._meta.db_table
    with local_database(shard) as database:
        return has_table(database, table) and bool(
            database.execute(f"SELECT 1 FROM {table} LIMIT 1").fetchall()  # noqa: S608
        )


def _is_outage(error: Exception) -> bool:
    # kombu reports a full queue of RabbitMQ, too, as an error of the connection.
    return isinstance(error, OUTAGE_ERRORS) and not isinstance(error.__cause__, MessageNacked)


def _describe(error: BaseException) -> str:
    error = error.__cause__ or error  # Celery wraps errors in some that say little.
    return f"{type(error).__name__}: {error}"
