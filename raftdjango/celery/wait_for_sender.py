"""Ensures that a task sees all the data that its sender saw, even across machines.

Each message carries the sender's positions (see `transaction/positions.py`), and the Celery worker
waits for them before it runs the task. A task's own wait for current data is no substitute on a
replica, or with a weaker consistency level.
"""

from __future__ import annotations

import logging
from typing import Any

from celery.signals import before_task_publish, task_prerun

from raftdjango.celery.event_loops import outside_event_loop
from raftdjango.conf import get_settings, replicated_aliases
from raftdjango.shards.current import current_shard_or_none
from raftdjango.transaction.positions import Position, Receiver, current_positions, used_databases
from raftdjango.utils.advice import instruction

logger = logging.getLogger("raftdjango.celery")

HEADER = "raft_applied"
CLUSTERS_HEADER = "raft_clusters"
"""The cluster of each index in `HEADER`. A message from before release 0.6 has no such header."""


@before_task_publish.connect
@outside_event_loop
def add_applied_indexes(headers: dict[str, Any] | None = None, **kwargs: Any) -> None:
    """Add the sender's position in each replicated database to the headers of a message."""
    if headers is not None:
        positions = current_positions(used_databases(replicated_aliases(), current_shard_or_none()))
        headers[HEADER] = {position.alias: position.log_index for position in positions}
        headers[CLUSTERS_HEADER] = {position.alias: position.cluster for position in positions}


@task_prerun.connect
def wait_for_applied_indexes(task: Any = None, **kwargs: Any) -> None:
    """Wait until this machine has applied the entries that the task's sender had seen.

    If that takes longer than `COMMIT_TIMEOUT_S`, log a warning and run the task anyway.
    """
    headers = getattr(task.request, "headers", None) or {}
    indexes = headers.get(HEADER) or {}
    clusters = headers.get(CLUSTERS_HEADER) or {}
    positions = [Position(alias, clusters.get(alias, ""), indexes[alias]) for alias in indexes]
    # Use a new receiver, so that this task waits even if the previous task has timed out.
    for position in Receiver().wait(positions, get_settings().commit_timeout_s):
        logger.warning(
            "This machine timed out waiting for the writes made by the sender of the task %s (log "
            "index %d of the database %r). On a replica or with a weaker consistency level, the "
            "task may read stale data. To find the cause, %s.",
            task.name,
            position.log_index,
            position.alias,
            instruction("status"),
        )
