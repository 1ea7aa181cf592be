"""The preview, the questions and the results of `restore --missing-rows`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.ops.restore.caches import is_cache_in_use
from raftdjango.ops.restore.rows import describe_conflicts, plan_rows, write_rows
from raftdjango.ops.text.escaping import escape_unprintable
from raftdjango.ops.text.tables import format_number, format_table
from raftdjango.utils.advice import command

if TYPE_CHECKING:
    from raftdjango.cli.text.restore import RestorePrinter
    from raftdjango.ops.dialog import Dialog
    from raftdjango.ops.missing_rows.plan import RowPlan
    from raftdjango.ops.missing_rows.writing import WriteResult
    from raftdjango.ops.restore.request import RestoreRequest
    from raftdjango.ops.restore.rows import MissingRowsPlan

CACHE_KEPT = "The cache was kept, so it may serve outdated values until they expire."


def restore_rows(request: RestoreRequest, printer: RestorePrinter, dialog: Dialog) -> None:
    """Preview the rows, ask for confirmation, and restore them."""
    rows_printer = RowsPrinter(dialog, printer, names_database=request.includes_uploads)
    with plan_rows(request, rows_printer) as plan:
        rows_printer.preview_plan(plan)
        if request.dry_run or not plan.has_rows:
            return
        empties_cache = request.empties_cache
        if empties_cache is None:
            empties_cache = ask_about_cache(dialog)
        dialog.confirm("Restore these rows?")
        try:
            write_rows(plan, rows_printer, empties_cache=empties_cache)
        finally:
            printer.print_undo_command()
    if not empties_cache:
        dialog.say(CACHE_KEPT)
    dialog.say(_describe_derived_data(plan.rows))


def ask_about_cache(dialog: Dialog) -> bool:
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


def _describe_derived_data(rows: RowPlan) -> str:
    message = (
        "The rows were written without calling save() or sending signals, so counters and search "
        "indexes that your code maintains were not rebuilt."
    )
    if not any(table.name == "wagtailcore_page" and table.restored for table in rows.tables):
        return message
    repairs = [command("manage", "fixtree"), command("manage", "rebuild_references_index")]
    commands = "".join(f"\n    {line}" for line in repairs)
    return f"{message} Restored Wagtail pages can stay hidden until you run:{commands}"


class RowsPrinter:
    """The `RowsListener` implementation for `restore`."""

    def __init__(self, dialog: Dialog, general: RestorePrinter, *, names_database: bool) -> None:
        self._dialog = dialog
        self.general = general
        self._results = general.results
        self._names_database = names_database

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
