"""Find the scheduled work that is long overdue, as when the only node's scheduler hangs.

A scheduler that hangs still looks alive to systemd, and an idle one writes nothing. So every
scheduler is judged by its results: work that was due ten minutes ago must have been started. That
also covers a timer that is held up by a job that never ends, and a job that fails before it can
record its run. `backup_age.py` judges the daily backup by its results too.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from typing import TYPE_CHECKING

from django.apps import apps
from django.conf import settings
from django.db import Error
from django.utils import timezone

from raftdjango.conf import model_aliases
from raftdjango.locks import lock_database_alias
from raftdjango.models import JobRun, LockPlace
from raftdjango.node.problems import Problem, ProblemKind
from raftdjango.ops.cron.jobs import is_locked, lock_name
from raftdjango.ops.cron.schedule import Schedule
from raftdjango.ops.health import container, services
from raftdjango.settings.deploy import deploy_settings
from raftdjango.utils.advice import instruction
from raftdjango.utils.wall_clock import wall_time

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftdjango.ops.health.services import Findings
    from raftdjango.ops.health.site_view import SiteView

LATE_AFTER_S = 600

_expected_after: dict[str, float] = {}
"""For each job, the time after which this process expects a run for every due time.

Nothing records since when a job has had its schedule, so only the due times that pass while this
process is running count. The time advances with each run, because a restore can delete the runs.
"""


def check_job_started(site: SiteView, job: str) -> Findings:
    """Return a problem if a job has not been started since it last fell due."""
    now = wall_time()
    expected_after = _expected_after.setdefault(job, now)
    if not services.can_write(site):
        return None
    schedule = Schedule.parse(deploy_settings().jobs[job]["schedule"])
    due = schedule.last_due(now - LATE_AFTER_S, timezone.get_default_timezone())
    run = JobRun.objects.using(lock_database_alias()).filter(job=job).order_by("pk").last()
    if run and run.started_at >= due:
        _expected_after[job] = max(expected_after, due)
        return []
    if due <= expected_after or is_site_paused():
        return None
    if run and is_locked(lock_name(job)):
        advice = (
            f"Its previous run is still in progress on {run.machine}. If that run hangs, end its "
            "process. The job then runs again."
        )
    else:
        logs = instruction("logs", "--service", f"job-{job}")
        advice = (
            f"To see the reason, {logs}. To run the job now, {instruction('jobs', '--run', job)}."
        )
    return [_describe(f"The job {job!r}", due, advice)]


def check_tasks_sent(site: SiteView) -> Findings:
    """Return a problem if no scheduler sends Celery's periodic tasks or the outbox."""
    if not services.is_production() or not apps.is_installed("raftdjango.celery"):
        return []
    if not services.can_write(site):
        return None
    if not _expects_scheduler():
        return []
    due, task = min(_list_unsent_tasks(), default=(wall_time(), ""))
    if due > wall_time() - LATE_AFTER_S:
        return []
    if is_site_paused():
        return None
    advice = (
        f"Celery's scheduler hangs, or cannot reach its broker. To see the reason, "
        f"{instruction('logs', '--service', 'beat')}. Then {instruction('restart')}."
    )
    return [_describe(f"The task {task!r}", due, advice)]


def _expects_scheduler() -> bool:
    if not apps.is_installed("django_celery_beat"):
        return False
    if str(getattr(settings, "CELERY_BEAT_SCHEDULER", "")).startswith("raftdjango."):
        return True
    # The scheduler may be a subclass, or may be named on the Celery app or on the command line.
    return LockPlace.objects.using(lock_database_alias()).filter(lock="celery beat").exists()


def _list_unsent_tasks() -> Iterator[tuple[float, str]]:
    """Yield the due time and the name of each periodic task, and of each outbox's oldest task."""
    from raftdjango.celery.due_times import list_next_runs  # Celery is optional.

    yield from ((due.timestamp(), name) for due, name in list_next_runs())
    messages = apps.get_model("raftdjango_celery", "Message").objects.filter(error="")
    for alias in model_aliases():
        with suppress(Error):  # A database may not have an outbox.
            if oldest := messages.using(alias).first():
                yield oldest.written_at.timestamp(), oldest.task


def is_site_paused() -> bool:
    """Return whether this machine's jobs and schedulers are stopped on purpose."""
    return (
        services.is_locked_by_deploy() or services.is_deploying() or container.is_out_of_service()
    )


def _describe(work: str, due: float, advice: str) -> Problem:
    due_at = datetime.fromtimestamp(due, UTC)
    detail = f"{work} was due at {due_at:%Y-%m-%d %H:%M} UTC, but has not been started."
    return replace(Problem.create(ProblemKind.LATE_RUN, detail), next_step=advice)
