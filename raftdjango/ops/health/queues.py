"""Count the tasks in the Celery broker's queues for the admin, `celery queues` and the metrics.

The broker's model is looked up by name instead of being imported, because the raftnode serves the
metrics and must be able to run without Celery.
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

HELD_PREFIX = "This task was held by restore"
"""The start of the reason that a restore stores with a task that it holds."""


@dataclass
class Queue:
    """The task counts for a whole queue, or for a single task name within a queue."""

    name: str
    depth: int = 0
    """Number of tasks that are due but have not started, including prefetched tasks."""
    oldest: datetime | None = None
    """The time at which the oldest waiting task became due."""
    scheduled: int = 0
    running: int = 0
    dead_lettered: int = 0

    def add_due(self, count: int, oldest: datetime | None) -> None:
        """Add `count` due tasks, the oldest of which became due at the time `oldest`."""
        if count and oldest:
            self.depth += count
            self.oldest = min(self.oldest or oldest, oldest)

    @property
    def age_s(self) -> float:
        """How long the oldest due task has been waiting."""
        if not self.oldest:
            return 0.0
        # The difference can be negative if the sender's clock is ahead of this machine's clock.
        return max(0.0, (timezone.now() - self.oldest).total_seconds())


def queued_tasks(using: str) -> QuerySet[Any]:
    """Return the broker's tasks, excluding the `rpc://` results that are in the same table."""
    rows: QuerySet[Any] = apps.get_model("raftdjango_celery", "QueuedTask").objects.using(using)
    # Use a subquery rather than a filter on the column, so that SQLite can count from the indexes
    # without reading the table.
    return rows.exclude(pk__in=rows.filter(expires_ms__gt=0).values("pk"))


def count_queues(using: str) -> list[Queue]:
    """Return the counts for each nonempty queue, sorted by name. The query reads only indexes."""
    counts = _count_by(queued_tasks(using), "state", "queue")
    return [counts[key] for key in sorted(counts)]


def count_dead_letters(using: str) -> tuple[int, int]:
    """Return how many tasks were dead-lettered because of a failure, and how many by a restore."""
    tasks = queued_tasks(using)
    counts = tasks.filter(state=tasks.model.State.ASIDE).aggregate(
        total=Count("pk"), held=Count("pk", filter=Q(error__startswith=HELD_PREFIX))
    )
    return counts["total"] - counts["held"], counts["held"]


def count_tasks(rows: QuerySet[Any]) -> dict[str, list[Queue]]:
    """Return the counts for each task name, grouped by queue and sorted by queue and task name."""
    counts = _count_by(rows, "task", "state", "queue")
    counts_by_queue: dict[str, list[Queue]] = {}
    for key in sorted(counts):
        counts_by_queue.setdefault(key[0], []).append(counts[key])
    return counts_by_queue


def sum_counts(name: str, task_counts: Iterable[Queue]) -> Queue:
    """Return the totals for a queue, given the counts for each of its task names."""
    queue = Queue(name)
    for counts in task_counts:
        queue.add_due(counts.depth, counts.oldest)
        queue.scheduled += counts.scheduled
        queue.running += counts.running
        queue.dead_lettered += counts.dead_lettered
    return queue


def _count_by(rows: QuerySet[Any], *columns: str) -> dict[tuple[str, ...], Queue]:
    """Count rows by queue, and also by task name if `columns` includes "task".

    For the query to be efficient, `columns` must be the leading columns of an index.
    """
    state = rows.model.State
    groups = rows.values(*columns).annotate(
        count=Count("pk"),
        future=Count("pk", filter=Q(due_at__gt=timezone.now())),
        oldest=Min("due_at"),
    )
    counts_by_key: dict[tuple[str, ...], Queue] = {}
    for group in groups.order_by(*columns):
        key = tuple(group[column] for column in ("queue", "task") if column in columns)
        counts = counts_by_key.setdefault(key, Queue(key[-1]))
        if group["state"] == state.ASIDE:
            counts.dead_lettered += group["count"]
        elif group["state"] in {state.RUNNING, state.STARTING}:
            counts.running += group["count"]
        elif group["state"] == state.SCHEDULED:
            # Only a Celery worker marks scheduled tasks as ready. If no worker is running, a task
            # can be due while its state is still `SCHEDULED`.
            counts.scheduled += group["future"]
            counts.add_due(group["count"] - group["future"], group["oldest"])
        else:
            counts.add_due(group["count"], group["oldest"])
    return counts_by_key


def queues_by_group(groups: Collection[str]) -> dict[str, list[Queue]]:
    """Return the queue counts for each of the given groups, except for shards.

    Every group is queried, because only the Celery app specifies which database is the broker.
    """
    if not apps.is_installed("raftdjango.celery"):
        return {}
    queues = {}
    for alias in replicated_aliases():
        if group_of(alias) in groups and not is_shard(alias):
            # Skip a database that has no broker table or is corrupt. Corruption is reported by
            # other metrics.
            with suppress(Error):
                queues[group_of(alias)] = count_queues(alias)
    return queues
