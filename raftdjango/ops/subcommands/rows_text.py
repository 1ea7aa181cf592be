"""The preview, the questions and the results of `restore --missing-rows`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.restore.caches import is_cache_in_use
from raftdjango.ops.restore.rows import describe_conflicts, plan_rows, write_rows
from raftdjango.ops.subcommands import backup_text
from raftdjango.ops.text.escaping import escape_unprintable
from raftdjango.wire.advice import MANAGE, is_for_console_script, site_command

if TYPE_CHECKING:
    from raftdjango.ops.dialog import Dialog
    from raftdjango.ops.missing_rows.plan import RowPlan
    from raftdjango.ops.missing_rows.writing import WriteResult
    from raftdjango.ops.restore.request import RestoreRequest
    from raftdjango.ops.restore.rows import MissingRowsPlan
    from raftdjango.ops.subcommands.restore_text import RestorePrinter

WAGTAIL_REPAIRS = ("fixtree", "rebuild_references_index")


def restore_rows(
    request: RestoreRequest, printer: RestorePrinter, dialog: Dialog, *, dry_run: bool
) -> None:
    """Preview the rows, ask for confirmation, and restore them."""
    rows_printer = RowsPrinter(dialog, printer, names_database=request.includes_uploads)
    with plan_rows(request, rows_printer) as plan:
        rows_printer.preview_plan(plan)
        if dry_run or not plan.has_rows:
            return
        empties_cache = _ask_about_cache(dialog)
        dialog.confirm("Restore these rows?")
        write_rows(plan, rows_printer, empties_cache=empties_cache)
    if not empties_cache:
        dialog.say("The cache was kept, so it may serve outdated values until they expire.")
    dialog.say(_describe_derived_data(plan.rows))


def _ask_about_cache(dialog: Dialog) -> bool:
    """Return whether to empty the cache. With `--yes`, the answer is yes."""
    if not is_cache_in_use():
        return True  # A request may begin to use the cache during the restore.
    dialog.warn(
        "Emptying the cache lets pages show the restored rows. Sessions and locks are kept, but "
        "all other entries, such as one-time codes, are deleted."
    )
    try:
        dialog.confirm("Empty the cache after the restore?")
    except OperationAborted:
        return False  # If nobody can answer, the next question ends the command.
    return True


def _describe_derived_data(rows: RowPlan) -> str:
    message = (
        "The rows were inserted without calling save() or sending signals, so counters and search "
        "indexes that your code maintains were not rebuilt."
    )
    if not any(table.name == "wagtailcore_page" and table.restored for table in rows.tables):
        return message
    manage = site_command("manage") if is_for_console_script() else MANAGE
    commands = "".join(f"\n    {manage} {name}" for name in WAGTAIL_REPAIRS)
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
