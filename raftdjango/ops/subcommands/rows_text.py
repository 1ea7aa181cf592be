"""The preview, the questions and the results of `restore --missing-rows`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.ops.restore.rows import describe_conflicts, plan_rows, write_rows
from raftdjango.ops.subcommands import backup_text
from raftdjango.ops.text.escaping import escape_unprintable

if TYPE_CHECKING:
    from raftdjango.ops.dialog import Dialog
    from raftdjango.ops.missing_rows.plan import RowPlan
    from raftdjango.ops.missing_rows.writing import WriteResult
    from raftdjango.ops.restore.request import RestoreRequest
    from raftdjango.ops.restore.rows import MissingRowsPlan
    from raftdjango.ops.subcommands.restore_text import RestorePrinter


def restore_rows(
    request: RestoreRequest, printer: RestorePrinter, dialog: Dialog, *, dry_run: bool
) -> None:
    """Preview the rows, ask for confirmation, and restore them."""
    rows_printer = RowsPrinter(dialog, printer, names_database=request.includes_uploads)
    with plan_rows(request, rows_printer) as plan:
        rows_printer.preview_plan(plan)
        if dry_run:
            return
        if plan.has_rows:
            dialog.confirm("Restore these rows?")
        write_rows(plan, rows_printer)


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
        self._dialog.say(backup_text.format_missing_rows_plan(rows))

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
