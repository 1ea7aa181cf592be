"""`raftdjango jobs`, which lists the runs that `raftonce` has recorded, or starts an extra run."""

from __future__ import annotations

import sys
from datetime import datetime
from typing import TYPE_CHECKING, TypedDict

from django.db import DatabaseError
from django.utils import timezone

from raftdjango.backends.node_client import retirement
from raftdjango.cli.arguments import Argument
from raftdjango.cli.operation import Operation
from raftdjango.conf import RELEASE_VARIABLE
from raftdjango.hosting.systemd.commands import find_entry_point, job_command, search_path
from raftdjango.locks import lock_database_alias
from raftdjango.models import JobRun
from raftdjango.ops.cron.job_process import follow_program
from raftdjango.ops.cron.jobs import NOT_RUN_EXIT_STATUS, is_locked, lock_name
from raftdjango.ops.cron.schedule import Schedule
from raftdjango.ops.errors import OperationAborted, UsageError
from raftdjango.ops.health.late_runs import is_site_paused
from raftdjango.ops.text.tables import UNKNOWN, format_table
from raftdjango.settings.deploy import deploy_settings
from raftdjango.utils.advice import command, instruction
from raftdjango.utils.wall_clock import wall_time

if TYPE_CHECKING:
    from collections.abc import Iterator

    from django.db.models import QuerySet

LISTED_RUNS_MAX = 3
INTERNAL_PREFIXES = ("raftdjango-", "huey ")
"""The backups and huey's periodic tasks claim their runs under such names."""
HEADINGS = ("Job", "Schedule", "Next run", "Last runs", "Machine", "Result")
RESULTS = {0: "succeeded", NOT_RUN_EXIT_STATUS: "skipped", None: "unfinished"}


class RunInfo(TypedDict):
    time: str
    machine: str
    result: str
    exit_status: int | None
    extra: bool


class JobInfo(TypedDict):
    name: str
    schedule: str | None
    next_run: str | None
    runs: list[RunInfo]


class Jobs(Operation):
    name = "jobs"
    examples = ("raftdjango jobs", "raftdjango jobs --run reminders")
    description = (
        "Lists the scheduled jobs with their next run, their last runs and the results. An extra "
        "run never overlaps another run of the job, and does not replace a scheduled run."
    )
    arguments = (
        Argument(
            "--run",
            metavar="NAME",
            help="Start an extra run of this job, show its output, and fail if the job fails. The "
            "job continues if you hang up.",
        ),
    )
    accepts_database = False
    interrupt_message = (
        f"A job that has been started may still be running. To check, {instruction('jobs')}."
    )

    def run(self) -> None:
        try:
            names = _list_names()
        except (DatabaseError, ValueError) as error:
            raise OperationAborted(
                f"The runs of the jobs could not be read: {error}. If a table is missing, run: "
                f"{command('manage', 'migrate', 'raftdjango')}"
            ) from error
        if self.options.run is None:
            self._list(names)
        else:
            _check_can_start(self.options.run, names)
            self._start(self.options.run)

    def _list(self, names: list[str]) -> None:
        jobs = list(map(_describe_job, names))
        self.dialog.report({"jobs": jobs})
        if not jobs:
            self.dialog.say("The site has no scheduled jobs.")
            return
        self.dialog.say(format_table(HEADINGS, [row for job in jobs for row in _format_rows(job)]))
        self.dialog.say(f"The times are in {timezone.get_default_timezone_name()}.")

    def _start(self, name: str) -> None:
        directory, arguments = find_entry_point()
        variables = {"PATH": search_path(), "PYTHONUNBUFFERED": "1"}
        # Unlike the operator's commands, a job must not write with a release that is retired.
        if release := retirement.installed_release():
            variables[RELEASE_VARIABLE] = release
        status = follow_program(
            job_command(name, [sys.executable, *arguments], "--now"),
            directory,
            variables,
            show=self.dialog.warn if self.options.json else self.dialog.say,
        )
        self.dialog.report({"name": name, "exit_status": status})
        if status:
            raise OperationAborted(
                f"The job {name!r} did not succeed. Its exit status was {status}, and its output "
                "is above."
            )
        self.dialog.say(f"The job {name!r} has succeeded.")


def _all_runs() -> QuerySet[JobRun]:
    return JobRun.objects.using(lock_database_alias())


def _list_names() -> list[str]:
    """Return the jobs in the settings, and any others that `raftonce` has run."""
    recorded = _all_runs().values_list("job", flat=True).distinct()
    own = {name for name in recorded if not name.startswith(INTERNAL_PREFIXES)}
    return sorted(own.union(deploy_settings().jobs))


def _check_can_start(name: str, names: list[str]) -> None:
    if name not in names:
        raise UsageError(f"The site has no job {name!r}. To list its jobs, {instruction('jobs')}.")
    if name not in deploy_settings().jobs:
        raise UsageError(
            f"The job {name!r} is not in DEPLOY['JOBS'], so its command is unknown. For an extra "
            "run, use the command from your crontab, with --now after 'raftonce'."
        )
    if is_site_paused():
        raise OperationAborted(
            f"The job {name!r} was not started, because this machine's jobs are paused, as during "
            f"a deploy or a restore. To see the reason, {instruction('status')}."
        )


def _describe_job(name: str) -> JobInfo:
    runs = _all_runs().filter(job=name).order_by("-pk")[:LISTED_RUNS_MAX]
    job = JobInfo(name=name, schedule=None, next_run=None, runs=list(map(_describe_run, runs)))
    latest = next((run for run in job["runs"] if run["result"] != "skipped"), None)
    if latest and latest["exit_status"] is None and is_locked(lock_name(name)):
        latest["result"] = "running"
    if declared := deploy_settings().jobs.get(name):
        job["schedule"] = declared["schedule"]
        job["next_run"] = _find_next_run(name, declared["schedule"])
    return job


def _find_next_run(name: str, text: str) -> str:
    try:
        schedule = Schedule.parse(text)
    except ValueError as error:
        raise OperationAborted(
            f"DEPLOY['JOBS'][{name!r}] has the invalid schedule {text!r}. {error}"
        ) from None
    return _format_time(schedule.next_due(wall_time(), timezone.get_default_timezone()))


def _describe_run(run: JobRun) -> RunInfo:
    return RunInfo(
        time=_format_time(run.started_at),
        machine=run.machine,
        result=RESULTS.get(run.exit_status, "failed"),
        exit_status=run.exit_status,
        extra=run.is_extra,
    )


def _format_time(seconds: float) -> str:
    moment = datetime.fromtimestamp(seconds, timezone.get_default_timezone())
    return moment.isoformat(timespec="seconds")


def _format_rows(job: JobInfo) -> Iterator[list[str]]:
    """Yield a row for each run. Only the first row names the job."""
    cells = [job["name"], job["schedule"] or UNKNOWN, _shorten(job["next_run"])]
    if not job["runs"]:
        yield [*cells, "never", "", ""]
    for run in job["runs"]:
        result = run["result"]
        if result == "failed":
            result += f" with status {run['exit_status']}"
        if run["extra"]:
            result += " (extra run)"
        yield [*cells, _shorten(run["time"]), run["machine"], result]
        cells = ["", "", ""]


def _shorten(time: str | None) -> str:
    return f"{datetime.fromisoformat(time):%Y-%m-%d %H:%M}" if time else UNKNOWN
