"""`raftdjango load`: a clone on a developer's computer, from a downloaded backup."""

from __future__ import annotations

from typing import TYPE_CHECKING

from django.conf import settings
from django.db import connections

from raftdjango.cli.arguments import EXCLUDE, YES, Argument
from raftdjango.cli.command import Command, local_path
from raftdjango.cli.commands.clone import ClonePrinter, plan_copy
from raftdjango.cli.commands.reset import (
    RAFTNODE_IS_RUNNING,
    check_is_development,
    check_not_in_use,
)
from raftdjango.cli.text.restore import print_uploads
from raftdjango.conf import replicated_aliases
from raftdjango.ops import clone
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.repair.recover import node_stopped
from raftdjango.ops.restore.procedure import start_new_cluster
from raftdjango.ops.restore.request import Source
from raftdjango.ops.site_databases import check_exclusions
from raftdjango.ops.site_locations import check_locations_are_own
from raftdjango.ops.text.lists import format_list
from raftdjango.utils.advice import instruction
from raftdjango.utils.manual import help_command

if TYPE_CHECKING:
    from argparse import Namespace
    from pathlib import Path

    from raftdjango.ops.dialog import Dialog


class Load(Command):
    name = "load"
    examples = ("raftdjango load ~/mysite-backup",)
    description = (
        "Replaces the databases and the uploads on this computer with those of a backup. The copy "
        "has no queued tasks, and its periodic tasks are disabled. The command keeps your earlier "
        "databases, and never acts on a deployed site.\n\n"
        "Stop the development server first."
    )
    arguments = (
        Argument(
            "directory",
            type=local_path,
            metavar="DIRECTORY",
            help="Directory that 'raftdjango backup' has created.",
        ),
        EXCLUDE,
        YES,
    )
    interrupt_message = "Run the command again to finish."

    @classmethod
    def run_here(cls, options: Namespace, dialog: Dialog) -> None:
        check_is_development()
        if not settings.DEBUG:  # A single server may have no `NODES` either.
            raise OperationAborted(
                "Nothing was changed, because DEBUG is False, and this command is only for "
                f"development. To put a copy on a server, see '{help_command('guides/staging')}'."
            )
        _check_backup(options.directory, dialog)
        check_exclusions(options.exclude)
        source = Source(file=str(options.directory), excluded_aliases=tuple(options.exclude))
        printer = ClonePrinter(dialog, {})
        connections.close_all()  # An app may have queried a database while Django was starting.
        with node_stopped(RAFTNODE_IS_RUNNING), clone.work_directory() as directory:
            check_not_in_use()
            check_locations_are_own()
            plan = plan_copy(source, directory, printer)
            print_uploads(dialog, plan.findings.uploads)
            dialog.confirm("Set the databases on this computer aside, and load this data?")
            start_new_cluster(plan, printer)
        if printer.old_files:
            names = format_list(list(map(str, printer.old_files)))
            dialog.say(f"Your earlier data has been moved to these paths:\n{names}")
        dialog.say(
            f"The data has been loaded. Next, {instruction('manage', 'migrate')}. This copy has "
            "the site's real users, so make sure that your settings send no email and make no "
            "payments."
        )


def _check_backup(directory: Path, dialog: Dialog) -> None:
    if not any(directory.glob("*.sqlite3")):
        raise OperationAborted(
            f"Nothing was changed, because {directory} is not a directory of backups. Specify the "
            "directory that 'raftdjango backup' has created."
        )
    for path in directory.glob("[!.]*.sqlite3"):
        if path.stem not in replicated_aliases():
            dialog.warn(
                f"{path} will not be loaded, because these settings have no replicated database "
                f"called {path.stem}."
            )
