"""Makes huey's periodic tasks run once per cluster, although every machine has a consumer.

Once a minute, each consumer asks which periodic tasks are due, and queues them. Here it first
claims each task for that minute, as a machine claims a job, and skips a task that another consumer
has claimed. Like a job, a task is therefore queued at most once for each scheduled time.
"""

from __future__ import annotations

import functools
import logging
from datetime import UTC
from importlib import import_module
from typing import TYPE_CHECKING, Any

from django.db import DEFAULT_DB_ALIAS, Error

from raftdjango.conf import replicated_aliases
from raftdjango.integration.checks.lenient_settings import has_several_machines
from raftdjango.ops.cron.jobs import Job, JobNotRun

if TYPE_CHECKING:
    from collections.abc import Callable
    from datetime import datetime

logger = logging.getLogger("raftdjango.locks")

MINUTE_S = 60


def claim_periodic_tasks() -> None:
    """Patch huey's base class, which covers all queues and all ways to start a consumer."""
    huey = import_module("huey.api").Huey
    huey.read_periodic = _only_claimed(huey.read_periodic)


def _only_claimed(read_periodic: Callable[..., list[Any]]) -> Callable[..., list[Any]]:
    @functools.wraps(read_periodic)
    def wrapper(huey: Any, timestamp: datetime | None) -> list[Any]:
        timestamp = timestamp or huey._get_timestamp()
        tasks = read_periodic(huey, timestamp)
        # If the default database is not replicated, each machine has its own rows to work on.
        if DEFAULT_DB_ALIAS not in replicated_aliases() or not has_several_machines():
            return tasks
        seconds = (timestamp.replace(tzinfo=UTC) if huey.utc else timestamp).timestamp()
        minute = seconds - seconds % MINUTE_S
        return [task for task in tasks if _claim(_job_name(task), minute)]

    return wrapper


def _job_name(task: Any) -> str:
    # The queue's name is omitted, because its default is a path that can differ between machines.
    return f"huey {type(task).__module__}.{task.name}"


def _claim(name: str, minute: float) -> bool:
    try:
        return Job(name, MINUTE_S, logger.warning).run_once(minute, lambda: 0) is not None
    except (JobNotRun, Error) as error:
        logger.error("This machine did not queue the periodic task %r. %s", name, error)
        return False
