"""The subcommands `restore` and `adopt`. The work of a restore is done in `ops/restore/`."""

from __future__ import annotations

from pathlib import Path

from raftdjango.conf import database_path
from raftdjango.ops.adoption.in_place import adopt_in_place, is_unadopted_own_file, needs_adopting
from raftdjango.ops.errors import UsageError
from raftdjango.ops.restore.execution import execute
from raftdjango.ops.restore.plan import plan_restore
from raftdjango.ops.restore.request import RestoreRequest
from raftdjango.ops.subcommands.backups import ARCHIVE, AS_OF, STORAGE, TIMELINE, FileOperation
from raftdjango.ops.subcommands.formatting import shell_word
from raftdjango.ops.subcommands.operation import YES, Argument, Operation
from raftdjango.ops.subcommands.restore_text import RestorePrinter

REPLACES = (
    "Replaces the database of all nodes by an ordinary SQLite file, while the cluster runs. "
    "Shows first what that changes, and asks if data would be lost."
)
HOLD_TASKS = Argument(
    "--hold-tasks",
    action="store_true",
    help="do not run the backup's Celery tasks again, but move them to the dead-letter queue",
)


class Restore(FileOperation):
    verb = "restore"
    help = "put all nodes back to a backup or an earlier moment, or bring back deleted rows"
    description = f"{REPLACES} With --as-of, the archive takes the place of the file."
    arguments = (
        Argument("file", nargs="?", help="a backup"),
        Argument(
            "--all",
            action="store_true",
            help="all replicated databases, from a folder of backups or with --as-of; also on "
            "empty machines whose raftnodes have not been started",
        ),
        Argument(
            "--missing-rows",
            nargs="+",
            default=[],
            metavar="TABLE",
            help="only bring back the rows that are gone from these tables or models, with their "
            "children, and keep all later writes",
        ),
        Argument(
            "--skip-conflicts",
            action="store_true",
            help="with --missing-rows: go on without the rows that cannot come back",
        ),
        Argument(
            "--trust-migrations",
            action="store_true",
            help="with --missing-rows: the data migrations since then leave these tables alone, or "
            "convert each row without regard to other rows",
        ),
        *(HOLD_TASKS, AS_OF, ARCHIVE, TIMELINE, STORAGE, YES),
    )
    after_interrupt = f"{Operation.after_interrupt} To finish it, run the command again."

    @property
    def for_all(self) -> str:
        options = self.options
        if options.missing_rows:
            return ""
        command = "restore FOLDER --all" if options.file else "restore --all"
        if options.hold_tasks:
            command += " --hold-tasks"
        return command + self.source_for_all()

    def run(self) -> None:
        request = self._parse_request()
        printer = RestorePrinter(
            self.dialog,
            self.result if request.all_databases else {request.alias: self.result},
            all_databases=request.all_databases,
            names_database=request.all_databases or bool(self.options.database),
        )
        with plan_restore(request, printer) as plan:
            printer.confirm_plan(plan)
            execute(plan, printer)
        printer.say_next_steps(plan)
        self.dialog.report(self.result)

    def _parse_request(self) -> RestoreRequest:
        """Return the request, or raise `UsageError` if the options are incompatible."""
        options = self.options
        if (options.file is None) == (options.as_of is None):
            raise UsageError(
                "Name either a backup or a moment: restore FILE, or restore --as-of TIME. Put a "
                "file before --missing-rows."
            )
        if options.hold_tasks and options.missing_rows:
            raise UsageError("--missing-rows restores no tasks. Leave out --hold-tasks.")
        self.check_usage()
        return RestoreRequest(
            source=self.source,
            alias=self.alias,
            all_databases=options.all,
            missing_rows=tuple(options.missing_rows),
            skip_conflicts=options.skip_conflicts,
            trust_migrations=options.trust_migrations,
            hold_tasks=options.hold_tasks,
            timeout_s=options.timeout,
        )


class Adopt(Operation):
    verb = "adopt"
    help = "begin a cluster with the database of a Django project"
    description = (
        "Without a file: makes the ordinary database in DATABASES a replicated one, and keeps the "
        f"original beside it. With a file: {REPLACES}"
    )
    arguments = (
        Argument("file", nargs="?", help="its database (default: the one in DATABASES)"),
        *(HOLD_TASKS, STORAGE, YES),
    )

    @property
    def for_all(self) -> str | None:
        return None if self.options.file is None else ""

    def run(self) -> None:
        file = self.options.file
        storage = self.options.storage
        restore = self.part(Restore, self.alias)
        restore.check_usage()
        if file is None:
            self._adopt_in_place(self.aliases)
        elif storage is None and is_unadopted_own_file(self.alias, Path(file)):
            self._adopt_in_place([self.alias])
        else:
            restore.run()
        named = f" --database {shell_word(self.alias)}" if self.options.database else ""
        self.dialog.say(
            "Next, run the migrations that this database lacks, on any machine: "
            f"manage.py migrate{named}."
        )

    def _adopt_in_place(self, aliases: list[str]) -> None:
        if self.options.hold_tasks:
            raise UsageError(
                "--hold-tasks works only when another file replaces the database. Leave it out, "
                "and cancel unwanted tasks with `celery queues --cancel` before you start workers."
            )
        dialog = self.dialog
        done = []
        for alias in filter(needs_adopting, aliases):
            database, original, old_log = adopt_in_place(alias, dialog.step("Checking the file"))
            done.append({"database": str(database), "original": str(original)})
            dialog.say(f"{database} is adopted. The original is kept as {original}.")
            if old_log is not None:
                dialog.say(f"An earlier log is in {old_log}. Delete it when all is well.")
        dialog.report({"adopted": done})
        if not done:
            files = ", ".join(str(database_path(alias)) for alias in aliases)
            dialog.say(
                f"There is nothing to adopt in {files}: it is empty, or adopted already. To bring "
                "in another file, name it: manage.py raftctl adopt FILE."
            )
