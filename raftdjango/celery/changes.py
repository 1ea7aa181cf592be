"""`@on_change`: the active scheduler sends a task for each change of a model's rows.

Each task has a subscription to its model's table, which says how far its changes were sent. The
changes wait where the applier has recorded them, so they need no row in the outbox. Only a
scheduler whose code has the task sends it.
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
from raftdjango.events.sources import Source
from raftdjango.shards.current import inside
from raftdjango.shards.databases import all_shards, is_sharded
from raftdjango.system_tables.events import Position

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from django.db.models import Model

    from raftdjango.events import Change

T = TypeVar("T")

logger = logging.getLogger("raftdjango.celery")

HEADER = "raft_change"
"""Marks the messages of such tasks."""
_SERIALIZABLE = (int, float, str, bytes, UUID, Decimal, date, datetime, time_of_day, type(None))
"""The types of keys that kombu's JSON brings back as they were."""


class Listener(NamedTuple):
    """A task, and one model whose changes it gets."""

    task: Any
    source: Source

    @property
    def name(self) -> str:
        """The task's name, under which it subscribes."""
        return str(self.task.name)

    @property
    def key(self) -> tuple[str, str, str]:
        """What identifies the subscription: the database, the table and the task."""
        return self.source.alias, self.source.table, self.name


declared: list[Listener] = []
"""What `on_change` has been told in this process."""


def on_change(*models: type[Model], using: str | None = None) -> Callable[[T], T]:
    """Have a task sent for each committed insert, update and delete of these models' rows.

    Put this above `@shared_task`. The task gets the arguments `action`, `pk`, `index` and `model`.
    """
    if not models:
        raise TypeError("on_change() needs a model, as in @on_change(Order).")
    sources = [each for model in models for each in _in_each_shard(Source(model, using))]

    def decorate(task: T) -> T:
        # `isinstance` would make Celery evaluate a lazy task, before the project has its app.
        if not (issubclass(type(task), Task) or type(task).__module__ == "celery.local"):
            raise TypeError(f"{task!r} is no Celery task. Put @on_change above @shared_task.")
        declared.extend(Listener(task, source) for source in sources)
        return task

    return decorate


def _in_each_shard(source: Source) -> list[Source]:
    if source.using is None and is_sharded(source.model):
        return [Source(source.model, alias) for alias in all_shards()]
    return [source]


def listeners(aliases: Collection[str]) -> list[Listener]:
    """Return the listeners of these databases, one for each subscription."""
    found = {each.key: each for each in reversed(declared) if each.source.alias in aliases}
    return list(reversed(found.values()))


class ChangeTask(NamedTuple):
    """A change that is to be sent to a listener."""

    listener: Listener
    change: Change
    following: Position
    """The subscription's position once this is sent."""

    def __str__(self) -> str:
        return f"{self.listener.name} for {self.listener.source} {self.change.pk!r}"

    def publish(self) -> None:
        """Hand the task to the broker, with the same id each time."""
        listener, change = self.listener, self.change
        pk = _serializable(change.pk)
        name = repr((*listener.key, change.index, change.action, pk))
        kwargs = {"action": change.action, "pk": pk, "index": change.index}
        alias = listener.source.alias
        with inside(alias if is_shard(alias) else None):
            listener.task.apply_async(
                kwargs={**kwargs, "model": str(listener.source)},
                task_id=str(uuid5(NAMESPACE_URL, name)),
                headers={HEADER: True},
            )


def _serializable(pk: Any) -> Any:
    if isinstance(pk, tuple):
        return [_serializable(part) for part in pk]
    return pk if isinstance(pk, _SERIALIZABLE) else str(pk)


class ChangeQueue:
    """The changes that wait to be sent, as `outbox.Delivery` needs them."""

    def __init__(self, aliases: Collection[str]) -> None:
        self._aliases = aliases
        self._paused: dict[str, float] = {}
        """By name, until when the tasks wait whose first change could not be sent."""

    def next_batch(self, count: int) -> list[ChangeTask]:
        """Return the oldest `count` changes of each task in each database."""
        of_tasks: dict[tuple[str, str], list[Listener]] = defaultdict(list)
        for listener in listeners(self._aliases):
            if not self._is_paused(listener):
                of_tasks[listener.source.alias, listener.name].append(listener)
        return [task for each in of_tasks.values() for task in _oldest(each, count)]

    def _is_paused(self, listener: Listener) -> bool:
        """Return whether a task's changes wait behind one that could not be sent."""
        return time.monotonic() < self._paused.get(listener.name, 0.0)

    def pause(self, task: ChangeTask, seconds: float, reason: str) -> None:
        """Let a change wait, and with it the later ones of its task."""
        if task.listener.name not in self._paused:
            logger.warning(
                "The task %s could not be sent. It is tried again, and the later changes wait "
                "behind it: %s",
                task,
                reason,
            )
        self._paused[task.listener.name] = time.monotonic() + seconds

    def record(self, sent: list[ChangeTask]) -> None:
        """Move the subscriptions past the changes that were sent."""
        for listener, _, following in {each.listener.key: each for each in sent}.values():
            listener.source.subscribe(listener.name, following)
            if not self._is_paused(listener):
                self._paused.pop(listener.name, None)


def _oldest(of_task: list[Listener], count: int) -> list[ChangeTask]:
    """Return the oldest changes of a task's models in one database, in log order."""
    # An entry that is applied between the reads of two models has to wait for the next batch.
    applied = of_task[0].source.state().applied_index
    tasks = []
    for listener in of_task:
        if (found := listener.source.subscription(listener.name)) and found.until_ms:
            changes = listener.source.read(found.position, count)
            tasks += [ChangeTask(listener, *each) for each in changes if each[0].index <= applied]
    return sorted(tasks, key=lambda task: task.change.index)[:count]
