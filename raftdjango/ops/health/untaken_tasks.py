"""Find the queues of the cluster's Celery broker whose due tasks no worker takes.

The age of a task does not tell a missing worker from a busy one, and idle workers write nothing.
But a worker fetches from its queues in turn until it has reached its prefetch limit. So a worker
that leaves a task waiting for minutes must itself hold tasks that are about as old. A worker that
has died holds tasks too, but does not renew its lease.
"""

from __future__ import annotations

from datetime import timedelta
from typing import NamedTuple

from django.apps import apps
from django.utils import timezone

from raftdjango.ops.health.queues import Queue, count_queues, queued_tasks
from raftdjango.utils.polling import polling

OVERDUE_S = 300
RENEWAL_TIMEOUT_S = 5.0
"""More than twice the interval at which a worker renews its lease."""


class UntakenTasks(NamedTuple):
    """The queues that have overdue tasks, and from which no worker holds a task."""

    queues: list[Queue]
    has_busy_worker: bool = False
    """Whether a worker is busy with other queues, and may turn to these queues later."""


def find_untaken_tasks(alias: str) -> UntakenTasks:
    """Inspect one database. This may take a few seconds if it has overdue tasks."""
    overdue = [queue for queue in count_queues(alias) if queue.age_s > OVERDUE_S]
    if not overdue or not _has_live_holder(alias):
        return UntakenTasks(overdue)
    tasks = queued_tasks(alias)
    state = tasks.model.State
    held = tasks.filter(state__in=[state.TAKEN, state.RUNNING, state.STARTING])
    consumed = set(held.values_list("queue", flat=True))
    old_tasks = held.filter(due_at__lt=timezone.now() - timedelta(seconds=OVERDUE_S / 2))
    # Count again, because the workers may have emptied a queue in the meantime.
    untaken = [queue for queue in count_queues(alias) if queue.name not in consumed]
    return UntakenTasks([queue for queue in untaken if queue.age_s > OVERDUE_S], old_tasks.exists())


def _has_live_holder(alias: str) -> bool:
    """Return whether any worker maintains the leases, and so requeues dead workers' tasks."""
    leases = apps.get_model("raftdjango_celery", "WorkerLease").objects.using(alias)
    before = set(leases.values_list())
    return bool(before) and any(
        set(leases.values_list()) != before for _ in polling(RENEWAL_TIMEOUT_S)
    )
