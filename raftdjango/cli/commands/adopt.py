"""`raftdjango adopt`: bring an ordinary SQLite database into the cluster."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.cli import restoring
from raftdjango.cli.arguments import NEW_SECRET_KEY, STORAGE, Argument
from raftdjango.cli.command import local_path
from raftdjango.cli.operation import STOPS_SERVICES, Operation
from raftdjango.cli.text.restore import RestorePrinter, format_tasks
from raftdjango.conf import database_path, replicated_aliases
from raftdjango.hosting.deploy.request import DeployRequest
from raftdjango.ops.adoption.in_place import adopt_in_place, is_unadopted_own_file, needs_adopting
from raftdjango.ops.errors import UsageError
from raftdjango.ops.restore.plan import NO_DATABASE
from raftdjango.ops.restore.request import Source
from raftdjango.ops.restore.tasks import prepare_tasks
from raftdjango.ops.site_databases import omits_uploads
from raftdjango.utils.advice import command, instruction

if TYPE_CHECKING:
    from argparse import ArgumentParser, Namespace
    from pathlib import Path

    from raftdjango.cli.context import Context
    from raftdjango.ops.dialog import Dialog
    from raftdjango.ops.restore.request import RestoreRequest


class Adopt(Operation):
    name = "adopt"
    examples = ("raftdjango adopt --local", "raftdjango adopt old.sqlite3 --local")
    description = (
        "With a file, replaces one database on all nodes with that file, as a restore does. The "
        "command shows a preview, and asks before it overwrites rows or repeats Celery tasks.\n\n"
        "Without a file, converts the ordinary SQLite files in DATABASES to replicated databases, "
        f"and keeps each original next to its database. {STOPS_SERVICES}"
    )
    arguments = (
        Argument(
            "file",
            nargs="?",
            metavar="FILE",
            help="SQLite file to adopt. Defaults to the files in DATABASES.",
        ),
        STORAGE,
        NEW_SECRET_KEY,
    )
    timeout_s = 30.0
    default_databases = "Defaults to all databases or, with a file, to the main database."
    skips_cache = True
    interrupt_message = "To finish, run the command again."

    @classmethod
    def add_arguments(cls, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        restoring.add_answers(parser)

    @classmethod
    def check(cls, options: Namespace) -> None:
        if options.storage and not options.file:
            raise UsageError("--storage requires a file name.")

    @classmethod
    def stops_services(cls, options: Namespace) -> bool:
        return options.file is None

    @classmethod
    def run_on_site(cls, options: Namespace, context: Context) -> None:
        if options.file is None:
            context.repair_machine()
            return
        request = _make_request(options)
        if not options.storage and not local_path(options.file).is_file():
            raise UsageError(
                f"{local_path(options.file)} is not a file on this computer. If the file is on a "
                f"machine, {instruction('raftctl', 'adopt', options.file, node='NODE')}."
            )
        deploy = DeployRequest(trust_new_hosts=options.trust_new_hosts)
        restoring.restore_from_computer(request, deploy, options, context)
        _advise_migrating(options, context.terminal)

    @property
    def command_for_all(self) -> str | None:
        if self.options.file is None:
            return None
        return "restore DIRECTORY --all" if omits_uploads(self.alias) else ""

    def run(self) -> None:
        options = self.options
        if options.file is None:
            self._adopt_in_place([self.alias] if options.database else replicated_aliases())
        elif not options.storage and is_unadopted_own_file(self.alias, local_path(options.file)):
            self._adopt_in_place([self.alias])
        else:
            restoring.restore_here(_make_request(options), self.dialog)
        _advise_migrating(options, self.dialog)

    def _adopt_in_place(self, aliases: list[str]) -> None:
        dialog = self.dialog
        adopted = []
        for alias in filter(needs_adopting, aliases):
            database, original, old_log, removed_work = adopt_in_place(
                alias, dialog.step("Checking the file"), self._settle_tasks
            )
            adopted.append({"database": str(database), "original": str(original)})
            dialog.say(f"{database} has been adopted. The original file is kept as {original}.")
            if old_log is not None:
                dialog.say(
                    f"The old log was moved to {old_log}. Delete it once the cluster is working."
                )
            for message in removed_work:
                dialog.warn(message)
        dialog.report({"adopted": adopted})
        if not adopted:
            files = ", ".join(str(database_path(alias)) for alias in aliases)
            dialog.say(
                f"There is nothing to adopt in {files}. The database is empty or has already been "
                f"adopted. To adopt a different file, {instruction('adopt', 'FILE')}."
            )

    def _settle_tasks(self, copy: Path) -> None:
        """Show the tasks of a backup that is adopted in place, and ask as a restore does."""
        tasks = prepare_tasks(NO_DATABASE, copy, hold=False)
        holds_tasks = restoring.make_request(self.options, Source()).holds_tasks
        for paragraph in format_tasks(tasks.as_held() if holds_tasks else tasks):
            self.dialog.say(paragraph)
        printer = RestorePrinter(self.dialog, {}, all_databases=False, holds_tasks=holds_tasks)
        if printer.should_hold([tasks]):
            prepare_tasks(NO_DATABASE, copy, hold=True)


def _make_request(options: Namespace) -> RestoreRequest:
    file = options.file if options.storage else str(local_path(options.file))
    source = Source(file=file, storage=options.storage)
    return restoring.make_request(options, source, is_adoption=True)


def _advise_migrating(options: Namespace, dialog: Dialog) -> None:
    database = ["--database", options.database] if options.database else []
    migrate = command("manage", "migrate", *database)
    dialog.say(f"Next, apply any pending migrations by running '{migrate}'.")
