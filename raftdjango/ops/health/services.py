"""Find the problems of the site's services and jobs. `checks.py` lists these functions."""

from __future__ import annotations

import os
import subprocess
import time
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from itertools import filterfalse
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from django.apps import apps
from django.conf import settings
from django.db import Error
from django.template.defaultfilters import pluralize
from django.utils import timezone

from raftdjango.conf import SERVICE_VARIABLE, get_settings, is_shard, model_aliases
from raftdjango.formats.wire.status import Health
from raftdjango.hosting.deploy.remote.paths import SitePaths
from raftdjango.hosting.deploy.remote.site import UNIT_DIRECTORY, ownership_line
from raftdjango.locks import LEASE_S, RENEWALS_PER_LEASE, lock_database_alias
from raftdjango.models import JobRun
from raftdjango.node.problems import Problem, ProblemKind
from raftdjango.node.status import site_checks
from raftdjango.node.status.summary import join_names
from raftdjango.ops.cron.jobs import NOT_RUN_EXIT_STATUS, is_locked, lock_name
from raftdjango.ops.health.activity import get_activity
from raftdjango.ops.health.queues import Queue, count_dead_letters, count_queues, queued_tasks
from raftdjango.ops.health.release_fit import find_release_problems
from raftdjango.settings.deploy import deploy_settings
from raftdjango.utils.advice import instruction
from raftdjango.utils.polling import polling
from raftdjango.utils.wall_clock import wall_time
from raftdjango.utils.wording import format_duration

if TYPE_CHECKING:
    from raftdjango.ops.health.site_view import SiteView

SYSTEMCTL_TIMEOUT_S = 5
UNIT_PROPERTIES = (
    "ActiveEnterTimestampMonotonic,ActiveState,LoadState,NRestarts,StatusText,UnitFileState"
)
STABLE_AFTER_S = 60
"""A web server that keeps crashing is "active" most of the time, but never for this long."""
TASK_DELAY_MAX_S = 2 * 3600
"""A long task or a nightly batch may hold up a queue for a shorter time on an ordinary day."""
STANDARD_UNITS = (
    "web-queue.service",
    "celery.service",
    "beat.service",
    "alerts.service",
    "backup.timer",
)
"""The units without an ownership line. The raftnode, web server and proxy have their own checks."""

Findings = list[Problem] | None
"""The problems that a check has found, or None if the check cannot tell at present."""

OVERDUE_S = 300
RENEWAL_TIMEOUT_S = 5.0
"""More than twice the interval at which a worker renews its lease."""


def _site_name() -> str:
    """Return the prefix of the site's units, or "" if systemd does not run the site here."""
    return os.environ.get(SERVICE_VARIABLE, "").rpartition("-raftnode")[0]


def _show_unit(service: str) -> dict[str, str]:
    """Return the properties of one of the site's services, or nothing if they are unavailable."""
    if not (name := _site_name()):
        return {}
    unit = f"{name}-{service}" if "." in service else f"{name}-{service}.service"
    command = ["systemctl", "show", f"--property={UNIT_PROPERTIES}", unit]
    try:
        output = subprocess.check_output(  # noqa: S603
            command, errors="replace", stderr=subprocess.DEVNULL, timeout=SYSTEMCTL_TIMEOUT_S
        )
    except (OSError, subprocess.SubprocessError):
        return {}
    return dict(line.split("=", 1) for line in output.splitlines() if "=" in line)


def _read_maintenance_file() -> str | None:
    if not (name := _site_name()):
        return None
    path = SitePaths(name).maintenance_file
    try:
        return path.read_text(encoding="utf-8", errors="replace").strip()
    except FileNotFoundError:
        return None
    except OSError:
        return f"For the reason, read {path} as root."


# -- This machine ----------------------------------------------------------------------------------


def check_web_server(site: SiteView) -> Findings:
    """Return the reason why this machine's web server serves no visitors, if there is one."""
    node = get_settings().node_id
    if (explanation := _read_maintenance_file()) is not None:
        return [describe_maintenance(explanation, node)]
    unit = _show_unit("web")
    if not unit:
        return None
    if not _is_stopped(unit):
        return []
    advice = _restart_advice(f"{_site_name()}-web", node)
    return [Problem.create(ProblemKind.WEB_SERVER, advice, machine=node)]


def check_units(site: SiteView) -> Findings:
    """Return a problem for each worker, process or timer that should be running and is not."""
    if not (name := _site_name()) or is_locked_by_deploy() or is_deploying():
        return None
    return [
        describe_stopped_unit(path.name, get_settings().node_id)
        for path in sorted(UNIT_DIRECTORY.glob(f"{name}-*"))
        if _is_permanent_unit(name, path)
        and _is_stopped(_show_unit(path.name.removeprefix(f"{name}-")))
    ]


def describe_maintenance(explanation: str, node: str) -> Problem:
    """Return the problem for a maintenance file, which is empty while requests are held."""
    if not explanation:
        return Problem.create(ProblemKind.CUTOVER, machine=node)
    # The explanation may end with a command, to which no period must be added.
    return replace(Problem.create(ProblemKind.MAINTENANCE, machine=node), next_step=explanation)


def describe_stopped_unit(unit: str, node: str) -> Problem:
    """Return the problem for a unit that is not running."""
    detail = f"{unit} on {node} is stopped or keeps crashing."
    problem = Problem.create(ProblemKind.STOPPED_UNIT, detail, machine=node)
    return replace(problem, next_step=_restart_advice(unit, node), subject=unit)


def _restart_advice(unit: str, node: str) -> str:
    prefix = f"{_site_name() or deploy_settings().name}-"
    service = unit.removeprefix(prefix).removesuffix(".service").removesuffix(".timer")
    return (
        f"To see the reason, {instruction('logs', '--service', service, node=node)}. Fix the "
        f"cause, and {instruction('restart', node=node)}."
    )


def _is_permanent_unit(name: str, path: Path) -> bool:
    """Return whether a unit belongs to the site and should always be running."""
    with suppress(OSError):
        text = path.read_text(encoding="utf-8", errors="replace")
        if text.startswith(ownership_line(name, path.name)):
            return "\n[Install]" in text
    return path.name.removeprefix(f"{name}-") in STANDARD_UNITS


def is_locked_by_deploy() -> bool:
    """Return whether a deploy is using this machine. Only root can open the lock file itself."""
    with suppress(OSError):
        file = SitePaths(_site_name()).lock_file.stat()
        file_id = f"{os.major(file.st_dev):02x}:{os.minor(file.st_dev):02x}:{file.st_ino}"
        return file_id in Path("/proc/locks").read_text(encoding="ascii").split()
    return False


def check_release(site: SiteView) -> Findings:
    """Return a problem if this machine's release does not fit the data, as after a restore."""
    # A cutover reports its own state, and a machine that is catching up may not have migrated yet.
    if _read_maintenance_file() is not None or not can_write(site):
        return None
    return find_release_problems()


def _is_stopped(unit: dict[str, str]) -> bool:
    # A unit that is not enabled has not been set up yet, or was taken out of service on purpose.
    if unit.get("UnitFileState") != "enabled":
        return False
    uptime_s = time.monotonic() - int(unit["ActiveEnterTimestampMonotonic"]) / 1e6
    keeps_crashing = int(unit.get("NRestarts", 0)) > 1 and uptime_s < STABLE_AFTER_S
    return unit["ActiveState"] != "active" or keeps_crashing


# -- Celery ----------------------------------------------------------------------------------------


def check_tasks(site: SiteView) -> Findings:
    """Return a problem for each queue whose due tasks no worker takes."""
    if not _expects_workers():
        return []
    if not can_write(site):
        return None
    problems: list[Problem] = []
    for alias in filterfalse(is_shard, model_aliases()):
        # A database may not have the broker's tables.
        with suppress(Error):
            queues, has_busy_worker = find_untaken_tasks(alias)
            if queues and (has_busy_worker or is_deploying()):
                return None
            problems += map(_describe_queue, queues)
    return problems


def check_task_delays(site: SiteView) -> Findings:
    """Return a problem for each queue whose tasks have waited for hours behind other tasks."""
    if not _expects_workers():
        return []
    if not can_write(site):
        return None
    problems: list[Problem] = []
    for alias in filterfalse(is_shard, model_aliases()):
        with suppress(Error):  # A database may not have the broker's tables.
            problems += map(_describe_delay, _find_delayed_queues(alias))
    return problems


def _find_delayed_queues(alias: str) -> list[Queue]:
    """Return the queues with a long wait, except those that `check_tasks()` reports."""
    delayed = [queue for queue in count_queues(alias) if queue.age_s > TASK_DELAY_MAX_S]
    if not delayed:
        return []
    untaken, has_busy_worker = find_untaken_tasks(alias)
    if has_busy_worker or is_deploying():
        return delayed
    reported_names = {queue.name for queue in untaken}
    return [queue for queue in delayed if queue.name not in reported_names]


def check_dead_letters(site: SiteView) -> Findings:
    """Return a problem for dead-lettered tasks, and a note for tasks that a restore has held."""
    if not _expects_workers():
        return []
    if not can_write(site):
        return None
    problems = []
    for alias in filterfalse(is_shard, model_aliases()):
        with suppress(Error):  # A database may not have the broker's tables.
            failed, held = count_dead_letters(alias)
            if failed:
                detail = f"Celery has dead-lettered {failed:,} task{pluralize(failed)}."
                problems.append(Problem.create(ProblemKind.DEAD_LETTERS, detail))
            if held:
                detail = f"A restore has held {held:,} task{pluralize(held)} for your review."
                problems.append(Problem.create(ProblemKind.HELD_TASKS, detail))
    return problems


def is_production() -> bool:
    """Return whether the site should have workers and a scheduler. A developer often runs none."""
    has_nodes = bool(getattr(settings, "RAFTDJANGO", {}).get("NODES"))
    return not settings.DEBUG and (has_nodes or bool(_site_name()))


def _expects_workers() -> bool:
    # The broker may also be configured on the Celery app.
    url = str(getattr(settings, "CELERY_BROKER_URL", "raftdjango://"))
    return (
        is_production() and apps.is_installed("raftdjango.celery") and url.startswith("raftdjango:")
    )


def can_write(site: SiteView) -> bool:
    """Return whether workers could take tasks, and this machine would see them do so."""
    is_ready = all(item.is_local and item.status.get("ready") for item in site.databases)
    return is_ready and site.state in {Health.HEALTHY, Health.DEGRADED}


def is_deploying() -> bool:
    """Return whether a deploy has stopped the workers, or is waiting for this machine's worker."""
    if _read_maintenance_file() is not None or _show_unit("cutover").get("LoadState") == "loaded":
        return True
    worker = _show_unit("celery")
    is_running = worker.get("ActiveState") in {"active", "deactivating"}
    return is_running and worker.get("StatusText", "").startswith("Finishing ")


def _describe_queue(queue: Queue) -> Problem:
    detail = (
        f"No worker takes the tasks in the queue {queue.name!r} ({queue.depth} due, longest wait: "
        f"{format_duration(queue.age_s)})."
    )
    return replace(Problem.create(ProblemKind.UNTAKEN_TASKS, detail), subject=queue.name)


def _describe_delay(queue: Queue) -> Problem:
    detail = (
        f"The workers are not keeping up with the queue {queue.name!r} ({queue.depth} due, longest "
        f"wait: {format_duration(queue.age_s)})."
    )
    return replace(Problem.create(ProblemKind.DELAYED_TASKS, detail), subject=queue.name)


# -- Jobs ------------------------------------------------------------------------------------------


def declared_jobs() -> list[str]:
    """Return the names in `DEPLOY["JOBS"]`. Cron itself reports the failures of other jobs."""
    return sorted(deploy_settings().jobs)


def check_rehearsals(site: SiteView) -> Findings:
    """Return the failed restore rehearsals."""
    # A raftnode that is isolated, or whose database is not open, may not know the latest result.
    if not can_write(site) or any("last_rehearsal" not in status for status in site.statuses):
        return None
    return site_checks.find_failed_rehearsals(site.statuses)


def check_job(site: SiteView, job: str) -> Findings:
    """Return a problem if the last run of a job that has an exit status was unsuccessful."""
    if not can_write(site):
        return None
    runs = JobRun.objects.using(lock_database_alias()).filter(job=job, exit_status__isnull=False)
    run = runs.order_by("pk").last()
    if run is None or run.exit_status == 0:
        return []
    text = f"The job {job!r} exited with status {run.exit_status} on {run.machine}."
    if run.exit_status == NOT_RUN_EXIT_STATUS:
        text += " This status usually means that the previous run had not finished."
    advice = _describe_next_run(job)
    if not run.is_extra:  # The operator has seen the output of an extra run.
        logs = instruction("logs", "--service", f"job-{job}", node=run.machine)
        advice = f"To see the job's output, {logs}. {advice}"
    return [replace(Problem.create(ProblemKind.FAILED_JOB, text), next_step=advice)]


def check_job_finished(site: SiteView, job: str) -> Findings:
    """Return a problem if a job's last run has no exit status, and is no longer running."""
    if not can_write(site):
        return None
    runs = JobRun.objects.using(lock_database_alias()).filter(job=job).order_by("-pk")
    recent = list(runs[:2])
    if not recent or recent[0].exit_status is not None:
        return []
    run = recent[0]
    # A run takes its lock just after it has been claimed.
    is_starting = abs(wall_time() - run.started_at) < LEASE_S
    if is_starting or is_locked(lock_name(job)) or _are_renewals_blocked(site):
        # If the previous run was interrupted, the job has not recovered until this run finishes.
        return None if recent[1:] and recent[1].exit_status is None else []
    if not runs.filter(pk=run.pk, exit_status=None).exists():  # The run has just finished.
        return []
    started_at = datetime.fromtimestamp(run.started_at, UTC)
    detail = (
        f"The job {job!r} started on {run.machine} at {started_at:%Y-%m-%d %H:%M} UTC, but did not "
        "record its result. Its machine or its process has probably died."
    )
    advice = f"Check how much of its work the job has done. {_describe_next_run(job)}"
    return [replace(Problem.create(ProblemKind.INTERRUPTED_JOB, detail), next_step=advice)]


def _describe_next_run(job: str) -> str:
    return (
        "The job runs again at its next scheduled time. If the work cannot wait, "
        f"{instruction('jobs', '--run', job)}."
    )


def _are_renewals_blocked(site: SiteView) -> bool:
    """Return whether a long transaction, perhaps the job's own, may have let its lease expire."""
    if any(status.get("long_entry") for status in site.statuses):
        return True
    activity = get_activity(lock_database_alias())
    holder = activity.holder if activity else None
    return holder is not None and holder.seconds > LEASE_S / RENEWALS_PER_LEASE


# -- The alert service -----------------------------------------------------------------------------


def check_alert_service(site: SiteView, node: str) -> Findings:
    """Return a problem if a machine no longer records the results of its checks."""
    record = site_checks.records_by_machine(site.statuses).get(node)
    return site_checks.find_stale_record(node, record) if record else None


def check_coverage(site: SiteView) -> Findings:
    """Return a note if some machines of a deployed site record no results."""
    unchecked = site.running_machines - site_checks.records_by_machine(site.statuses).keys()
    if not unchecked or not _site_name():
        return []
    return [Problem.create(ProblemKind.UNCHECKED, peer=join_names(sorted(unchecked)))]


class UntakenTasks(NamedTuple):
    """The queues that have overdue tasks, and from which no worker holds a task."""

    queues: list[Queue]
    has_busy_worker: bool = False
    """Whether a worker is busy with other queues, and may turn to these queues later."""


def find_untaken_tasks(alias: str) -> UntakenTasks:
    """Inspect one database. This may take a few seconds if it has overdue tasks.

    The age of a task does not tell a missing worker from a busy one, and idle workers write
    nothing. But a worker fetches from its queues in turn until it has reached its prefetch limit.
    So a worker that leaves a task waiting for minutes must itself hold tasks that are about as old.
    A worker that has died holds tasks too, but does not renew its lease.
    """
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
