"""The messages of a restore that the operator runs from their own computer."""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import TYPE_CHECKING

from raftdjango.conf import get_settings, main_alias
from raftdjango.ops.health.audit_trail import record_event
from raftdjango.ops.missing_rows.files import find_unreplicated_file_fields
from raftdjango.ops.restore import site_sources
from raftdjango.ops.restore.plan import ReplacementPlan
from raftdjango.ops.restore.tasks import RestoredTasks
from raftdjango.ops.restore.undo import UNDO_BACKUPS_MAX
from raftdjango.ops.subcommands import task_text
from raftdjango.ops.subcommands.formatting import shell_quote
from raftdjango.ops.subcommands.restore_text import RestorePrinter
from raftdjango.wire.advice import site_command

if TYPE_CHECKING:
    from pathlib import Path

    from raftdjango.ops.dialog import Dialog
    from raftdjango.ops.errors import OperationAborted
    from raftdjango.ops.restore.plan import RestorePlan
    from raftdjango.ops.restore.preview import DatabasePreview
    from raftdjango.ops.restore.undo import ArchiveUndo

OTHER_QUEUE_TABLES = {"django_tasks_database_dbtaskresult", "django_q_ormq", "background_task"}
"""The queues of django-tasks-db, Django Q and django-background-tasks."""


class SiteRestorePrinter(RestorePrinter):
    """Prints one undo command for all databases. `--yes` does not waive an undo point here."""

    def __init__(self, dialog: Dialog, *, may_skip_undo: bool, selects_run: bool) -> None:
        super().__init__(dialog, defaultdict(dict), all_databases=True, undo_needs_database=True)
        self._may_skip_undo = may_skip_undo
        self._selects_run = selects_run
        self._alias = main_alias()
        self._undo_points: list[str] = []
        self._has_undo_backup = False
        self._aliases_without_undo: list[str] = []
        self._is_previewing = True

    def database_started(self, alias: str) -> None:
        self._alias = alias
        if self._is_previewing:
            super().database_started(alias)

    def backup_selected(self, alias: str, name: str, time_ms: int, *, is_time_known: bool) -> None:
        if self._selects_run:  # An imported file would appear to be as recent as its upload.
            super().backup_selected(alias, name, time_ms, is_time_known=is_time_known)

    def preview_plan(self, plan: RestorePlan) -> None:
        self._is_previewing = False
        if isinstance(plan, ReplacementPlan) and (fields := find_unreplicated_file_fields()):
            self._dialog.warn(
                f"The uploaded files of {', '.join(fields)} will not be restored, because they are "
                "not in a ReplicatedStorage. Restored rows may refer to files that have since been "
                "deleted or replaced."
            )
        super().preview_plan(plan)

    # Tasks

    def _print_tasks(self, preview: DatabasePreview) -> None:
        tasks = preview.tasks
        self._list_tasks("Restored Celery tasks that may have already run", tasks.repeated)
        self._list_tasks("Celery tasks that will stay queued", tasks.kept)
        self._list_tasks("Celery tasks that were queued later and will be lost", tasks.lost)
        for table in preview.tables:
            if table.name in OTHER_QUEUE_TABLES:
                self._dialog.warn(
                    f"The task queue in {table.name} is restored like any other table. The tasks "
                    "that were waiting at that time will run, even if they have run since, and "
                    "later tasks will be lost. --hold-tasks applies only to Celery."
                )

    def more_tasks_repeated(self, counts: Counter[str]) -> None:
        self._list_tasks("Restored Celery tasks that have run since the preview", counts)

    def tasks_held(self, counts: Counter[str]) -> None:
        for paragraph in task_text.format_tasks(RestoredTasks(held=counts)):
            self._dialog.say(paragraph)

    def _list_tasks(self, heading: str, counts: Counter[str]) -> None:
        if counts:
            self._dialog.say(
                f"{heading}: {counts.total():,}\n{task_text.format_task_names(counts)}"
            )

    # Execution

    def database_replaced(self, preview: DatabasePreview, index: int, failures: list[str]) -> None:
        self._print_failed_uploads(failures)
        self._dialog.say(f"Database {preview.alias} has been restored.")

    def confirm_without_undo(self, reason: OperationAborted) -> None:
        self._dialog.warn(
            f"The restore of database {self._alias} cannot be undone. {reason}", is_error=True
        )
        if not self._may_skip_undo:
            self._dialog.require("Continue without an undo point?", flag="--allow-no-undo")
        self._aliases_without_undo.append(self._alias)

    def undo_point_archived(self, alias: str, undo: ArchiveUndo) -> None:
        if not undo.is_archived:
            self._dialog.warn(
                f"The undo point of database {alias} has not been archived yet. For details, run "
                f"'{site_command('status')}'."
            )
        self._undo_points.append(site_sources.format_archive_undo(alias, undo))

    def undo_backup_saved(self, alias: str, file: Path, index: int) -> None:
        self._dialog.say(f"The previous data is kept on {get_settings().node_id}, in {file}.")
        self._undo_points.append(site_sources.format_backup_undo(alias, file))
        self._has_undo_backup = True

    def print_undo_command(self) -> None:
        """Print the command that undoes the changes made so far, if there are any."""
        if not self._undo_points:
            return
        words = ["--undo", *self._undo_points]
        if self._has_undo_backup:
            words += ["--node", get_settings().node_id]
        options = " ".join(map(shell_quote, words))
        # The operator's connection may have been lost.
        record_event(main_alias(), "restore", f"The options that undo this restore are: {options}")
        self._dialog.say(
            "To undo this restore and all writes made after it, run:\n"
            f"    {site_command('restore')} {options}"
        )
        if self._has_undo_backup:
            self._dialog.say(
                "That command uses undo backups, which omit any writes made while the restore was "
                f"running. Only the last {UNDO_BACKUPS_MAX} undo backups of a database are kept."
            )
        if self._aliases_without_undo:
            self._dialog.say(
                f"That command does not cover {', '.join(self._aliases_without_undo)}."
            )
