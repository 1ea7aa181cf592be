"""Listeners that print a restore's progress, ask for confirmation and build the JSON result."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftdjango.conf import get_settings
from raftdjango.data_dir.undo_backups import UNDO_BACKUP_DAYS
from raftdjango.messages.advice import HERE, command, instruction
from raftdjango.node.problems import sentence
from raftdjango.ops.inert import DJANGO_Q_SCHEDULE_TABLE, OTHER_QUEUES
from raftdjango.ops.missing_rows.files import find_unreplicated_file_fields
from raftdjango.ops.restore.plan import (
    AwaitClusterPlan,
    NewClusterPlan,
    ReplacementPlan,
)
from raftdjango.ops.restore.undo import UNDO_BACKUPS_MAX
from raftdjango.ops.subcommands import backup_text, task_text
from raftdjango.ops.subcommands.upload_text import print_uploads
from raftdjango.shards.databases import KEYS_ALIAS

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from raftdjango.fileio.progress import ProgressCallback
    from raftdjango.ops.dialog import Dialog
    from raftdjango.ops.errors import OperationAborted
    from raftdjango.ops.restore.plan import RestorePlan
    from raftdjango.ops.restore.preview import DatabasePreview
    from raftdjango.ops.restore.tasks import RestoredTasks
    from raftdjango.ops.restore.undo import ArchiveUndo
    from raftdjango.ops.timelines.restore_points import RestorePoint

_CLEAR_CACHES = "from django.core.cache import caches; [cache.clear() for cache in caches.all()]"


class SourcePrinter:
    """The `SourceListener` implementation for `backup`, `clone` and `restore`."""

    def __init__(self, dialog: Dialog, results: dict[str, dict[str, Any]]) -> None:
        """`results` maps each alias to its JSON result, which the printer updates in place."""
        self._dialog = dialog
        self.results = results
        self._has_reported_omissions = False

    def step(self, label: str) -> ProgressCallback:
        return self._dialog.step(label)

    def backup_selected(self, alias: str, name: str, time_ms: int, *, is_time_known: bool) -> None:
        self.results[alias]["backup"] = backup_text.backup_json(
            name, time_ms, is_known=is_time_known
        )
        self._dialog.say(backup_text.format_backup(name, time_ms, is_known=is_time_known))

    def restore_point_found(self, alias: str, point: RestorePoint) -> None:
        self.results[alias]["as_of"] = backup_text.restore_point_json(point)
        self._dialog.say(backup_text.format_restore_point(point))
        if point.omissions and not self._has_reported_omissions:
            self._has_reported_omissions = True
            self._dialog.warn(point.omissions)

    def archive_replayed(self, alias: str, corrupt_files: list[str]) -> None:
        self.results[alias]["as_of"]["damage"] = corrupt_files
        for message in corrupt_files:
            self._dialog.say(f"{message} Other archive files were used instead.")


class RestorePrinter(SourcePrinter):
    """The `RestoreListener` implementation for `restore` and `adopt`."""

    def __init__(
        self,
        dialog: Dialog,
        results: dict[str, dict[str, Any]],
        *,
        all_databases: bool,
        undo_needs_database: bool,
        holds_tasks: bool | None = False,
        may_skip_undo: bool = False,
    ) -> None:
        """If `undo_needs_database` is true, the suggested undo command includes `--database`.

        `holds_tasks` is None if the operator has not decided about the tasks that would run again.
        """
        super().__init__(dialog, results)
        self._all_databases = all_databases
        self._undo_needs_database = undo_needs_database
        self._holds_tasks = holds_tasks
        self._may_skip_undo = may_skip_undo

    def begin(self, label: str) -> None:
        self._dialog.begin(label)

    # Planning

    def database_started(self, alias: str) -> None:
        if self._all_databases:
            self.results.setdefault(alias, {"index": None})
            self._dialog.say(f"Database {alias}:")

    def replacement_previewed(self, preview: DatabasePreview) -> None:
        self._record_preview(preview)
        # `--all` never removes a shard key, so the row counts of the shard key database would be
        # misleading.
        if not (self._all_databases and preview.alias == KEYS_ALIAS):
            self._dialog.say(backup_text.format_preview(preview.tables))
        self._print_tasks(preview)

    def new_database_previewed(self, preview: DatabasePreview, removed_work: list[str]) -> None:
        self._record_preview(preview)
        self.results[preview.alias].update(away=[], undo=None)
        row_count = sum(table.after or 0 for table in preview.tables)
        self._dialog.say(
            f"This database will be created with {row_count:,} rows from {preview.source_name}."
        )
        self._print_tasks(preview)

    def shard_keys_planned(self, *, are_replaced: bool) -> None:
        if are_replaced:
            self._dialog.say("The shard keys will be restored from the backup.")
        else:
            self._dialog.say(
                "This database will not be changed, because it already contains all the shard "
                "keys in the backup."
            )

    def _record_preview(self, preview: DatabasePreview) -> None:
        self.results[preview.alias].update(
            tasks=self._as_planned(preview.tasks).as_json(),
            tables=[table._asdict() for table in preview.tables],
        )

    def _as_planned(self, tasks: RestoredTasks) -> RestoredTasks:
        return tasks.as_held() if self._holds_tasks else tasks

    def _print_tasks(self, preview: DatabasePreview) -> None:
        for paragraph in self._format_tasks(preview.tasks):
            self._dialog.say(paragraph)
        for table in preview.tables:
            if table.name in {*OTHER_QUEUES, DJANGO_Q_SCHEDULE_TABLE}:
                self._dialog.warn(
                    f"The task queue in {table.name} is restored like any other table. The tasks "
                    "that were waiting or due will run, even if they have run since, and "
                    "later tasks will be lost. --hold-tasks applies only to Celery."
                )

    def _format_tasks(self, tasks: RestoredTasks) -> list[str]:
        return task_text.format_tasks(self._as_planned(tasks))

    # Confirmation

    def preview_plan(self, plan: RestorePlan) -> None:
        """Print the rest of the preview, which planning began. This method asks no question."""
        if isinstance(plan, AwaitClusterPlan):
            self._dialog.say(
                f"Only {plan.first_node_id} reads the backup or the archive, so a preview of "
                "the data is available only on that machine."
            )
            return
        if isinstance(plan, ReplacementPlan) and plan.file_storage_aliases:
            self._dialog.say(
                f"The uploaded files in {', '.join(plan.file_storage_aliases)} will not be "
                "restored, so restored rows may refer to files that have since been deleted or "
                "replaced. Use restore --all to restore the files too."
            )
        if fields := find_unreplicated_file_fields():
            self._dialog.say(
                f"The uploaded files of {', '.join(fields)} will not be restored, because they are "
                "not in a ReplicatedStorage. Restored rows may refer to files that have since been "
                "deleted or replaced."
            )
        for database in plan.databases:
            self.results[database.alias]["uploads"] = plan.findings.uploads.as_json()
        print_uploads(self._dialog, plan.findings.uploads)
        self._print_release_warning(plan.findings.release_warning)

    def _print_release_warning(self, warning: str | None) -> None:
        if warning:
            self._dialog.warn(warning)

    def confirm_plan(self, plan: RestorePlan) -> None:
        """Ask for confirmation after the preview. Raise `OperationAborted` if it is declined."""
        match plan:
            case ReplacementPlan(overwrites_rows=True, all_databases=True):
                self._dialog.confirm("Replace these databases on all nodes?")
            case ReplacementPlan(overwrites_rows=True):
                source_name = plan.databases[0].preview.source_name
                self._dialog.confirm(f"Replace the database on all nodes with {source_name}?")
            case NewClusterPlan():
                self._dialog.confirm(
                    f"No cluster is running. Create a new cluster on {plan.node_id} with this data?"
                )

    # Execution

    @property
    def may_repeat_tasks(self) -> bool:
        return self._holds_tasks is False

    def tasks_compared(self, preview: DatabasePreview, tasks: RestoredTasks) -> None:
        self.results[preview.alias]["tasks"] = tasks.as_json()
        if more := tasks.repeated - preview.tasks.repeated:
            self._dialog.say(
                f"Restored Celery tasks that have run since the preview: {more.total():,}\n"
                f"{task_text.format_task_names(more)}"
            )
        names = tasks.repeated_runs.keys() - preview.tasks.repeated_runs.keys()
        if runs := {name: tasks.repeated_runs[name] for name in names}:
            self._dialog.say(task_text.format_repeated_runs(runs))

    def should_hold(self, tasks: Sequence[RestoredTasks]) -> bool:
        return bool(self._holds_tasks)

    def tasks_held(self, alias: str, tasks: RestoredTasks) -> None:
        self.results[alias]["tasks"] = tasks.as_json()

    def confirm_without_undo(self, alias: str, reason: OperationAborted) -> None:
        subject = f"The restore of database {alias}" if self._all_databases else "This restore"
        self._dialog.warn(f"{subject} cannot be undone. {reason}", is_error=True)
        # `--yes` is not enough, because the restore then destroys the only copy of the data.
        if not self._may_skip_undo:
            self._dialog.require("Continue without an undo point?", flag="--allow-no-undo")

    def files_set_aside(self, paths: list[Path]) -> None:
        """Do nothing, because a restore creates a cluster only on a machine without data."""

    def database_replaced(self, preview: DatabasePreview, index: int, failures: list[str]) -> None:
        self.results[preview.alias].update(away=failures, index=index, undo=None)
        self._print_failed_uploads(failures)
        self.database_started(preview.alias)
        self._dialog.say(
            f"The database was restored on all nodes from {preview.source_name}. The restore has "
            f"log index {index:,}. Transactions that were in progress during the restore will "
            "raise TransactionConflict and can be retried."
        )

    def _print_failed_uploads(self, failures: list[str]) -> None:
        for failure in failures:
            self._dialog.say(
                f"{sentence(failure)} That node will download a snapshot from another member."
            )

    def database_created(self, alias: str, index: int) -> None:
        self.results.setdefault(alias, {})["index"] = index

    def cache_cleared(self, alias: str) -> None:
        self._dialog.say(f"The cached values in database {alias} were deleted.")

    def cache_not_cleared(self, alias: str, error: Exception) -> None:
        self._dialog.warn(
            f"The cache in database {alias} could not be emptied, so it may contain values from "
            f"before the restore. {sentence(error)} When that database accepts writes again, "
            f"run:\n    {command('manage', 'shell', '-c', _CLEAR_CACHES)}",
            is_error=True,
        )

    def undo_point_archived(self, alias: str, undo: ArchiveUndo) -> None:
        if not undo.is_archived:
            self._dialog.say(
                f"The most recent entries have not been archived yet. For details, "
                f"{instruction('status')}."
            )
        self._print_undo_command(alias, "--as-of", undo.index, timeline=undo.timeline_name)

    def undo_backup_saved(self, alias: str, file: Path, index: int) -> None:
        self._dialog.say(
            f"The previous database, as of index {index:,}, was saved to {file}. Delete it once "
            f"you have verified the restore. Only the last {UNDO_BACKUPS_MAX} of these files are "
            f"kept, for about {UNDO_BACKUP_DAYS} days."
        )
        self._print_undo_command(alias, file)

    def _print_undo_command(self, alias: str, *arguments: object, timeline: str = "") -> None:
        database = alias if self._undo_needs_database else None
        line = backup_text.restore_command(*arguments, database=database, timeline=timeline)
        self.results[alias]["undo"] = line
        subject = f"the restore of database {alias}" if self._all_databases else "this restore"
        self._dialog.say(f"To undo {subject} and all writes made after it, run:\n    {line}")

    def print_undo_command(self) -> None:
        """Do nothing, because each database's command has been printed already."""

    def print_next_steps(self, plan: RestorePlan) -> None:
        """Print the steps that the operator must take after the plan has been executed."""
        if isinstance(plan, ReplacementPlan) and plan.findings.release_warning:
            self._dialog.say(plan.findings.release_warning)
        if not isinstance(plan, NewClusterPlan):
            return
        self._dialog.say(
            f"The site has been restored on {plan.node_id}. Start its raftnode with: "
            f"{command('start', node=HERE)}"
        )
        if len(get_settings().nodes) > 1:
            self._dialog.say(
                "The other machines will join the cluster when they start. If another machine "
                "might start first, run this command there too, so that the machine waits for the "
                "restored cluster instead of forming a new cluster."
            )
