"""Runs a task in the shard that was current when it was sent."""

from __future__ import annotations

from typing import Any

from celery.signals import before_task_publish, task_postrun, task_prerun

from raftdjango.shards import current

HEADER = "raft_shard"


@before_task_publish.connect
def add_shard(headers: dict[str, Any] | None = None, **kwargs: Any) -> None:
    """Add the current shard to the message headers. A retried task keeps its original shard."""
    if headers is not None and (alias := current.current_shard_or_none()):
        headers.setdefault(HEADER, alias)


@task_prerun.connect
def enter_shard(task: Any = None, **kwargs: Any) -> None:
    """Activate the shard in which the task was sent. An eager task stays in its caller's shard."""
    if not task.request.is_eager:
        headers = getattr(task.request, "headers", None) or {}
        current.enter(headers.get(HEADER), task.request)


@task_postrun.connect
def leave_shard(task: Any = None, **kwargs: Any) -> None:
    """Deactivate the shard that `enter_shard()` activated."""
    current.leave(task.request)
