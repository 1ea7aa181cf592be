"""Counts the tasks in each queue of Celery's broker, for the admin page and the metrics.

The raftnode serves the metrics, and must run without Celery. So the model is found by its name.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from itertools import chain
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.db import Error
from django.db.models import Count, Min
from django.utils import timezone

from raftdjango.conf import group_of, is_shard, replicated_aliases

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator
    from datetime import datetime


@dataclass
class Queue:
    """The numbers of one queue."""

    name: str
    depth: int = 0
    """The tasks that are due and have not begun, including those that workers have prefetched."""
    oldest: datetime | None = None
    """Since when the oldest of them is due."""
    scheduled: int = 0
    running: int = 0
    aside: int = 0

    @property
    def age_s(self) -> float:
        """For how long the oldest task has waited."""
        # The sender's clock may be ahead of this machine's.
        return max(0.0, (timezone.now() - self.oldest).total_seconds()) if self.oldest else 0.0


def count_queues(using: str) -> list[Queue]:
    """Return the queues of a database that have tasks, by name. Only an index is read."""
    model: Any = apps.get_model("raftdjango_celery", "QueuedTask")
    rows, state, now = model.objects.using(using), model.State, timezone.now()
    # Each client of the result backend `rpc://` has a queue, which holds no tasks.
    of_results = set(rows.filter(expires_ms__gt=0).values_list("queue", flat=True))
    found: dict[str, Queue] = {}

    def counts(**filters: Any) -> Iterator[tuple[Queue, int, datetime]]:
        groups = rows.filter(**filters).values_list("queue")
        for name, count, since in groups.annotate(Count("pk"), Min("due_at")):
            yield found.setdefault(name, Queue(name)), count, since

    # Only workers turn scheduled tasks into ready ones, and none may be running.
    overdue = counts(state=state.SCHEDULED, due_at__lte=now)
    for queue, count, since in chain(overdue, counts(state=state.READY), counts(state=state.TAKEN)):
        queue.depth += count
        queue.oldest = min(queue.oldest or since, since)
    for queue, count, _ in counts(state=state.SCHEDULED, due_at__gt=now):
        queue.scheduled = count
    for queue, count, _ in counts(state__in=(state.RUNNING, state.STARTING)):
        queue.running = count
    for queue, count, _ in counts(state=state.ASIDE):
        queue.aside = count
    return [found[name] for name in sorted(found.keys() - of_results)]


def queues_by_group(groups: Collection[str]) -> dict[str, list[Queue]]:
    """Count the queues of these groups. Only Celery's app knows which of them is the broker."""
    found = {}
    for alias in replicated_aliases() if apps.is_installed("raftdjango.celery") else ():
        if group_of(alias) in groups and not is_shard(alias):
            with suppress(Error):  # It lacks the table, or is damaged, which other metrics show.
                found[group_of(alias)] = count_queues(alias)
    return found
