"""`raftdjango autobackup`, which a timer runs on every machine."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from django.utils.autoreload import get_child_arguments

from raftdjango.cli.arguments import Argument
from raftdjango.cli.operation import Operation
from raftdjango.conf import get_settings
from raftdjango.ops.autobackup.daily import DailyBackup, check_accepts_file
from raftdjango.ops.autobackup.scheduler import run_forever
from raftdjango.ops.autobackup.weekly import rehearse_if_due
from raftdjango.ops.errors import OperationAborted, UsageError
from raftdjango.ops.restore import rehearsal

if TYPE_CHECKING:
    from argparse import Namespace

    from raftdjango.cli.context import Context

MODES = {
    "force": "Make a backup even if another backup was started in the last ten minutes.",
    "retry": "Make a backup only if there is no complete backup since 03:00 UTC.",
    "schedule": "Keep running, and do what --retry does every hour.",
    "rehearse": "Only rehearse a restore from the archive. This does not change the site's data.",
    "test": "Only check that the BACKUPS and ARCHIVE locations accept a file.",
}


class AutoBackup(Operation):
    name = "autobackup"
    examples = ("raftdjango autobackup --force", "raftdjango autobackup --test")
    description = (
        "Backs up all databases to a new directory in RAFTDJANGO['BACKUPS'], and deletes the "
        "expired backups. If several machines run this command within ten minutes, only the first "
        "makes a backup. Once a week, that machine also rehearses a restore from the archive."
    )
    arguments = (
        *(Argument(f"--{mode}", action="store_true", help=text) for mode, text in MODES.items()),
        Argument(
            "--if-due",
            action="store_true",
            help="With --rehearse, skip the databases that have had their weekly rehearsal.",
        ),
    )
    timeout_s = 30.0
    accepts_database = False
    works_with_previous_release = True
    interrupt_message = "The backup may be unfinished. An unfinished backup is ignored."

    @classmethod
    def check(cls, options: Namespace) -> None:
        super().check(options)
        modes = [f"--{mode}" for mode in MODES if getattr(options, mode)]
        if len(modes) > 1:
            raise UsageError(f"{modes[0]} cannot be combined with {modes[1]}.")
        if options.if_due and not options.rehearse:
            raise UsageError("--if-due requires --rehearse.")

    @classmethod
    def run_on_site(cls, options: Namespace, context: Context) -> None:
        if options.schedule:
            raise UsageError(
                "A deployed site already schedules its backups. To run the scheduler on this "
                "computer, add --local."
            )
        super().run_on_site(options, context)

    def run(self) -> None:
        if self.options.schedule:
            self._schedule()
        elif self.options.rehearse:
            self._rehearse()
        elif self.options.test:
            self._test_locations()
        else:
            self._back_up()

    def _back_up(self) -> None:
        backup = DailyBackup(self.dialog, timeout_s=self.options.timeout)
        if self.options.retry:
            backup.make_if_due()
        elif self.options.force:
            backup.make()
        else:
            backup.make_once()
        self.dialog.report({"files": backup.files})

    def _schedule(self) -> None:
        settings = get_settings()
        if not settings.backups and not settings.archive:
            raise OperationAborted("There is nothing to schedule. Set RAFTDJANGO['BACKUPS'] first.")
        command_line = get_child_arguments()
        manage = command_line[: len(command_line) - len(sys.argv[1:])]
        # Django passes on `--settings` through the environment.
        command = [*manage, "raftctl", self.name, f"--timeout={self.options.timeout}"]
        if pythonpath := getattr(self.options, "pythonpath", None):
            command.append(f"--pythonpath={pythonpath}")
        run_forever(command, self.dialog.warn, has_backups=bool(settings.backups))

    def _rehearse(self) -> None:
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
