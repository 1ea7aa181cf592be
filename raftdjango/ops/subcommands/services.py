"""The `autobackup` subcommand, which systemd runs on every machine."""

from __future__ import annotations

import sys

from django.utils.autoreload import get_child_arguments

from raftdjango.conf import get_settings
from raftdjango.ops.arguments import Argument
from raftdjango.ops.autobackup.daily import DailyBackup, check_accepts_file
from raftdjango.ops.autobackup.scheduler import run_forever
from raftdjango.ops.autobackup.weekly import rehearse_if_due
from raftdjango.ops.errors import OperationAborted, UsageError
from raftdjango.ops.restore import rehearsal
from raftdjango.ops.subcommands.operation import Operation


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
            self._back_up()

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
        backup = DailyBackup(self.dialog, timeout_s=self.options.timeout)
        if self.options.retry:
            backup.make_if_due()
        elif self.options.force:
            backup.make()
        else:
            backup.make_once()
        self.dialog.report({"files": backup.files})
