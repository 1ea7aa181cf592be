"""Counts the tasks in each queue of Celery's broker, for the admin, `celery queues` and the metrics.

The raftnode serves the metrics, and must run without Celery. So the model is found by its name.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.db import Error
from django.db.models import Count, Min, Q
from django.utils import timezone

from raftdjango.conf import group_of, is_shard, replicated_aliases

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable
    from datetime import datetime

    from django.db.models import QuerySet


@dataclass
class Queue:
    """The numbers of one queue, or of the tasks of one name in a queue."""

    name: str
    depth: int = 0
    """The tasks that are due and have not begun, including those that workers have prefetched."""
    oldest: datetime | None = None
    """Since when the oldest of them is due."""
    scheduled: int = 0
    running: int = 0
    aside: int = 0

    def add_due(self, count: int, oldest: datetime | None) -> None:
        """Count further tasks that are due, the oldest of them since `oldest`."""
        if count and oldest:
            self.depth += count
            self.oldest = min(self.oldest or oldest, oldest)

    @property
    def age_s(self) -> float:
        """For how long the oldest task has waited."""
        # The sender's clock may be ahead of this machine's.
        return max(0.0, (timezone.now() - self.oldest).total_seconds()) if self.oldest else 0.0


def format_age(seconds: float) -> str:
    """Return a duration in its two largest units, such as "3 h 5 min"."""
    minutes, seconds = divmod(int(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    days, hours = divmod(hours, 24)
    if days:
        return f"{days} d {hours} h"
    if hours:
        return f"{hours} h {minutes} min"
    return f"{minutes} min {seconds} s" if minutes else f"{seconds} s"


def queued_tasks(using: str) -> QuerySet[Any]:
    """Return the broker's rows, without the results of `rpc://`, which share their table."""
    rows: QuerySet[Any] = apps.get_model("raftdjango_celery", "QueuedTask").objects.using(using)
    # Unlike a filter on the column, the subquery lets counts be read from indexes alone.
    return rows.exclude(pk__in=rows.filter(expires_ms__gt=0).values("pk"))


def count_queues(using: str) -> list[Queue]:
    """Return the queues of a database that have tasks, by name. Only indexes are read."""
    counted = _count(queued_tasks(using), "state", "queue")
    return [counted[key] for key in sorted(counted)]


def count_tasks(rows: QuerySet[Any]) -> dict[str, list[Queue]]:
    """Return the numbers of each task name, by queue. Queues and names are sorted."""
    counted = _count(rows, "task", "state", "queue")
    by_queue: dict[str, list[Queue]] = {}
    for key in sorted(counted):
        by_queue.setdefault(key[0], []).append(counted[key])
    return by_queue


def total(name: str, parts: Iterable[Queue]) -> Queue:
    """Add up the numbers of a queue's task names."""
    queue = Queue(name)
    for part in parts:
        queue.add_due(part.depth, part.oldest)
        queue.scheduled += part.scheduled
        queue.running += part.running
        queue.aside += part.aside
    return queue


def _count(rows: QuerySet[Any], *columns: str) -> dict[tuple[str, ...], Queue]:
    """Count rows by queue, and by task name if `columns` has it. They are an index's first ones."""
    state = rows.model.State
    groups = rows.values(*columns).annotate(
        count=Count("pk"),
        future=Count("pk", filter=Q(due_at__gt=timezone.now())),
        oldest=Min("due_at"),
    )
    counted: dict[tuple[str, ...], Queue] = {}
    for group in groups.order_by(*columns):
        key = tuple(group[column] for column in ("queue", "task") if column in columns)
        counts = counted.setdefault(key, Queue(key[-1]))
        if group["state"] == state.ASIDE:
            counts.aside += group["count"]
        elif group["state"] in {state.RUNNING, state.STARTING}:
            counts.running += group["count"]
        elif group["state"] == state.SCHEDULED:
            # Only workers turn scheduled tasks into ready ones, and none may be running.
            counts.scheduled += group["future"]
            counts.add_due(group["count"] - group["future"], group["oldest"])
        else:
            counts.add_due(group["count"], group["oldest"])
    return counted


def queues_by_group(groups: Collection[str]) -> dict[str, list[Queue]]:
    """Count the queues of these groups. Only Celery's app knows which of them is the broker."""
    found = {}
    for alias in replicated_aliases() if apps.is_installed("raftdjango.celery") else ():
        if group_of(alias) in groups and not is_shard(alias):
            with suppress(Error):  # It lacks the table, or is damaged, which other metrics show.
                found[group_of(alias)] = count_queues(alias)
    return found
