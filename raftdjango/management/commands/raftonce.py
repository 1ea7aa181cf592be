"""`manage.py raftonce`: run a cron job on only one of the machines that schedule it."""

from __future__ import annotations

import re
import shutil
import sys
import time
from argparse import ArgumentTypeError
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from django.core.management.base import BaseCommand, CommandError
from django.db import connections
from django.utils import timezone

from raftdjango.backends.node_client import retirement, worker_pause
from raftdjango.backends.node_client.consistency_scopes import unchecked
from raftdjango.backends.sqlite3.fences import job_environment
from raftdjango.locks import lock_database_alias
from raftdjango.models import JobRun
from raftdjango.ops.cron.job_process import run_program
from raftdjango.ops.cron.jobs import NOT_RUN_EXIT_STATUS, Job, JobNotRun, OverlapGuard
from raftdjango.ops.cron.schedule import Schedule
from raftdjango.utils.advice import command
from raftdjango.utils.wall_clock import wall_time

if TYPE_CHECKING:
    from collections.abc import Callable

    from django.core.management.base import CommandParser

UNIT_SECONDS = {"s": 1, "m": 60, "h": 3600, "d": 86400}
EXIT_CANNOT_EXECUTE = 126
EXIT_NOT_FOUND = 127


class Timing(NamedTuple):
    """When this run has started, and either the job's schedule or its interval."""

    started_at: float
    schedule: Schedule | None
    every_s: int
    is_extra: bool

    @property
    def due_at(self) -> float:
        if self.schedule:
            return self.schedule.last_due(self.started_at, timezone.get_default_timezone())
        return self.started_at

    def is_next_run_due(self) -> bool:
        if self.schedule:
            zone = timezone.get_default_timezone()
            return self.schedule.last_due(wall_time(), zone) > self.started_at
        # Only the crontab knows how soon a scheduled run follows an extra run.
        return self.is_extra or wall_time() >= self.started_at + self.every_s


class Command(BaseCommand):
    help = (
        "Runs a program only once for each scheduled time, even if several machines invoke this "
        "command. Example: raftonce --name report --every 1d -- python manage.py send_report"
    )
    # A failing system check in an unrelated app must not block a job such as a backup.
    requires_system_checks = ()

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument(
            "--name",
            required=True,
            help="The name of the job. It must be the same on every machine.",
        )
        timing = parser.add_mutually_exclusive_group(required=True)
        timing.add_argument(
            "--schedule",
            type=_parse_schedule,
            help="The job's schedule in cron's syntax and in TIME_ZONE, such as '30 2 * * *'. The "
            "program runs unless it has already been started for the most recent scheduled time.",
        )
        timing.add_argument(
            "--every",
            type=_parse_interval,
            metavar="INTERVAL",
            help="The shortest interval between two scheduled runs, such as 5m, 1h or 1d.",
        )
        parser.add_argument(
            "--now",
            action="store_true",
            help="Start an extra run, which does not take the place of a scheduled run.",
        )
        parser.add_argument(
            "command", nargs="+", help="The program to run and its arguments, preceded by --."
        )

    def handle(self, *, name: str, command: list[str], now: bool, **options: Any) -> None:
        started_at = time.time()  # noqa: TID251 - cron uses this machine's wall clock
        # Look for the program before claiming the run, so that another machine can run the job if
        # the program is missing here.
        if shutil.which(command[0]) is None:
            raise CommandError(
                f"The program {command[0]!r} was not found or is not executable. Specify its full "
                "path, because cron runs jobs with a minimal PATH.",
                returncode=EXIT_NOT_FOUND,
            )
        _check_database()
        if _has_missed_deploy():
            text = (
                f"The job {name!r} is left to the other machines, because this machine has missed "
                "a deploy."
            )
            if now:
                raise CommandError(
                    f"{text} Start it on another machine.", returncode=NOT_RUN_EXIT_STATUS
                )
            self.stdout.write(text)
            return
        timing = Timing(started_at, options["schedule"], options["every"], is_extra=now)
        try:
            status = self._run_job(name, command, timing)
        except JobNotRun as error:
            raise CommandError(str(error), returncode=NOT_RUN_EXIT_STATUS) from None
        if status is None and options["verbosity"] > 1:
            self.stdout.write(f"The job {name!r} has already been started for this scheduled time.")
        if status:
            sys.exit(status)

    def _run_job(self, name: str, command: list[str], timing: Timing) -> int | None:
        job = Job(name, timing.every_s or UNIT_SECONDS["m"], warn=self.stderr.write)
        work = partial(self._run, command, job, timing.is_next_run_due)
        if timing.is_extra:
            return job.run_extra(timing.started_at, work)
        return job.run_once(timing.due_at, work)

    def _run(self, command: list[str], job: Job, is_next_run_due: Callable[[], bool]) -> int:
        assert job.held_lock is not None
        guard = OverlapGuard(job.held_lock, is_next_run_due)

        def should_stop() -> bool:
            if not guard.should_stop():
                return False
            self.stderr.write(
                f"The program {command[0]!r} is being stopped, because its next run is due and "
                "this machine cannot confirm that it still holds the job's lock."
            )
            return True

        try:
            return run_program(command, job_environment(job.held_lock), should_stop)
        except OSError as error:
            self.stderr.write(f"The program {command[0]!r} could not be started: {error}")
            return EXIT_CANNOT_EXECUTE


def _parse_interval(text: str) -> int:
    """Convert an interval such as "5m" to seconds."""
    match = re.fullmatch(r"([1-9][0-9]{0,5})([smhd])", text)
    if match is None:
        raise ArgumentTypeError(
            f"{text!r} is not a valid interval. Use a value such as 30s, 5m, 1h or 7d."
        )
    return int(match[1]) * UNIT_SECONDS[match[2]]


def _parse_schedule(text: str) -> Schedule:
    try:
        return Schedule.parse(text)
    except ValueError as error:
        raise ArgumentTypeError(str(error)) from None


def _has_missed_deploy() -> bool:
    release = retirement.current_release()
    if release is None:
        return False
    if not worker_pause.catch_up():
        raise CommandError(
            "The job was not started on this machine, which has not caught up with the cluster. "
            f"Check '{command('status')}'.",
            returncode=NOT_RUN_EXIT_STATUS,
        )
    return retirement.is_outdated(release)


@unchecked()  # In an outage, the claim reports that the job was not started.
def _check_database() -> None:
    try:
        alias = lock_database_alias()
    except ValueError:
        raise CommandError(
            "raftonce requires a replicated database. If 'default' is not replicated, add "
            "'raftdjango.routers.ReplicatedRouter' to DATABASE_ROUTERS.",
            returncode=NOT_RUN_EXIT_STATUS,
        ) from None
    if JobRun._meta.db_table not in connections[alias].introspection.table_names():
        raise CommandError(
            f"The database {alias!r} is missing the table that records job runs. To create it, "
            f"run: {command('manage', 'migrate', 'raftdjango', '--database', alias)}",
            returncode=NOT_RUN_EXIT_STATUS,
        )
