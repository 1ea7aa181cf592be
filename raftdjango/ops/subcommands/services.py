"""The `autobackup` subcommand, which systemd runs on every machine."""

from __future__ import annotations

import sys
from contextlib import suppress
from typing import TYPE_CHECKING

from django.db import DatabaseError
from django.utils.autoreload import get_child_arguments

from raftdjango.conf import get_settings, replicated_aliases
from raftdjango.exceptions import LockNotAcquired
from raftdjango.fileio.locations import LocationError
from raftdjango.locks import lock, lock_database_alias
from raftdjango.machine.wall_clock import wall_time
from raftdjango.messages.advice import command
from raftdjango.ops.archive_claim import check_may_back_up
from raftdjango.ops.arguments import Argument
from raftdjango.ops.autobackup import bucket_protection
from raftdjango.ops.autobackup.daily import (
    back_up_site,
    backups_of_other_series,
    check_accepts_file,
    check_writable,
    local_series,
    open_destination,
)
from raftdjango.ops.autobackup.retry import ASKED_BY, BACKUP_JOB, DECLINED_EVENT, Retry
from raftdjango.ops.autobackup.scheduler import run_forever
from raftdjango.ops.autobackup.weekly import rehearse_if_due
from raftdjango.ops.backups.backup import backup_order, check_not_diverged
from raftdjango.ops.cron.jobs import Job, JobNotRun, lock_name
from raftdjango.ops.errors import OperationAborted, UsageError
from raftdjango.ops.health.audit_trail import record_event
from raftdjango.ops.health.container import check_volume_is_current
from raftdjango.ops.restore import rehearsal
from raftdjango.ops.subcommands.operation import Operation

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from raftdjango.fileio.locations import StorageLocation

RETRY_JOB = "raftdjango-backup-retry"
BACKUP_JOB_INTERVAL_S = 20 * 60
"""Starts that are less than half of this interval apart count as one run. It is much shorter than a
day, so that an operator can repeat a failed backup by starting the service again."""


class AutoBackup(Operation):
    name = "autobackup"
    help = "Back up all databases to the BACKUPS location, and delete old backups."
    description = (
        "Backs up all databases to RAFTDJANGO['BACKUPS'] and deletes old backups. If several "
        "machines run this command within ten minutes, only the first makes a backup. Once a week, "
        "that machine also rehearses a restore from the archive."
    )
    arguments = (
        Argument(
            "--force",
            action="store_true",
            help="Make a backup even if another backup was started in the last ten minutes.",
        ),
        Argument(
            "--retry",
            action="store_true",
            help="Back up only the databases whose last daily backup failed or was missed.",
        ),
        Argument(
            "--schedule",
            action="store_true",
            help="Keep running, make a backup daily at 03:00 UTC, and retry failures hourly.",
        ),
        Argument(
            "--rehearse",
            action="store_true",
            help="Only rehearse a restore from the archive. This does not change the site's data.",
        ),
        Argument(
            "--if-due",
            action="store_true",
            help="With --rehearse, skip the databases that have had their weekly rehearsal.",
        ),
        Argument(
            "--test",
            action="store_true",
            help="Only check that the BACKUPS and ARCHIVE locations accept a file.",
        ),
    )
    accepts_database = False
    interrupt_message = "Some databases may not have been backed up."
    _has_claimed_run = False

    def run(self) -> None:
        if self.options.if_due and not self.options.rehearse:
            raise UsageError("--if-due requires --rehearse.")
        if self.options.schedule:
            self._schedule()
        elif self.options.rehearse:
            self._rehearse()
        elif self.options.test:
            self._test_locations()
        else:
            self._back_up_and_rehearse()

    def _schedule(self) -> None:
        options = self.options
        if options.test or options.force or options.retry or options.rehearse:
            raise UsageError(
                "--schedule cannot be combined with --test, --force, --retry or --rehearse."
            )
        settings = get_settings()
        if not settings.backups and not settings.archive:
            raise OperationAborted("There is nothing to schedule. Set RAFTDJANGO['BACKUPS'] first.")
        command_line = get_child_arguments()
        manage = command_line[: len(command_line) - len(sys.argv[1:])]
        # Django passes on `--settings` through the environment.
        command = [*manage, "raftctl", self.name, f"--timeout={options.timeout}"]
        if options.pythonpath:
            command.append(f"--pythonpath={options.pythonpath}")
        run_forever(command, self.dialog.warn, has_backups=bool(settings.backups))

    def _rehearse(self) -> None:
        if self.options.test or self.options.force or self.options.retry:
            raise UsageError("--rehearse cannot be combined with --test, --force or --retry.")
        if not get_settings().archive:
            raise OperationAborted("There is nothing to rehearse. Set RAFTDJANGO['ARCHIVE'] first.")
        if self.options.if_due:
            rehearse_if_due(self.dialog)
            return
        indexes = rehearsal.rehearse_all()
        self.dialog.report({"rehearsed": indexes})
        for alias, index in indexes.items():
            self.dialog.say(rehearsal.describe_success(alias, index))

    def _back_up_and_rehearse(self) -> None:
        try:
            self._back_up()
        except OperationAborted:
            self._rehearse_if_due()  # The archive matters all the more while backups are failing.
            raise
        self._rehearse_if_due()

    def _rehearse_if_due(self) -> None:
        if self._has_claimed_run and get_settings().archive:
            rehearse_if_due(self.dialog)

    def _test_locations(self) -> None:
        settings = get_settings()
        locations = {"BACKUPS": settings.backups, "ARCHIVE": settings.archive}
        tested = {key: where for key, where in locations.items() if where}
        if not tested:
            raise OperationAborted("There is nothing to test. Set RAFTDJANGO['BACKUPS'] first.")
        for key, where in tested.items():
            check_accepts_file(key, where)
            self.dialog.say(f"The {key} location accepts files.")
        self.dialog.report({"tested": list(tested)})

    def _back_up(self) -> None:
        started_at = wall_time()
        settings = get_settings()
        if not settings.backups:
            raise OperationAborted(
                "No backup was made, because RAFTDJANGO['BACKUPS'] is not set. Set it to a "
                "directory or to an alias in STORAGES."
            )
        check_may_back_up()
        check_volume_is_current()
        destination = open_destination(settings.backups)
        self._check_machine(destination)
        files: list[str] = []

        def back_up(retry: Retry | None = None) -> None:
            series = local_series()
            self._warn_about_other_series(destination, series)
            files.extend(
                back_up_site(
                    destination,
                    settings.backups_keep,
                    asked_by=ASKED_BY,
                    series=series,
                    retry=retry,
                )
            )

        if self.options.retry:
            self._retry(started_at, back_up)
        elif self.options.force:
            back_up()
        else:
            self._run_once(BACKUP_JOB, started_at, back_up)
        self.dialog.report({"files": files})
        for file in files:
            self.dialog.say(f"{file}: Saved and verified a backup.")
        if files:
            bucket_protection.report_once(settings.backups, files[0], self.dialog)
        if not files and not self.options.retry:
            self.dialog.say(
                "No backup was made, because one was started in the last ten minutes. To make "
                "another backup, add --force."
            )

    def _check_machine(self, destination: Path | StorageLocation) -> None:
        """Fail before claiming the run if this machine is unfit, so that another can take it."""
        try:
            check_writable(destination)
            for alias in replicated_aliases():
                check_not_diverged(alias, timeout_s=self.options.timeout)
        except OperationAborted as error:
            if not self.options.retry and not self.options.force:
                text = f"The daily backup was left to the other machines. {error}"
                record_event(_job_database(), DECLINED_EVENT, text, asked_by=ASKED_BY)
            raise

    def _retry(self, started_at: float, back_up: Callable[[Retry], None]) -> None:
        def work() -> None:
            try:
                with lock(lock_name(BACKUP_JOB), timeout=0):
                    back_up(Retry(_job_database()))
            except LockNotAcquired:
                self.dialog.say("No backup was made, because the daily backup is still running.")

        if any(map(Retry(_job_database()).includes, backup_order())):
            # A retry has claims of its own, so that it never suppresses a complete backup.
            self._run_once(RETRY_JOB, started_at, work)
        else:
            self.dialog.say("No daily backup has failed or been missed.")

    def _warn_about_other_series(self, destination: Path | StorageLocation, series: str) -> None:
        with suppress(LocationError, OSError):  # The backup itself reports an unusable location.
            if names := backups_of_other_series(destination, series):
                self.dialog.warn(
                    f"The BACKUPS location contains daily backups without '{series}' in "
                    f"their names, such as {names[-1]}. This site will never delete them. If they "
                    "are earlier backups of this site, move or delete them once you no longer need "
                    "them. If another site writes them, give that site its own location."
                )

    def _run_once(self, job: str, started_at: float, back_up: Callable[[], None]) -> None:
        """Call `back_up`, unless another machine has claimed this run."""
        failures: list[OperationAborted] = []

        def work() -> int:
            self._has_claimed_run = True
            try:
                back_up()
            except OperationAborted as error:
                failures.append(error)
                return 1
            return 0

        alias = _job_database()
        try:
            Job(job, BACKUP_JOB_INTERVAL_S, self.dialog.warn).run_once(started_at, work)
        except JobNotRun as error:
            raise OperationAborted(str(error)) from error
        except DatabaseError as error:
            raise OperationAborted(
                f"The backup run could not be recorded: {error}. If a table is missing, run: "
                f"{command('manage', 'migrate', 'raftdjango', '--database', alias)}"
            ) from error
        if failures:
            raise failures[0]


def _job_database() -> str:
    try:
        return lock_database_alias()
    except ValueError:
        raise OperationAborted(
            "autobackup records its runs in a replicated database. If 'default' is not "
            "replicated, add 'raftdjango.routers.ReplicatedRouter' to DATABASE_ROUTERS."
        ) from None
