"""The command `undo`, which takes back everything that a request, a task or a process wrote."""

from __future__ import annotations

from typing import TYPE_CHECKING

from django.apps import apps

from raftdjango.cli import restoring
from raftdjango.cli.arguments import YES, Argument, reject_repeated_options
from raftdjango.cli.operation import Operation
from raftdjango.cli.text.rows import ask_about_cache
from raftdjango.cli.text.undo import UndoPrinter
from raftdjango.conf import get_settings, main_alias
from raftdjango.formats.sql.schema import fold_case
from raftdjango.ops.errors import OperationAborted, UsageError
from raftdjango.ops.health.status import get_status
from raftdjango.ops.history.changes import ChangeId, ChangeKind, CommitRange
from raftdjango.ops.history.finding import find_change, find_commits
from raftdjango.ops.history.missing_archive import describe_missing_archive
from raftdjango.ops.history.tables import never_undone_tables
from raftdjango.ops.missing_rows.plan import table_name
from raftdjango.ops.undo.plan import plan_undo
from raftdjango.utils.advice import command, instruction

if TYPE_CHECKING:
    from argparse import ArgumentParser, Namespace

    from raftdjango.cli.context import Context
    from raftdjango.ops.history.changes import Change
    from raftdjango.ops.undo.plan import UndoPlan


class Undo(Operation):
    name = "undo"
    examples = (
        "raftdjango undo 396",
        "raftdjango undo 396 --model shop.Order --dry-run",
        "raftdjango undo --commits 27-40",
    )
    description = (
        "Takes back everything that a request, a task or a command has inserted, updated and "
        "deleted, in all databases. The history command lists the changes and their ids.\n\n"
        "The command shows a preview and asks for confirmation. The site keeps running, all later "
        "writes are kept, and the undo is a change that you can undo too."
    )
    arguments = (
        Argument(
            "ids",
            nargs="*",
            metavar="ID",
            help="A change, such as 396 or files:310. Several changes are undone together.",
        ),
        Argument(
            "--commits",
            metavar="RANGE",
            help="Undo only some commits of one change, such as 27, 27-40 or files:27-40. "
            "history --change ID lists them.",
        ),
        Argument(
            "--model",
            action="append",
            default=[],
            dest="models",
            metavar="MODEL",
            help="Undo only the writes to this model or table, and to the rows that belong to its "
            "rows. Can be used multiple times.",
        ),
        Argument(
            "--skip-conflicts",
            action="store_true",
            help="Undo only the rows without conflicts. --yes does not allow that.",
        ),
        Argument(
            "--dry-run",
            action="store_true",
            help="Show the preview with all conflicts, and change nothing.",
        ),
        YES,
    )
    timeout_s = 30.0
    accepts_database = False
    interrupt_message = (
        "If you had confirmed the undo, some rows may have been written. To finish the undo, run "
        "the command again."
    )

    @classmethod
    def add_arguments(cls, parser: ArgumentParser) -> None:
        reject_repeated_options(parser)
        super().add_arguments(parser)
        cache = parser.add_mutually_exclusive_group()
        cache.add_argument(
            "--empty-cache",
            action="store_true",
            help="Empty the cache afterward. --yes does not allow that.",
        )
        cache.add_argument("--keep-cache", action="store_true", help="Keep the cache.")

    @classmethod
    def check(cls, options: Namespace) -> None:
        super().check(options)
        restoring.reject_empty(options, "commits")
        if not all(map(str.strip, options.models)):
            raise UsageError("--model must not be empty.")
        if not (options.ids or options.commits):
            raise UsageError(
                "Specify the id of the change to undo. To list the recent changes, "
                f"{instruction('history')}. To undo a restore, use the command with --undo that "
                "the restore printed."
            )
        if options.ids and options.commits:
            raise UsageError("--commits replaces the id of the change, so omit the id.")

    @classmethod
    def run_on_site(cls, options: Namespace, context: Context) -> None:
        from raftdjango.hosting.over_ssh.restoring import keep_deploys_out

        context.console.show_verbatim(model._meta.label for model in apps.get_models())
        machine = context.session.choose(context.session.machines())
        if not options.dry_run:
            keep_deploys_out(machine)
        context.finish(context.send(machine))

    def run(self) -> None:
        options = self.options
        changes = self._find_changes()
        with plan_undo(changes, options.models, self.dialog.step) as plan:
            printer = UndoPrinter(plan, self.dialog)
            printer.preview(lists_all=options.dry_run)
            # Writing the plan removes the rows that are done from it.
            report = printer.as_json() if options.json else {}
            try:
                self._carry_out(plan, printer)
            finally:
                # A script needs the conflicts most when they have stopped the undo.
                self.dialog.report({**report, "result": printer.result_as_json()})

    def _find_changes(self) -> list[Change]:
        ids = list(map(_parse_id, self.options.ids))
        commits = self.options.commits and CommitRange.parse(self.options.commits)
        if not get_settings().archive:
            raise OperationAborted(
                f"{describe_missing_archive()} To list the backups from which you can restore "
                f"deleted rows now, {instruction('backups')}."
            )
        restoring.require_all_models("An undo")
        get_status(self.alias, timeout_s=self.options.timeout, may_start=True)
        progress = self.dialog.step("Finding the change")
        if commits:
            changes = [find_commits(*commits, progress=progress)]
        else:
            found = [find_change(change_id, progress=progress) for change_id in ids]
            changes = list({change.id: change for change in found}.values())
        for change in changes:
            _check_has_undoable_tables(change)
        return changes

    def _carry_out(self, plan: UndoPlan, printer: UndoPrinter) -> None:
        options = self.options
        if plan.total.left:
            self._decide_about_conflicts(plan)
        if not plan.total.writes:
            _check_wrote_to_models(plan)
            self.dialog.say("There is nothing left to undo. Nothing was changed.")
            return
        if options.dry_run:
            self.dialog.say("This was a dry run, so nothing was changed.")
            return
        has_answer = options.empty_cache or options.keep_cache
        empties_cache = options.empty_cache if has_answer else ask_about_cache(self.dialog)
        self.dialog.confirm(printer.question())
        result = plan.apply(
            skip_conflicts=options.skip_conflicts or bool(plan.total.left),
            empties_cache=empties_cache,
            progress=self.dialog.step,
        )
        printer.finish(result, empties_cache=empties_cache)
        if result.cache_errors:
            raise OperationAborted(printer.describe_cache_errors(result))

    def _decide_about_conflicts(self, plan: UndoPlan) -> None:
        """Raise `OperationAborted` unless the operator wants to undo the other rows."""
        if not plan.total.writes:
            raise OperationAborted(
                "Nothing was changed, because every remaining row has a conflict."
            )
        if self.options.skip_conflicts:
            return
        if self.options.dry_run:
            raise OperationAborted(
                "Nothing was changed. The conflicts would stop the undo. To undo only the other "
                "rows, add --skip-conflicts."
            )
        self.dialog.require(
            "Leave the rows that have conflicts as they are, and undo only the rest?",
            "--skip-conflicts",
        )


def _parse_id(text: str) -> ChangeId:
    """Parse an id, or raise `UsageError` with the command that the operator may have meant."""
    alias, separator, index = text.partition(":")
    # The history omits this prefix, whereas the undo point of a restore always has it. Taken for
    # an id, an undo point would select the unrelated change that preceded the restore.
    if separator and alias == main_alias():
        raise UsageError(
            f"{text} looks like the undo point of a restore, which is an argument of "
            f"'restore --undo'. If you mean the change {index}, omit '{alias}:'."
        )
    if "-" in text.rpartition(":")[2]:
        commits = CommitRange.parse(text)
        raise UsageError(
            f"{text} is a range of commits. To undo them, run: "
            f"{command('undo', '--commits', commits)}"
        )
    if separator and alias.isdecimal():
        raise UsageError(
            f"{text} is a time, but this command needs the id of a change. To list the changes "
            f"around that time, run: {command('history', text)}"
        )
    return ChangeId.parse(text)


def _check_has_undoable_tables(change: Change) -> None:
    tables = change.tables
    is_routine = tables and never_undone_tables().issuperset(map(fold_case, tables))
    if is_routine and change.kind is ChangeKind.WRITE:
        raise OperationAborted(
            f"Nothing was changed, because change {change.id} wrote only to tables that are never "
            f"undone: {', '.join(sorted(tables))}. To find another change, "
            f"{instruction('history')}."
        )


def _check_wrote_to_models(plan: UndoPlan) -> None:
    """Raise `OperationAborted` if a plan is empty only because it selects the wrong models."""
    written = {fold_case(table) for change in plan.changes for table in change.tables}
    if plan.models and written.isdisjoint(fold_case(table_name(name)) for name in plan.models):
        raise OperationAborted(
            f"Nothing was changed, because there are no writes to {', '.join(plan.models)} to "
            "undo. To see which models were affected, replace --model with --dry-run."
        )
