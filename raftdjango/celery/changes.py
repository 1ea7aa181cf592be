"""Implements `@on_change`, which sends a task for every change to a model's rows.

Each decorated task has a subscription to the model's table, which records the position of the next
change to send. The active scheduler reads the changes directly from the system table in which the
applier records them, so they don't need rows in the outbox. A scheduler sends changes only for the
tasks that are defined in its own version of the project's code.
"""

from __future__ import annotations

import logging
import time
from collections import defaultdict
from datetime import date, datetime
from datetime import time as time_of_day
from decimal import Decimal
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar
from uuid import NAMESPACE_URL, UUID, uuid5

from celery import Task

from raftdjango.conf import is_shard
from raftdjango.events.sources import ChangeSource
from raftdjango.formats.system_tables.events import Position
from raftdjango.shards.current import using_shard
from raftdjango.shards.databases import all_shards, is_sharded

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from django.db.models import Model

    from raftdjango.events import Change

T = TypeVar("T")

logger = logging.getLogger("raftdjango.celery")

HEADER = "raft_change"
"""Message header that identifies a task sent by `@on_change`."""
_SERIALIZABLE_TYPES = (
    int,
    float,
    str,
    bytes,
    UUID,
    Decimal,
    date,
    datetime,
    time_of_day,
    type(None),
)
"""Primary key types that survive a round trip through kombu's JSON serializer."""


class Listener(NamedTuple):
    """Associates an `@on_change` task with one of the models that the task listens to."""

    task: Any
    source: ChangeSource

    @property
    def name(self) -> str:
        """The task name, which is also used as the subscriber name."""
        return str(self.task.name)

    @property
    def key(self) -> tuple[str, str, str]:
        """The database alias, table and task name, which together identify the subscription."""
        return self.source.alias, self.source.table, self.name


declared_listeners: list[Listener] = []
"""All listeners registered with `on_change()` in this process."""


def on_change(*models: type[Model], using: str | None = None) -> Callable[[T], T]:
    """Send the decorated task for every committed insert, update and delete on the given models.

    Place this decorator above `@shared_task`. The task is called with the keyword arguments
    `action`, `pk`, `index` and `model`.
    """
    if not models:
        raise TypeError("on_change() requires at least one model, for example @on_change(Order).")
    sources = [source for model in models for source in _expand_shards(ChangeSource(model, using))]

    def decorate(task: T) -> T:
        # `isinstance()` would evaluate a lazy task before the project's Celery app exists.
        if not (issubclass(type(task), Task) or type(task).__module__ == "celery.local"):
            raise TypeError(f"{task!r} is not a Celery task. Place @on_change above @shared_task.")
        declared_listeners.extend(Listener(task, source) for source in sources)
        return task

    return decorate


def _expand_shards(source: ChangeSource) -> list[ChangeSource]:
    """Return one source per shard if the model is sharded and no database was specified."""
    if source.using is None and is_sharded(source.model):
        return [ChangeSource(source.model, alias) for alias in all_shards()]
    return [source]


def listeners(aliases: Collection[str]) -> list[Listener]:
    """Return the listeners for the given databases, omitting duplicate subscriptions."""
    listeners_by_key = {
        listener.key: listener
        for listener in reversed(declared_listeners)
        if listener.source.alias in aliases
    }
    return list(reversed(listeners_by_key.values()))


class ChangeTask(NamedTuple):
    """A change that is waiting to be sent to a listener."""

    listener: Listener
    change: Change
    next_position: Position
    """Position to which the subscription advances once this change has been sent."""

    def __str__(self) -> str:
        return f"{self.listener.name} for {self.listener.source} {self.change.pk!r}"

    def publish(self) -> None:
        """Publish the task. Its ID is derived from the change, so a retry uses the same ID."""
        listener = self.listener
        change = self.change
        pk = _to_serializable(change.pk)
        identity = repr((*listener.key, change.index, change.action, pk))
        kwargs = {"action": change.action, "pk": pk, "index": change.index}
        alias = listener.source.alias
        with using_shard(alias if is_shard(alias) else None):
            listener.task.apply_async(
                kwargs={**kwargs, "model": str(listener.source)},
                task_id=str(uuid5(NAMESPACE_URL, identity)),
                headers={HEADER: True},
            )


def _to_serializable(pk: Any) -> Any:
    if isinstance(pk, tuple):
        return [_to_serializable(part) for part in pk]
    return pk if isinstance(pk, _SERIALIZABLE_TYPES) else str(pk)


class ChangeQueue:
    """Supplies `outbox.Delivery` with unsent changes, and records which changes have been sent."""

    def __init__(self, aliases: Collection[str]) -> None:
        self._aliases = aliases
        self._paused_until: dict[str, float] = {}
        """Maps the name of each paused task to the monotonic time of its next send attempt."""

    def next_batch(self, count: int) -> list[ChangeTask]:
        """Return up to `count` of the oldest unsent changes for each task in each database."""
        listeners_by_task: dict[tuple[str, str], list[Listener]] = defaultdict(list)
        for listener in listeners(self._aliases):
            if not self._is_paused(listener):
                listeners_by_task[listener.source.alias, listener.name].append(listener)
        batch = []
        for task_listeners in listeners_by_task.values():
            batch += _oldest_changes(task_listeners, count)
        return batch

    def has_unsent_changes(self) -> bool:
        """Return whether any task has a change to send, even if the task is paused."""
        return any(_oldest_changes([listener], 1) for listener in listeners(self._aliases))

    def _is_paused(self, listener: Listener) -> bool:
        """Return whether the listener's task is paused because a change failed to send."""
        return time.monotonic() < self._paused_until.get(listener.name, 0.0)

    def pause(self, task: ChangeTask, seconds: float, reason: str) -> None:
        """Postpone a change. Later changes for the same task also wait, to preserve ordering."""
        if task.listener.name not in self._paused_until:
            logger.warning(
                "The task %s could not be sent and will be retried. Later changes for this task "
                "will be held back until the retry succeeds. The error was: %s",
                task,
                reason,
            )
        self._paused_until[task.listener.name] = time.monotonic() + seconds

    def record(self, sent: list[ChangeTask]) -> None:
        """Advance each subscription past the changes that have been sent."""
        last_sent_by_key = {task.listener.key: task for task in sent}
        for task in last_sent_by_key.values():
            listener = task.listener
            listener.source.subscribe(listener.name, task.next_position)
            if not self._is_paused(listener):
                self._paused_until.pop(listener.name, None)


def _oldest_changes(task_listeners: list[Listener], count: int) -> list[ChangeTask]:
    """Return the oldest unsent changes for one task in one database, in log order."""
    # The models are read one at a time. Entries applied between those reads are left for the next
    # batch, because their changes could otherwise be sent out of order.
    applied_index = task_listeners[0].source.state().applied_index
    tasks = []
    for listener in task_listeners:
        subscription = listener.source.subscription(listener.name)
        if subscription is None or not subscription.until_ms:
            continue
        for change, next_position in listener.source.read(subscription.position, count):
            if change.index <= applied_index:
                tasks.append(ChangeTask(listener, change, next_position))
    return sorted(tasks, key=lambda task: task.change.index)[:count]
