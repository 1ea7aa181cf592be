"""Prints the events of a restore, asks its questions, and collects its result for `--json`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftdjango.ops.restore.plan import MissingRowsPlan, NewClusterPlan, ReplacementPlan
from raftdjango.ops.restore.preview import describe_conflicts
from raftdjango.ops.restore.undo import UNDO_BACKUPS_MAX
from raftdjango.ops.subcommands import backup_text as text
from raftdjango.ops.text.escaping import escape_unprintable
from raftdjango.shards.databases import KEYS_ALIAS

if TYPE_CHECKING:
    from pathlib import Path

    from raftdjango.fileio.progress import Progress
    from raftdjango.ops.errors import OperationAborted
    from raftdjango.ops.missing_rows.plan import Plan as RowPlan
    from raftdjango.ops.missing_rows.writing import WriteResult
    from raftdjango.ops.restore.plan import Plan
    from raftdjango.ops.restore.preview import DatabasePreview
    from raftdjango.ops.restore.restore_points import RestorePoint
    from raftdjango.ops.restore.undo import ArchiveUndo
    from raftdjango.ops.subcommands.operation import Dialog


class SourcePrinter:
    """The `SourceListener` of `backup`, `clone` and `restore`."""

    def __init__(self, dialog: Dialog, results: dict[str, dict[str, Any]]) -> None:
        """The printer adds to `results`, which has the JSON object of each database by alias."""
        self._dialog = dialog
        self._results = results

    def step(self, label: str) -> Progress:
        return self._dialog.step(label)

    def restore_point_found(self, alias: str, point: RestorePoint) -> None:
        self._results[alias]["as_of"] = text.restore_point_json(point)
        self._dialog.say(text.format_restore_point(point))

    def archive_replayed(self, alias: str, corrupt_files: list[str]) -> None:
        self._results[alias]["as_of"]["damage"] = corrupt_files
        for message in corrupt_files:
            self._dialog.say(f"{message} Other pieces have taken its place.")


class RestorePrinter(SourcePrinter):
    """The `RestoreListener` of `restore` and `adopt`."""

    def __init__(
        self,
        dialog: Dialog,
        results: dict[str, dict[str, Any]],
        *,
        all_databases: bool,
        names_database: bool,
    ) -> None:
        """With `names_database`, the command that undoes the restore includes `--database`."""
        super().__init__(dialog, results)
        self._all_databases = all_databases
        self._names_database = names_database

    def begin(self, label: str) -> None:
        self._dialog.begin(label)

    # Planning

    def database_started(self, alias: str) -> None:
        if self._all_databases:
            self._results.setdefault(alias, {"index": None})
            self._dialog.say(f"Database {alias}:")

    def replacement_previewed(self, preview: DatabasePreview) -> None:
        self._record_preview(preview)
        # `--all` never removes a shard key, so the row counts of that database would mislead.
        if not (self._all_databases and preview.alias == KEYS_ALIAS):
            self._dialog.say(text.format_preview(preview.tables))
        self._say_tasks(preview)

    def new_database_previewed(self, preview: DatabasePreview) -> None:
        self._record_preview(preview)
        self._results[preview.alias].update(away=[], undo=None)
        rows = sum(table.after or 0 for table in preview.tables)
        self._dialog.say(f"It gets the {rows:,} rows of {preview.source_name}.")
        self._say_tasks(preview)

    def shard_keys_planned(self, *, are_replaced: bool) -> None:
        if are_replaced:
            self._dialog.say("It gets the keys of the backup.")
        else:
            self._dialog.say("It stays as it is, since it has all keys of the backup.")

    def confirm_migrations(self, alias: str, names: list[str]) -> None:
        self._results[alias]["migrations"] = names
        self._dialog.say(
            f"The cluster has had these migrations since: {escape_unprintable(', '.join(names))}."
        )
        self._dialog.confirm("Run them on a copy of the earlier database, so that its rows fit?")

    def rows_previewed(self, alias: str, rows: RowPlan) -> None:
        self._results[alias].update(
            index=None,
            tables=[table._asdict() for table in rows.tables],
            notes=rows.notes,
            conflicts=rows.conflicts,
        )
        self._dialog.say(text.format_plan(rows))

    def _record_preview(self, preview: DatabasePreview) -> None:
        self._results[preview.alias].update(
            tasks=preview.tasks.as_json(), tables=[table._asdict() for table in preview.tables]
        )

    def _say_tasks(self, preview: DatabasePreview) -> None:
        for paragraph in text.format_tasks(preview.tasks):
            self._dialog.say(paragraph)

    # Confirmation

    def confirm_plan(self, plan: Plan) -> None:
        """Ask whether to execute the plan, if it needs confirmation. Raise if the answer is no."""
        match plan:
            case ReplacementPlan():
                self._confirm_replacement(plan)
            case MissingRowsPlan():
                self._confirm_missing_rows(plan)
            case NewClusterPlan():
                self._dialog.confirm(
                    f"No cluster runs. Begin a new one on {plan.node_id}, with these data?"
                )

    def _confirm_replacement(self, plan: ReplacementPlan) -> None:
        if plan.upload_aliases:
            self._dialog.say(
                f"The uploaded files in {', '.join(plan.upload_aliases)} stay as they are, so "
                "restored rows may name files that are gone, or are other files now. restore --all "
                "takes them too."
            )
        if not plan.overwrites_rows:
            return
        if plan.all_databases:
            self._dialog.confirm("Replace these databases on all nodes?")
        else:
            source_name = plan.replacements[0].preview.source_name
            self._dialog.confirm(f"Replace the database of all nodes by that of {source_name}?")

    def _confirm_missing_rows(self, plan: MissingRowsPlan) -> None:
        if plan.rows.conflicts:
            self._dialog.say(describe_conflicts(plan.rows))
        if plan.has_rows:
            self._dialog.confirm("Bring these rows back?")
        else:
            self._dialog.say("There are no rows to bring back. Nothing was changed.")

    # Execution

    def confirm_without_undo(self, reason: OperationAborted) -> None:
        self._dialog.warn(f"This restore cannot be undone. {reason}", is_error=True)
        self._dialog.confirm("Go on all the same?")

    def database_replaced(self, preview: DatabasePreview, index: int, failures: list[str]) -> None:
        self._results[preview.alias].update(away=failures, index=index, undo=None)
        for failure in failures:
            self._dialog.say(f"{failure}. It will take another member's copy.")
        self._dialog.say(
            f"The database of every node is now that of {preview.source_name}, from log index "
            f"{index:,} on. Transactions that were under way during the change raise "
            "TransactionConflict; the application can run them again."
        )

    def database_created(self, alias: str, index: int) -> None:
        self._results[alias]["index"] = index

    def rows_written(self, alias: str, written: WriteResult) -> None:
        index = written.indexes[0]
        self._results[alias].update(written._asdict(), index=index, undo=None)
        relinked = f", and {written.relinked:,} linked again" if written.relinked else ""
        self._dialog.say(
            f"Rows brought back: {written.rows:,}{relinked}, from log index {index:,} on. All "
            "later writes are kept."
        )
        if written.altered:
            self._dialog.say(
                f"Triggers have changed the values of {written.altered:,} of these rows."
            )

    def undo_is_in_archive(self, alias: str, undo: ArchiveUndo) -> None:
        if not undo.is_archived:
            self._dialog.say(
                "The archive still lacks the last entries: see manage.py raftctl status."
            )
        self._say_undo_command(alias, "--as-of", undo.index, timeline=undo.timeline_name)

    def undo_is_in_file(self, alias: str, file: Path, index: int) -> None:
        self._dialog.say(
            f"The database as of index {index:,} is kept in {file}. Delete it when all is well. "
            f"Only the last {UNDO_BACKUPS_MAX} such files stay."
        )
        self._say_undo_command(alias, file)

    def _say_undo_command(self, alias: str, *arguments: object, timeline: str = "") -> None:
        database = alias if self._names_database else None
        command = text.restore_command(*arguments, database=database, timeline=timeline)
        self._results[alias]["undo"] = command
        self._dialog.say(f"To undo this restore, and all writes that follow it:\n    {command}")

    def say_next_steps(self, plan: Plan) -> None:
        """Tell the operator what is left to do after the plan has been executed."""
        if not isinstance(plan, NewClusterPlan):
            return
        self._dialog.say(
            f"The site is back on {plan.node_id}. Start its raftnode: manage.py raftnode"
        )
        if plan.has_other_nodes:
            self._dialog.say(
                "The other machines join it when they start. One that may start before this one "
                "needs this command too, so that it waits."
            )
