"""Ensures that a task sees all the data that its sender saw, even across machines.

Each message carries the applied log indexes of the sender's databases. Before running the task, the
Celery worker waits until its local databases have applied those entries. In a healthy cluster, this
takes a few milliseconds at most.

A message can outlive the log that its indexes refer to, for example when a new cluster is created
from a backup, or when a cluster is recovered while its tasks are queued in an external broker. Such
an index may never be reached. A worker that is behind therefore asks the leader for the current
commit index and waits only until it reaches that index, which covers everything that any sender
has seen in this cluster.
"""

from __future__ import annotations

import logging
import math
import time
from contextlib import suppress
from typing import Any

from celery.signals import before_task_publish, task_prerun
from django.db import Error, connections

from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.celery.event_loops import outside_event_loop
from raftdjango.client.own_writes import last_write_index
from raftdjango.conf import get_settings, is_shard, replicated_aliases
from raftdjango.shards.current import current_shard_or_none
from raftdjango.transaction.waiting import applied_index, wait_applied

logger = logging.getLogger("raftdjango.celery")

HEADER = "raft_applied"
LOCAL_APPLY_TIMEOUT_S = 0.02
"""How long a worker waits for an entry locally before asking the leader for the commit index."""


@before_task_publish.connect
@outside_event_loop
def add_applied_indexes(headers: dict[str, Any] | None = None, **kwargs: Any) -> None:
    """Add the applied index of each replicated database to the headers of a message."""
    if headers is not None:
        # A database error must not prevent sending. If the task needs the database, it will report
        # the error when it runs.
        with suppress(Error):
            aliases = filter(_may_have_been_used, replicated_aliases())
            indexes = {alias: applied_index(connections[alias]) for alias in aliases}
            headers[HEADER] = {alias: index for alias, index in indexes.items() if index < math.inf}


def _may_have_been_used(alias: str) -> bool:
    """Return whether the sender may have used a database.

    Unused shards are excluded so that sending a task doesn't open a connection to every shard.
    """
    return (
        not is_shard(alias)
        or alias == current_shard_or_none()
        or connections[alias].connection is not None
        or last_write_index(alias) > 0
    )


@task_prerun.connect
def wait_for_applied_indexes(task: Any = None, **kwargs: Any) -> None:
    """Wait until this machine has applied the entries that the task's sender had seen.

    If that takes longer than `COMMIT_TIMEOUT_S`, log a warning and run the task anyway.
    """
    headers = getattr(task.request, "headers", None) or {}
    sender_indexes = headers.get(HEADER) or {}
    deadline = time.monotonic() + get_settings().commit_timeout_s
    for alias, index in sender_indexes.items():
        if alias in replicated_aliases() and not _catch_up(alias, index, deadline):
            logger.warning(
                "The task %s may read stale data because this machine timed out waiting for the "
                "writes made by the task's sender (log index %d of the database %r). To find the "
                "cause, run: manage.py raftctl status",
                task.name,
                index,
                alias,
            )


def _catch_up(alias: str, index: int, deadline: float) -> bool:
    """Wait until this machine has applied the log up to `index`.

    If the current commit index is lower than `index`, wait only for the commit index. Return False
    if the deadline passes first.
    """
    connection = connections[alias]
    while not wait_applied(connection, index, LOCAL_APPLY_TIMEOUT_S):
        remaining_s = deadline - time.monotonic()
        if remaining_s <= 0:
            return False
        with suppress(Error):  # There is no leader, or the raftnode is restarting.
            replication_of(connection).consistency.refresh(remaining_s)
            return True
    return True
