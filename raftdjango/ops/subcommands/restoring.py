"""The `restore` and `adopt` subcommands. The restore itself is implemented in `ops/restore/`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, ClassVar

from raftdjango.conf import database_path, replicated_aliases
from raftdjango.messages.advice import command, instruction
from raftdjango.ops.adoption.in_place import adopt_in_place, is_unadopted_own_file, needs_adopting
from raftdjango.ops.arguments import ALLOW_NO_UNDO, HOLD_TASKS, YES, Argument
from raftdjango.ops.errors import UsageError
from raftdjango.ops.restore import missing_writes
from raftdjango.ops.restore.execution import NO_PAUSE, execute
from raftdjango.ops.restore.options import BACKUP_FILES, SELECTION, selects_rows
from raftdjango.ops.restore.plan import AwaitClusterPlan, plan_restore
from raftdjango.ops.restore.request import RestoreRequest
from raftdjango.ops.site_databases import omits_uploads
from raftdjango.ops.subcommands.backups import AS_OF, STORAGE, FileOperation
from raftdjango.ops.subcommands.operation import Operation
from raftdjango.ops.subcommands.restore_text import RestorePrinter
from raftdjango.ops.subcommands.rows_text import restore_rows

if TYPE_CHECKING:
    from raftdjango.ops.restore.execution import Pause
    from raftdjango.ops.restore.plan import RestorePlan

_SOURCE_OPTIONS = ("file", "as_of", "run", "missing_rows", "timeline", "archive", "storage", "undo")


class Restore(FileOperation):
    name = "restore"
    help = "Restore all nodes to a backup or a point in time, or restore only deleted rows."
    description = (
        "Replaces the database on all nodes with an ordinary SQLite file while the cluster is "
        "running. The command previews the changes and asks for confirmation if data would be "
        "lost. With --as-of, the data is read from the archive instead of from a file."
    )
    arguments: ClassVar[tuple[Argument, ...]] = (
        Argument("file", nargs="?", help="Backup file to restore, or directory of backups."),
        Argument(
            "--all",
            action="store_true",
            help="Restore all replicated databases, from a directory of backups or with --as-of. "
            "This also works on empty machines whose raftnodes have not been started.",
        ),
        AS_OF,
        *SELECTION,
        *BACKUP_FILES,
        STORAGE,
        HOLD_TASKS,
        ALLOW_NO_UNDO,
        YES,
    )
    skips_cache = True
    interrupt_message = (
        f"{Operation.interrupt_message} To finish an incomplete restore, run the command again."
    )

    @property
    def command_for_all(self) -> str:
        options = self.options
        if selects_rows(vars(options)):
            return ""
        line = "restore DIRECTORY --all" if options.file else "restore --all"
        if options.hold_tasks:
            line += " --hold-tasks"
        if options.newest_files:
            line += " --newest-files"
        if options.dry_run:
            line += " --dry-run"
        return line + self.source_options_for_all()

    def run_in_terminal(self) -> None:
        if self.options.dismiss is None:
            super().run_in_terminal()
        else:
            self._dismiss()

    def _dismiss(self) -> None:
        options = vars(self.options)
        if any(options.get(name) for name in _SOURCE_OPTIONS):
            raise UsageError("--dismiss restores nothing, so it accepts no data to restore.")
        name = self.options.dismiss
        findings = missing_writes.dismiss(name, self.dialog, dry_run=self.options.dry_run)
        if self.options.dry_run:
            self.dialog.say("This was a dry run, so nothing was changed.")
        self.dialog.report({"dismissed": [finding._asdict() for finding in findings]})

    def run(self, *, is_adoption: bool = False) -> None:
        request = self._parse_request(is_adoption=is_adoption)
        printer = self._create_printer(request)
        try:
            if request.missing_rows or request.updated_by:
                restore_rows(request, printer, self.dialog, dry_run=self.options.dry_run)
            else:
                self._restore_databases(request, printer)
        finally:
            printer.print_undo_command()
        if self.options.dry_run:
            self.dialog.say("This was a dry run, so nothing was changed.")
        self._report()

    def _restore_databases(self, request: RestoreRequest, printer: RestorePrinter) -> None:
        with plan_restore(request, printer) as plan:
            printer.preview_plan(plan)
            if self.options.dry_run:
                return
            pause = self._confirm(plan, printer)
            execute(plan, printer, pause)
        if not isinstance(plan, AwaitClusterPlan):
            # Don't keep a paused site waiting for its status.
            wait = not pause.is_complete
            for database in plan.databases:
                missing_writes.resolve_restored(
                    database.alias, database.origin, self.dialog, wait=wait
                )
        printer.print_next_steps(plan)

    def _confirm(self, plan: RestorePlan, printer: RestorePrinter) -> Pause:
        """Ask for confirmation, and return how to pause the site."""
        printer.confirm_plan(plan)
        return NO_PAUSE

    def _create_printer(self, request: RestoreRequest) -> RestorePrinter:
        return RestorePrinter(
            self.dialog,
            self.result if request.all_databases else {request.alias: self.result},
            all_databases=request.all_databases,
            undo_needs_database=request.all_databases or bool(self.options.database),
            holds_tasks=self.options.hold_tasks,
            may_skip_undo=self.options.allow_no_undo,
        )

    def _report(self) -> None:
        self.dialog.report(self.result)

    def _parse_request(self, *, is_adoption: bool) -> RestoreRequest:
        """Build the request from the options. Raise `UsageError` if they are incompatible."""
        options = self.options
        if (options.file is None) == (options.as_of is None):
            raise UsageError(
                "Specify either a backup (restore FILE) or a point in time (restore --as-of TIME). "
                "If you use --missing-rows, the file name must come before that option."
            )
        if options.hold_tasks and selects_rows(vars(options)):
            raise UsageError(
                "--hold-tasks cannot be combined with --missing-rows or --updated-by, which do not "
                "restore tasks."
            )
        if options.exclude and not options.all:
            raise UsageError("--exclude requires --all.")
        return self._build_request(is_adoption=is_adoption)

    def _build_request(self, *, is_adoption: bool) -> RestoreRequest:
        options = self.options
        self.check_usage()
        return RestoreRequest(
            source=self.source,
            alias=self.alias,
            all_databases=options.all,
            missing_rows=tuple(options.missing_rows),
            deleted_by=options.deleted_by,
            updated_by=options.updated_by,
            columns=tuple(options.columns),
            include_rewritten=options.include_rewritten,
            skip_conflicts=options.skip_conflicts,
            trust_migrations=options.trust_migrations,
            is_adoption=is_adoption,
            timeout_s=options.timeout,
        )


class Adopt(Operation):
    name = "adopt"
    help = "Bring an existing Django SQLite database into the cluster."
    description = (
        "Without a file, converts the ordinary SQLite database configured in DATABASES to a "
        "replicated database, and keeps the original file next to it. With a file, replaces the "
        "database on all nodes with that file while the cluster is running. In that case, it shows "
        "a preview of the changes first, and asks for confirmation if data would be lost."
    )
    arguments = (
        Argument(
            "file",
            nargs="?",
            help="SQLite file to adopt. Defaults to the database configured in DATABASES.",
        ),
        HOLD_TASKS,
        ALLOW_NO_UNDO,
        STORAGE,
        YES,
    )
    default_databases = "Defaults to all databases or, with a file, to the main database."
    skips_cache = True

    @property
    def command_for_all(self) -> str | None:
        if self.options.file is None:
            return None
        return "restore DIRECTORY --all" if omits_uploads(self.alias) else ""

    def run(self) -> None:
        file = self.options.file
        restore = self.sub_operation(Restore, self.alias)
        restore.check_usage()
        if file is None:
            self._adopt_in_place([self.alias] if self.options.database else replicated_aliases())
        elif self.options.storage is None and is_unadopted_own_file(self.alias, Path(file)):
            self._adopt_in_place([self.alias])
        else:
            restore.run(is_adoption=True)
        database = ["--database", self.alias] if self.options.database else []
        migrate = command("manage", "migrate", *database)
        self.dialog.say(f"Next, apply any pending migrations by running '{migrate}'.")

    def _adopt_in_place(self, aliases: list[str]) -> None:
        if self.options.hold_tasks:
            raise UsageError(
                "--hold-tasks can be used only when the database is replaced with another file. "
                "Omit the option, and cancel unwanted tasks with 'celery queues --cancel' before "
                "you start the workers."
            )
        dialog = self.dialog
        adopted = []
        for alias in filter(needs_adopting, aliases):
            progress = dialog.step("Checking the file")
            database, original, old_log, removed_work = adopt_in_place(alias, progress)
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
