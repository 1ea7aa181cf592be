"""The transactional outbox: tasks are stored as rows and sent by the scheduler after the commit.

Delivery is at least once. A task is sent twice only if the scheduler dies or loses its lock between
sending the task and deleting the row, or if the connection fails before the broker has confirmed
the task. In both cases, the two messages have the same task ID.

If the broker uses the same database as the outbox, a task is moved to its queue in a single
transaction, so it is sent exactly once.

Each shard has its own outbox for the tasks sent from its transactions. `Delivery` also publishes
the `@on_change` tasks from `changes.py`.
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

from raftdjango.celery.blocked_results import record_uncommitted, required_ids
from raftdjango.celery.broker import broker_alias
from raftdjango.celery.changes import ChangeQueue, ChangeTask
from raftdjango.celery.models import Message
from raftdjango.celery.on_commit import after_commits, open_transactions
from raftdjango.conf import is_shard
from raftdjango.events.sources import local_database
from raftdjango.exceptions import ClusterUnavailable, CommitUncertain
from raftdjango.formats.sql.schema import has_table
from raftdjango.shards import current
from raftdjango.shards.databases import all_shards

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from celery import Celery
    from celery.result import AsyncResult

__all__ = ["deliver", "send"]

logger = logging.getLogger("raftdjango.celery")

BATCH_SIZE = 100
SHARD_FIELD = "raft_shard"
"""The key in a stored signature that specifies the shard in which the task runs."""
OUTAGE_ERRORS = (OperationalError, OSError, ClusterUnavailable, CommitUncertain)
"""Errors that indicate a broker outage. All tasks stay in the outbox, in their original order."""
TASK_ERRORS = (TypeError, ValueError, LookupError, SerializationError, SerializerNotInstalled)
"""Permanent errors caused by the task itself, such as invalid arguments or an unknown queue."""
RETRY_DELAY_S = 5.0
"""Retry delay after a transient send error, such as a full queue or a result backend failure."""


def send(signature: Signature) -> AsyncResult:
    """Send a task after the current transaction commits, even if the broker is down at the time.

    For example, `send(charge.s(order.pk))`. Chains, groups and chords are also supported.
    """
    message, result = build_message(signature)
    outbox = _shard_in_transaction() or router.db_for_write(Message)
    save: Callable[[], object] = partial(message.save, using=outbox)
    if outbox == broker_alias() and not current_app.conf.task_always_eager:
        save = transaction.atomic(outbox)(partial(_apply_message, message, current_app))
    aliases = open_transactions()
    if aliases and outbox not in aliases:
        # The open transactions are on databases without an outbox. Wait for them to commit, so
        # that the task is not sent if they roll back.
        after_commits(save, aliases)
        for alias in aliases:
            record_uncommitted(alias, required_ids(result))
    else:
        save()
        record_uncommitted(outbox, required_ids(result))
    return result


def apply_signature(signature: Signature) -> None:
    """Publish a signature with `apply_async()`. This is the default for `Delivery.apply`."""
    signature.apply_async()


def _apply_message(
    message: Message, app: Celery, apply: Callable[[Signature], None] = apply_signature
) -> None:
    serialized = loads(message.signature)  # type: ignore[no-untyped-call]
    with current.using_shard(serialized.pop(SHARD_FIELD, None)):
        apply(Signature.from_dict(serialized, app=app))


def _shard_in_transaction() -> str | None:
    """Return the alias of a shard with an open transaction, preferring the current shard."""
    shards = [alias for alias in open_transactions() if is_shard(alias)]
    if current.current_shard_or_none() in shards:
        return current.current_shard_or_none()
    return shards[0] if shards else None


def build_message(signature: Signature) -> tuple[Message, AsyncResult]:
    """Return an unsaved outbox row for a signature, and the task's `AsyncResult`."""
    signature = signature.clone()
    _use_absolute_times(signature.options)
    result = signature.freeze()
    name = signature.get("task") or type(signature).__name__
    if shard := current.current_shard_or_none():
        signature[SHARD_FIELD] = shard
    serialized = dumps(signature)  # type: ignore[no-untyped-call]
    return Message(task=name, task_id=result.id, signature=serialized), result


def _use_absolute_times(options: dict[str, Any]) -> None:
    """Convert `countdown` and `expires` to absolute times, as the task may be sent much later."""
    now = current_app.now()
    if (countdown := options.pop("countdown", None)) is not None:
        options["eta"] = now + timedelta(seconds=countdown)
    if isinstance(options.get("expires"), int | float):
        options["expires"] = now + timedelta(seconds=options["expires"])


def deliver(using: str, *, until: float = math.inf) -> int:
    """Send a batch of the oldest outbox and `@on_change` tasks, and return the number sent.

    Stop early if `time.monotonic()` exceeds `until`. If the broker is unavailable, its error is
    propagated.
    """
    delivery = Delivery(using, current_app, change_aliases=[using, *all_shards()])
    delivery.deadline = until
    try:
        delivery.publish(delivery.next_batch())
    finally:
        sent_count = delivery.record()
    return sent_count


class Delivery:
    """Moves tasks from the outbox to the broker.

    Call `next_batch()`, `publish()` and `record()` in that order. `publish()` may run in a separate
    thread.
    """

    def __init__(self, using: str, app: Celery, *, change_aliases: Collection[str] = ()) -> None:
        """Set up delivery from the outboxes of the database `using` and of all shards.

        `change_aliases` lists the databases whose `@on_change` tasks are also delivered.
        """
        self._using = using
        self._changes = ChangeQueue(change_aliases)
        self._app = app
        self.apply: Callable[[Signature], None] = apply_signature
        """Callable that publishes one outbox task. The scheduler overrides this attribute."""
        self.deadline = math.inf
        """Monotonic deadline after which `publish()` doesn't start sending any more tasks."""
        self._processed: deque[Message | ChangeTask] = deque()
        """Tasks that were sent or have failed permanently, and are waiting for `record()`."""
        self._postponed: defaultdict[str | None, dict[int, float]] = defaultdict(dict)
        """Monotonic retry time of each postponed task, by database alias and primary key."""

    def next_batch(self) -> list[Message | ChangeTask]:
        """Return the oldest tasks that are ready to be sent."""
        outboxes = self._outbox_aliases()
        for shard in set(outboxes) - {self._using}:
            # `restore --hold-tasks` marks tasks in the shards' outboxes as failed. Move them to
            # the main outbox, because the admin doesn't show the shards' outboxes.
            for held_message in Message.objects.using(shard).exclude(error="")[:BATCH_SIZE]:
                self._record_failure(held_message)
        messages = [message for alias in outboxes for message in self._next_messages(alias)]
        return [*messages, *self._changes.next_batch(BATCH_SIZE)]

    def has_unsent_tasks(self) -> bool:
        """Return whether any task waits to be sent or recorded, including postponed tasks."""
        # In a shard's outbox, a row with an error waits to be moved to the main outbox.
        return (
            bool(self._processed)
            or any(
                alias != self._using or _has_tasks(alias, "error = ''")
                for alias in self._outbox_aliases()
            )
            or self._changes.has_unsent_changes()
        )

    def _outbox_aliases(self) -> list[str]:
        """Return the aliases of the main outbox and of the shards whose outboxes aren't empty."""
        aliases = [self._using] if router.allow_migrate_model(self._using, Message) else []
        shards = [shard for shard in all_shards() if shard != self._using and _has_outbox(shard)]
        return aliases + [shard for shard in shards if _has_tasks(shard)]

    def _next_messages(self, alias: str) -> list[Message]:
        if not _has_tasks(alias):
            self._postponed.pop(alias, None)
            return []
        now = time.monotonic()
        retry_times = self._postponed[alias]
        pending = Message.objects.using(alias).filter(error="")
        keys = list(pending.values_list("pk", flat=True)[: BATCH_SIZE + len(retry_times)])
        postponed = {key: retry_times[key] for key in keys if key in retry_times}
        self._postponed[alias] = postponed
        batch_keys = [key for key in keys if key not in postponed][:BATCH_SIZE]
        # To avoid starving new tasks, retry postponed tasks only if no other task is waiting.
        if not batch_keys:
            retry_keys = (key for key, retry_at in postponed.items() if retry_at <= now)
            batch_keys = list(islice(retry_keys, BATCH_SIZE))
        return list(pending.filter(pk__in=batch_keys))

    def publish(self, messages: list[Message | ChangeTask]) -> None:
        """Publish tasks to the broker. If the broker is unavailable, its error is propagated."""
        broker = broker_alias(self._app.conf.broker_write_url)
        self._publish_from_broker_database(messages, broker)
        # After a change fails to send, skip its task for the rest of the batch, even if the pause
        # expires. Recording a later change would advance the subscription past the failed change.
        failed_task_names: set[str] = set()
        for message in messages:
            if time.monotonic() > self.deadline:
                return
            if isinstance(message, Message):
                if message._state.db != broker and self._publish_message(message):
                    self._processed.append(message)
            elif message.listener.name not in failed_task_names:
                was_sent = self._publish_change(message)
                if not was_sent:
                    failed_task_names.add(message.listener.name)

    def _publish_from_broker_database(
        self, messages: list[Message | ChangeTask], broker: str | None
    ) -> None:
        """Publish the outbox rows that are stored in the broker's own database.

        All rows are published in one transaction so that the write lock is acquired only once.
        """
        rows = [row for row in messages if isinstance(row, Message) and row._state.db == broker]
        if not rows:
            return
        processed = []
        with transaction.atomic(broker):
            for row in rows:
                if time.monotonic() <= self.deadline and self._publish_message(row):
                    processed.append(row)  # noqa: PERF401 - the condition has side effects
        self._processed.extend(processed)

    def record(self) -> int:
        """Record the results of `publish()` in the database, and return the number of tasks sent.

        Delete the rows of sent tasks, store the errors of failed tasks and advance the
        subscriptions past sent changes. If this method raises an exception, call it again.
        """
        processed = self._processed.copy()
        messages = [task for task in processed if isinstance(task, Message)]
        changes = [task for task in processed if isinstance(task, ChangeTask)]
        sent = []
        for message in messages:
            if message.error:
                self._record_failure(message)
            else:
                sent.append(message)
        _delete_messages(sent)
        self._changes.record(changes)
        for _ in processed:
            self._processed.popleft()
        return len(sent) + len(changes)

    def _record_failure(self, message: Message) -> None:
        """Store a task's error.

        A row in a shard's outbox is moved to the main outbox so that it appears in the admin.
        """
        queryset = Message.objects.using(message._state.db).filter(pk=message.pk)
        if message._state.db == self._using:
            queryset.update(error=message.error)
        elif row := queryset.first():
            row.pk = None
            row.error = message.error
            row.save(using=self._using)
            queryset.delete()

    def _publish_change(self, task: ChangeTask) -> bool:
        """Try to publish an `@on_change` task, and return whether it was sent."""
        try:
            task.publish()
        except Exception as error:
            if _is_outage(error):
                raise
            if not isinstance(error, TASK_ERRORS):
                self._check_broker()
            self._changes.pause(task, RETRY_DELAY_S, _describe_error(error))
            return False
        self._processed.append(task)
        return True

    def _publish_message(self, message: Message) -> bool:
        """Try to publish an outbox task.

        Return True if the task was sent or has failed permanently, and False if it was postponed.
        """
        is_partly_sent = False

        def on_task_published(**kwargs: Any) -> None:
            nonlocal is_partly_sent
            is_partly_sent = True

        after_task_publish.connect(on_task_published)
        try:
            self._send_to_broker(message)
        except Exception as error:
            if _is_outage(error):
                raise
            if not isinstance(error, TASK_ERRORS):
                self._check_broker()
                # Don't retry a partly sent group, as every attempt would resend its first tasks.
                if not is_partly_sent:
                    self._postpone(message, error)
                    return False
            logger.exception(
                "The task %s cannot be sent and will remain in the outbox. Fix the cause, then use "
                "the 'Send again' action on the 'Tasks to be sent' page of the admin.",
                message,
            )
            message.error = _describe_error(error)
        finally:
            after_task_publish.disconnect(on_task_published)
        return True

    def _send_to_broker(self, message: Message) -> None:
        alias = message._state.db
        if alias != broker_alias(self._app.conf.broker_write_url):
            _apply_message(message, self._app, self.apply)
            return
        with transaction.atomic(alias):
            deleted_count, _ = Message.objects.using(alias).filter(pk=message.pk).delete()
            if deleted_count:
                _apply_message(message, self._app, self.apply)

    def _check_broker(self) -> None:
        """Raise an error if the broker rejects connections, for example due to a wrong password."""
        with self._app.connection_for_write() as connection:
            connection.ensure_connection(max_retries=0)

    def _postpone(self, message: Message, error: Exception) -> None:
        postponed = self._postponed[message._state.db]
        if message.pk not in postponed:
            logger.warning(
                "The task %s could not be sent. It remains in the outbox and will be retried. The "
                "error was: %s",
                message,
                _describe_error(error),
            )
        postponed[message.pk] = time.monotonic() + RETRY_DELAY_S


def _delete_messages(messages: list[Message]) -> None:
    for alias in {message._state.db for message in messages}:
        keys = [message.pk for message in messages if message._state.db == alias]
        Message.objects.using(alias).filter(pk__in=keys).delete()


def _has_outbox(shard: str) -> bool:
    with local_database(shard) as database:
        return has_table(database, Message._meta.db_table)


def _has_tasks(alias: str, condition: str = "1") -> bool:
    """Return whether a database's outbox contains any rows that meet an SQL condition.

    This bypasses the ORM for speed, because every outbox is polled continuously.
    """
    sql = f"SELECT 1 FROM {Message._meta.db_table} WHERE {condition} LIMIT 1"  # noqa: S608
    with local_database(alias) as database:
        return bool(database.execute(sql).fetchall())


def _is_outage(error: Exception) -> bool:
    # kombu reports a full RabbitMQ queue as a connection error, but that is not an outage.
    return isinstance(error, OUTAGE_ERRORS) and not isinstance(error.__cause__, MessageNacked)


def _describe_error(error: BaseException) -> str:
    # Prefer the original exception, because Celery's wrapper exceptions are less informative.
    error = error.__cause__ or error
    return f"{type(error).__name__}: {error}"
