"""The preview, the questions and the results of `restore --missing-rows` and `--updated-by`."""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING

from raftdjango.messages.advice import command, instruction
from raftdjango.ops.missing_rows.values import State, ValuePlan
from raftdjango.ops.restore.caches import is_cache_in_use
from raftdjango.ops.restore.rows import describe_conflicts, plan_rows, write_rows
from raftdjango.ops.text.escaping import escape_unprintable
from raftdjango.ops.text.tables import format_number, format_table

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftdjango.cli.text.restore import RestorePrinter
    from raftdjango.ops.dialog import Dialog
    from raftdjango.ops.missing_rows.plan import RowPlan
    from raftdjango.ops.missing_rows.writing import WriteResult
    from raftdjango.ops.restore.request import RestoreRequest
    from raftdjango.ops.restore.rows import MissingRowsPlan

OMISSIONS_SHOWN_MAX = 20
"""The number of skipped values that a preview lists. A dry run lists all of them."""


def restore_rows(request: RestoreRequest, printer: RestorePrinter, dialog: Dialog) -> None:
    """Preview the rows, ask for confirmation, and restore them."""
    rows_printer = RowsPrinter(
        dialog, printer, names_database=request.includes_uploads, lists_all=request.dry_run
    )
    with plan_rows(request, rows_printer) as plan:
        rows_printer.preview_plan(plan)
        if request.dry_run or not plan.has_rows:
            return
        empties_cache = request.empties_cache
        if empties_cache is None:
            empties_cache = _ask_about_cache(dialog)
        dialog.confirm("Restore these rows?")
        try:
            write_rows(plan, rows_printer, empties_cache=empties_cache)
        finally:
            printer.print_undo_command()
    if not empties_cache:
        dialog.say("The cache was kept, so it may serve outdated values until they expire.")
    dialog.say(_describe_derived_data(plan.rows))


def _ask_about_cache(dialog: Dialog) -> bool:
    """Return whether to empty the cache. `--yes` does not decide, because entries can be data."""
    if not is_cache_in_use():
        return True  # A request may begin to use the cache during the restore.
    flag = dialog.choose(
        "What should happen to the cache?",
        {
            "--empty-cache": "Empty it, so that pages show the restored rows. Sessions and locks "
            "are kept, but all other entries, such as one-time codes, are deleted.",
            "--keep-cache": "Keep it. It may serve outdated values until they expire.",
        },
    )
    return flag == "--empty-cache"


def _describe_derived_data(rows: RowPlan | ValuePlan) -> str:
    message = (
        "The rows were written without calling save() or sending signals, so counters and search "
        "indexes that your code maintains were not rebuilt."
    )
    if not any(table.name == "wagtailcore_page" and table.restored for table in rows.tables):
        return message
    repairs = [command("manage", "fixtree"), command("manage", "rebuild_references_index")]
    commands = "".join(f"\n    {line}" for line in repairs)
    return f"{message} Restored Wagtail pages can stay hidden until you run:{commands}"


def _describe_values(values: ValuePlan) -> Iterator[str]:
    if count := values.count_values(State.RESTORED):
        yield f"Values that are already as they were before the update: {count:,}."
    if count := values.count_values(State.REWRITTEN):
        yield (
            f"Values that a later write has set to the update's own result: {count:,}. If that was "
            "not intended, for example because the update ran twice or because you have undone a "
            "later update, add --include-rewritten to restore them too."
        )
    if values.triggers:
        names = ", ".join(values.triggers)
        yield f"The following triggers will fire, as they do for any other write: {names}."


class RowsPrinter:
    """The `RowsListener` implementation for `restore`."""

    def __init__(
        self,
        dialog: Dialog,
        general: RestorePrinter,
        *,
        names_database: bool,
        lists_all: bool = False,
    ) -> None:
        self._dialog = dialog
        self.general = general
        self._results = general.results
        self._names_database = names_database
        self._omissions_max = None if lists_all else OMISSIONS_SHOWN_MAX

    def confirm_migrations(self, alias: str, names: list[str]) -> None:
        self._results[alias]["migrations"] = names
        migrations = escape_unprintable(", ".join(names))
        self._dialog.say(
            f"These migrations have been applied since the backup or restore point: {migrations}."
        )
        self._dialog.confirm(
            "Apply these migrations to a copy of the earlier data, so that its rows match the "
            "current schema?"
        )

    def rows_previewed(self, alias: str, rows: RowPlan) -> None:
        self._results[alias].update(
            index=None,
            tables=[table._asdict() for table in rows.tables],
            notes=rows.notes,
            conflicts=rows.conflicts,
        )
        self._dialog.say(_format_plan(rows))

    def values_previewed(self, alias: str, values: ValuePlan) -> None:
        tables = values.tables
        self._results[alias].update(
            index=None,
            tables=[table._asdict() for table in tables],
            notes=values.notes,
            conflicts=values.conflicts,
        )
        self._list_omissions(values)
        headings = ["table", "columns", "rows to restore", "written since", "conflicts"]
        rows = [
            [table.name, ", ".join(table.columns), *map(format_number, table[2:])]
            for table in tables
        ]
        self._dialog.say(format_table(headings, rows, right_aligned=set(headings[2:])))
        for note in (*values.examples(), *_describe_values(values), *values.notes):
            self._dialog.say(escape_unprintable(note))

    def _list_omissions(self, values: ValuePlan) -> None:
        omissions = values.omissions()
        for number, line in enumerate(islice(omissions, self._omissions_max)):
            if number == 0:
                self._dialog.say("These values will not be restored:")
            self._dialog.say(f"  * {escape_unprintable(line)}")
        if remaining := sum(1 for _ in omissions):
            self._dialog.say(f"  * And {remaining:,} more. To list all of them, add --dry-run.")

    def values_outdated(self, count: int) -> None:
        self._dialog.say(
            f"Values that were not restored, because their rows have been written since the "
            f"preview: {count:,}. To list them, run the command again with --dry-run."
        )

    def late_writes_replaced(self, alias: str, descriptions: list[str] | None) -> None:
        self._results[alias]["late_writes"] = descriptions
        if descriptions is None:
            self._dialog.warn(
                "Values were restored, but the archive could not show whether anyone set the "
                "update's values again while they were being restored. Such a write would have "
                f"been replaced. To check the archive, {instruction('status')}."
            )
        elif descriptions:
            heading = (
                "These values were written while the undo was running, and the undo has replaced "
                "them. If those writes were intended, repeat them:"
            )
            lines = [f"  * {escape_unprintable(line)}" for line in descriptions]
            self._dialog.warn("\n".join([heading, *lines]))

    def preview_plan(self, plan: MissingRowsPlan) -> None:
        if plan.rows.conflicts:
            self._dialog.say(describe_conflicts(plan.rows))
        if not plan.has_rows:
            self._dialog.say("There are no rows to restore. Nothing was changed.")

    def rows_written(self, alias: str, written: WriteResult) -> None:
        if self._names_database:
            self._dialog.say(f"Database {alias}:")
        index = written.indexes[0]
        self._results[alias].update(written._asdict(), index=index, undo=None)
        sentences = [f"Rows restored: {written.rows:,}."]
        if written.relinked:
            sentences.append(f"Rows relinked: {written.relinked:,}.")
        sentences.append(f"The restore starts at log index {index:,}. Newer data was kept.")
        self._dialog.say(" ".join(sentences))
        if written.altered:
            self._dialog.say(f"Triggers changed the values of {written.altered:,} of these rows.")


def _format_plan(plan: RowPlan) -> str:
    """Format the preview that `restore --missing-rows` shows before asking for confirmation."""
    headings = ["table", "rows to restore", "rows to relink", "conflicts"]
    rows = [[table.name, *map(format_number, table[1:])] for table in plan.tables]
    return "\n".join(
        [
            format_table(headings, rows, right_aligned=set(headings[1:])),
            *map(escape_unprintable, plan.notes),
        ]
    )
