"""Listeners that print a restore's progress, ask for confirmation and build the JSON result."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

from raftdjango.conf import get_settings, main_alias
from raftdjango.formats.archive.reader import describe_timelines
from raftdjango.formats.data_dir.undo_backups import UNDO_BACKUP_DAYS
from raftdjango.node.problems import sentence
from raftdjango.ops.backups.catalog import format_backup
from raftdjango.ops.health.audit_trail import record_event
from raftdjango.ops.inert import DJANGO_Q_SCHEDULE_TABLE, OTHER_QUEUES
from raftdjango.ops.missing_rows.files import find_unreplicated_file_fields
from raftdjango.ops.restore import site_sources
from raftdjango.ops.restore.plan import AwaitClusterPlan, ReplacementPlan
from raftdjango.ops.restore.tasks import RestoredTasks
from raftdjango.ops.restore.undo import UNDO_BACKUPS_MAX
from raftdjango.ops.text.escaping import escape_unprintable
from raftdjango.ops.text.lists import format_list
from raftdjango.ops.text.tables import format_number, format_table
from raftdjango.ops.text.times import format_time, local_time
from raftdjango.shards.databases import KEYS_ALIAS
from raftdjango.utils.advice import (
    command,
    follow_up_command,
    instruction,
    is_for_console_script,
    shell_quote,
)

if TYPE_CHECKING:
    from collections import Counter
    from collections.abc import Mapping, Sequence
    from pathlib import Path

    from raftdjango.ops.backups.comparison import TableChange
    from raftdjango.ops.dialog import Dialog
    from raftdjango.ops.errors import OperationAborted
    from raftdjango.ops.restore.periodic_tasks import RepeatedRun
    from raftdjango.ops.restore.plan import RestorePlan
    from raftdjango.ops.restore.preview import DatabasePreview
    from raftdjango.ops.restore.undo import ArchiveUndo
    from raftdjango.ops.restore.uploads import MissingUpload, UploadReport
    from raftdjango.ops.timelines.restore_points import RestorePoint
    from raftdjango.utils.files.progress import ProgressCallback

TASK_NAMES_SHOWN_MAX = 10
MISSING_FILES_SHOWN_MAX = 1000
"""This is high, because the list is the only record of the files that a restore leaves missing."""
_CLEAR_CACHES = "from django.core.cache import caches; [cache.clear() for cache in caches.all()]"


def describe_emptied_cache(alias: str) -> str:
    """Return the message that the cache in a database has been emptied."""
    return f"The cached values in database {alias} were deleted."


def describe_cache_error(alias: str, error: object) -> str:
    """Return the message that the cache in a database could not be emptied."""
    return (
        f"The cache in database {alias} could not be emptied, so it may contain outdated values. "
        f"{sentence(error)} When that database accepts writes again, run:\n"
        f"    {command('manage', 'shell', '-c', _CLEAR_CACHES)}"
    )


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
        self.results[alias]["backup"] = {
            "file": name,
            "time": local_time(time_ms).isoformat(),
            "is_time_known": is_time_known,
        }
        self._dialog.say(format_backup(name, time_ms, is_known=is_time_known))

    def restore_point_found(self, alias: str, point: RestorePoint) -> None:
        self.results[alias]["as_of"] = restore_point_json(point)
        self._dialog.say(format_restore_point(point))
        if point.omissions and not self._has_reported_omissions:
            self._has_reported_omissions = True
            self._dialog.warn(point.omissions)

    def archive_replayed(self, alias: str, corrupt_files: list[str]) -> None:
        self.results[alias]["as_of"]["damage"] = corrupt_files
        for message in corrupt_files:
            self._dialog.say(f"{message} Other archive files were used instead.")


class RestorePrinter(SourcePrinter):
    """The `RestoreListener` implementation."""

    def __init__(
        self,
        dialog: Dialog,
        results: dict[str, dict[str, Any]],
        *,
        all_databases: bool,
        holds_tasks: bool | None = None,
        may_skip_undo: bool = False,
        is_import: bool = False,
    ) -> None:
        """The keyword arguments are those of `RestoreRequest`."""
        super().__init__(dialog, results)
        self._all_databases = all_databases
        self._holds_tasks = holds_tasks
        self._may_skip_undo = may_skip_undo
        self._is_import = is_import
        self._undo_points: list[str] = []
        self._has_undo_backup = False
        self._aliases_without_undo: list[str] = []
        self.release_warning: str | None = None
        """Why the deployed release does not fit the data, once the plan has been previewed."""

    def begin(self, label: str) -> None:
        with suppress(OSError):
            self._dialog.begin(label)

    def _tell(self, text: str, *, is_error: bool = False) -> None:
        """Display a message that follows a change. A closed terminal must not stop the restore."""
        with suppress(OSError):
            if is_error:
                self._dialog.warn(text, is_error=True)
            else:
                self._dialog.say(text)

    def backup_selected(self, alias: str, name: str, time_ms: int, *, is_time_known: bool) -> None:
        if not self._is_import:  # An imported file would appear as recent as its upload.
            super().backup_selected(alias, name, time_ms, is_time_known=is_time_known)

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
            self._dialog.say(format_preview(preview.tables))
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
        tasks = preview.tasks.as_held() if self._holds_tasks else preview.tasks
        self.results[preview.alias].update(
            tasks=tasks.as_json(), tables=[table._asdict() for table in preview.tables]
        )

    def _print_tasks(self, preview: DatabasePreview) -> None:
        for paragraph in format_tasks(preview.tasks):
            self._dialog.say(paragraph)
        for table in preview.tables:
            if table.name in {*OTHER_QUEUES, DJANGO_Q_SCHEDULE_TABLE}:
                self._dialog.warn(
                    f"The task queue in {table.name} is restored like any other table. The tasks "
                    "that were waiting or due will run, even if they have run since, and "
                    "later tasks will be lost. --hold-tasks applies only to Celery."
                )

    def preview_plan(self, plan: RestorePlan) -> None:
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
                "replaced. If the backup has those files too, use restore --all."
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
        self.release_warning = plan.findings.release_warning
        if self.release_warning:
            self._dialog.warn(self.release_warning)

    # Execution

    @property
    def may_repeat_tasks(self) -> bool:
        return self._holds_tasks is False

    def tasks_compared(self, preview: DatabasePreview, tasks: RestoredTasks) -> None:
        self.results[preview.alias]["tasks"] = tasks.as_json()
        if more := tasks.repeated - preview.tasks.repeated:
            self._dialog.say(
                f"Restored Celery tasks that have run since the preview: {more.total():,}\n"
                f"{format_task_names(more)}"
            )
        names = tasks.repeated_runs.keys() - preview.tasks.repeated_runs.keys()
        if runs := {name: tasks.repeated_runs[name] for name in names}:
            self._dialog.say(format_repeated_runs(runs))

    def should_hold(self, tasks: Sequence[RestoredTasks]) -> bool:
        if self._holds_tasks is None and any(item.repeated or item.repeated_runs for item in tasks):
            flag = self._dialog.choose(
                "What should happen to the Celery tasks that may have already run?",
                {
                    "--hold-tasks": "Hold them, so that you can review and resend them in the "
                    "admin.",
                    "--run-tasks": "Run them again.",
                },
            )
            self._holds_tasks = flag == "--hold-tasks"
        return bool(self._holds_tasks)

    def tasks_held(self, alias: str, tasks: RestoredTasks) -> None:
        self.results[alias]["tasks"] = tasks.as_json()
        held = RestoredTasks(held=tasks.held, held_runs=tasks.held_runs)
        for paragraph in format_tasks(held):
            self._dialog.say(paragraph)

    def confirm_without_undo(self, alias: str, reason: OperationAborted) -> None:
        subject = f"The restore of database {alias}" if self._all_databases else "This restore"
        self._dialog.warn(f"{subject} cannot be undone. {reason}", is_error=True)
        # `--yes` is not enough, because the restore then destroys the only copy of the data.
        if not self._may_skip_undo:
            self._dialog.require("Continue without an undo point?", flag="--allow-no-undo")
        self._aliases_without_undo.append(alias)

    def files_set_aside(self, paths: list[Path]) -> None:
        """Do nothing, because a restore creates a cluster only on a machine without data."""

    def database_replaced(self, preview: DatabasePreview, index: int, failures: list[str]) -> None:
        self.results[preview.alias].update(away=failures, index=index, undo=None)
        for failure in failures:
            self._tell(
                f"{sentence(failure)} That node will download a snapshot from another member."
            )
        self._tell(f"Database {preview.alias} has been restored. The log index is {index:,}.")

    def database_created(self, alias: str, index: int) -> None:
        self.results.setdefault(alias, {})["index"] = index

    def cache_cleared(self, alias: str) -> None:
        self._tell(describe_emptied_cache(alias))

    def cache_not_cleared(self, alias: str, error: Exception) -> None:
        self._tell(describe_cache_error(alias, error), is_error=True)

    def undo_point_archived(self, alias: str, undo: ArchiveUndo) -> None:
        self._add_undo_point(alias, site_sources.format_archive_undo(alias, undo), node=None)
        if not undo.is_archived:
            self._tell(
                f"The undo point of database {alias} has not been archived yet. For details, "
                f"{instruction('status')}.",
                is_error=True,
            )

    def undo_backup_saved(self, alias: str, file: Path, index: int) -> None:
        node = get_settings().node_id
        self._add_undo_point(alias, site_sources.format_backup_undo(alias, file), node)
        self._has_undo_backup = True
        self._tell(f"The previous data is kept on {node}, in {file}.")

    def _add_undo_point(self, alias: str, point: str, node: str | None) -> None:
        self._undo_points.append(point)
        self.results[alias]["undo"] = follow_up_command("restore", "--undo", point, node=node)

    def print_undo_command(self) -> None:
        if not self._undo_points:
            return
        node = get_settings().node_id if self._has_undo_backup else None
        words = ["--undo", *self._undo_points, *(["--node", node] if node else [])]
        # The operator's connection may have been lost.
        options = " ".join(map(shell_quote, words))
        record_event(main_alias(), "restore", f"The options that undo this restore are: {options}")
        line = command("restore", "--undo", *self._undo_points, node=node)
        self._tell(f"To undo this restore and all writes made after it, run:\n    {line}")
        if node:
            self._tell(
                f"That command uses undo backups on {node}, which omit any writes made while the "
                f"restore was running. Only the last {UNDO_BACKUPS_MAX} undo backups of a database "
                f"are kept, for about {UNDO_BACKUP_DAYS} days."
            )
        if self._aliases_without_undo:
            self._tell(f"That command does not cover {', '.join(self._aliases_without_undo)}.")


# The source and the rows


def restore_point_json(point: RestorePoint) -> dict[str, Any]:
    """Return a restore point as the `as_of` object of the JSON output."""
    requested_ms = point.requested_ms
    return {
        "asked": None if requested_ms is None else local_time(requested_ms).isoformat(),
        "index": point.position.index,
        "time": local_time(point.position.time_ms).isoformat(),
        "timeline": point.position.timeline.name,
        "latest": point.is_latest,
        "others": [],  # Always empty, because ambiguous times are rejected.
    }


def format_restore_point(point: RestorePoint) -> str:
    """Describe the restore point that the value of `--as-of` resolved to."""
    index = point.position.index
    entry_time = format_time(point.position.time_ms)
    if point.requested_ms is None:
        lines = [f'"{point.as_of}" is log index {index}, written at {entry_time}.']
    elif is_for_console_script() and point.as_of == format_time(point.requested_ms):
        lines = [
            f"The last entry up to {point.as_of} is log index {index}, written at {entry_time}."
        ]
    else:
        lines = [
            f'"{point.as_of}" is {format_time(point.requested_ms)}. The last entry up to that '
            f"time is log index {index}, written at {entry_time}."
        ]
    if point.is_latest:
        lines.append("This is the last entry in the archive.")
    if point.other_timelines:
        lines.append(
            "The archive has several timelines. The selected timeline is "
            f"{describe_timelines([point.position.timeline])}. Use --timeline to select another: "
            f"{describe_timelines(point.other_timelines)}."
        )
    return "\n".join(lines)


def format_preview(changes: Sequence[TableChange]) -> str:
    """Format the table of row counts that `restore` shows before asking for confirmation."""
    if not changes:
        return "The file has the same rows as the cluster."
    headings = ["table", "rows now", "rows after", "added", "removed", "changed"]
    rows = [[change.name, *map(format_number, change[1:])] for change in changes]
    return format_table(headings, rows, right_aligned=set(headings[1:]))


# Uploads


def print_uploads(dialog: Dialog, uploads: UploadReport) -> None:
    """Name the files that were found elsewhere, and warn about those that remain missing."""
    if uploads.fetched:
        dialog.say(
            f"Uploaded files that the backup or restore point omits: {len(uploads.fetched):,}\n"
            f"{format_list(_describe(uploads.fetched))}\n"
            "These files will be added from the archive, the current uploads or another backup."
        )
    for error in uploads.errors:
        dialog.warn(f"The search for missing uploads is incomplete. {escape_unprintable(error)}")
    if uploads.missing:
        row_count = sum(item.rows for item in uploads.missing)
        dialog.warn(
            f"Rows whose uploaded file will be missing: {row_count:,}\n"
            f"{format_list(_describe(uploads.missing), MISSING_FILES_SHOWN_MAX)}\n"
            "If you need these files, choose another backup or restore point, or upload them again "
            "afterward."
        )


def _describe(uploads: list[MissingUpload]) -> list[str]:
    return [f"{item.name} ({item.field})" for item in uploads]


# Tasks


def format_tasks(tasks: RestoredTasks) -> list[str]:
    """Return a paragraph for each group of Celery tasks that a restore affects."""
    groups = [
        (tasks.repeated, "Restored Celery tasks that may have already run", ""),
        (
            tasks.held,
            "Restored Celery tasks that will be held back",
            "To run any of these tasks, use the 'Send again' action under 'Queued tasks' or "
            "'Tasks to be sent' in the admin.",
        ),
        (
            tasks.lost,
            "Celery tasks that were queued later and will be lost",
            "If you still need these tasks, send them again after the restore. Don't send periodic "
            "tasks, because the scheduler catches up on them.",
        ),
        (tasks.kept, "Celery tasks that will stay queued", ""),
    ]
    paragraphs = [
        f"{heading}: {counts.total():,}\n{format_task_names(counts)}\n{advice}".rstrip()
        for counts, heading, advice in groups
        if counts
    ]
    if tasks.repeated_runs:
        paragraphs.append(format_repeated_runs(tasks.repeated_runs))
    if tasks.held_runs:
        paragraphs.append(
            f"Runs of periodic tasks that will be held back:\n{_format_runs(tasks.held_runs)}\n"
            "Each task continues with its next scheduled run. To repeat a held run, use the 'Run "
            "selected tasks' action under 'Periodic tasks' in the admin."
        )
    return paragraphs


def format_repeated_runs(runs: Mapping[str, RepeatedRun]) -> str:
    """Format the periodic tasks that the scheduler would send again."""
    return f"Periodic tasks that may have already run, and would run again:\n{_format_runs(runs)}"


def _format_runs(runs: Mapping[str, RepeatedRun]) -> str:
    return format_list(
        [
            f"{name}, which was due at {format_time(int(run.due.timestamp()) * 1000)}"
            for name, run in sorted(runs.items())
        ]
    )


def format_task_names(counts: Counter[str]) -> str:
    """Format a list of the most frequent task names."""
    most_common = counts.most_common(TASK_NAMES_SHOWN_MAX)
    lines = [
        f"  * {escape_unprintable(name) or '(no name)'}: {count:,}" for name, count in most_common
    ]
    other_count = counts.total() - sum(count for _, count in most_common)
    if other_count:
        lines.append(f"  * tasks with other names: {other_count:,}")
    return "\n".join(lines)
