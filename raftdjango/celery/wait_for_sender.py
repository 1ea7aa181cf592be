"""Lets a task see all that its sender saw, even if another machine runs it.

Each message carries the applied indexes of the sender's databases. Before the task runs, the Celery
worker waits until its own databases have applied those entries, which takes a few milliseconds at
most when all is well.

A message can outlive the log that its indexes refer to, for example when a backup fills a new
cluster, or when a cluster is recovered while its tasks wait in another broker. Such an index may
never be reached. So a worker that is behind asks the leader, and waits only for the entries that
are committed now: they include everything that any sender has seen of this cluster.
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
from raftdjango.shards.current import chosen
from raftdjango.transaction.waiting import applied_index, wait_applied

logger = logging.getLogger("raftdjango.celery")

HEADER = "raft_applied"
LOCAL_WAIT_S = 0.02
"""How long a worker waits for an index before it asks the leader."""


@before_task_publish.connect
@outside_event_loop
def add_applied_indexes(headers: dict[str, Any] | None = None, **kwargs: Any) -> None:
    """Add the applied index of each replicated database to the headers of a message."""
    if headers is not None:
        # Send the task anyway. If it needs the database, it will report the error.
        with suppress(Error):
            aliases = filter(_may_have_seen, replicated_aliases())
            found = {alias: applied_index(connections[alias]) for alias in aliases}
            headers[HEADER] = {alias: index for alias, index in found.items() if index < math.inf}


def _may_have_seen(alias: str) -> bool:
    """Leave out the shards that the sender has not used, so that it need not open them all."""
    return (
        not is_shard(alias)
        or alias == chosen()
        or connections[alias].connection is not None
        or last_write_index(alias) > 0
    )


@task_prerun.connect
def wait_for_applied_indexes(task: Any = None, **kwargs: Any) -> None:
    """Wait for the sender's indexes. After `COMMIT_TIMEOUT_S`, warn and let the task run."""
    seen = (getattr(task.request, "headers", None) or {}).get(HEADER) or {}
    deadline = time.monotonic() + get_settings().commit_timeout_s
    for alias, index in seen.items():
        if alias in replicated_aliases() and not _catch_up(alias, index, deadline):
            logger.warning(
                "The task %s runs on old data: its sender had seen entry %d of the database %r, "
                "which has not reached this machine in time. See why: manage.py raftctl status",
                task.name,
                index,
                alias,
            )


def _catch_up(alias: str, index: int, deadline: float) -> bool:
    """Wait until this machine has applied `index`, or all that is committed if that is less."""
    connection = connections[alias]
    while not wait_applied(connection, index, LOCAL_WAIT_S):
        remaining_s = deadline - time.monotonic()
        if remaining_s <= 0:
            return False
        with suppress(Error):  # There is no leader, or the raftnode is restarting.
            replication_of(connection).freshness.refresh(remaining_s)
            return True
    return True
