"""The messages and questions of a restore that the operator runs from their own computer."""

from __future__ import annotations

import sqlite3
from collections import defaultdict
from contextlib import closing
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.conf import get_settings, main_alias
from raftdjango.data_dir.undo_backups import UNDO_BACKUP_DAYS
from raftdjango.messages.advice import COMPUTER, instruction, shell_quote
from raftdjango.ops.health.audit_trail import record_event
from raftdjango.ops.inert import enabled_schedules, format_schedule_warning
from raftdjango.ops.restore import site_sources
from raftdjango.ops.restore.plan import ReplacementPlan
from raftdjango.ops.restore.tasks import RestoredTasks
from raftdjango.ops.restore.undo import UNDO_BACKUPS_MAX
from raftdjango.ops.subcommands import task_text
from raftdjango.ops.subcommands.restore_text import RestorePrinter

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from raftdjango.ops.dialog import Dialog
    from raftdjango.ops.errors import OperationAborted
    from raftdjango.ops.restore.plan import RestorePlan
    from raftdjango.ops.restore.preview import DatabasePreview
    from raftdjango.ops.restore.undo import ArchiveUndo


class SiteOptions(NamedTuple):
    """The options that decide which questions the operator gets."""

    holds_tasks: bool | None = None
    may_skip_undo: bool = False
    is_import: bool = False
    """Whether the operator has supplied the files, instead of choosing a time or a run."""
    is_before_deploy: bool = False
    may_be_copy: bool = False
    """Whether this may be a site like staging that is getting another site's data."""
    can_pause: bool = True
    """Whether `raftdjango restore` can pause this site, which its option `--undo` requires."""


class SiteRestorePrinter(RestorePrinter):
    """Prints one undo command for all databases."""

    def __init__(self, dialog: Dialog, options: SiteOptions) -> None:
        super().__init__(
            dialog,
            defaultdict(dict),
            all_databases=True,
            undo_needs_database=True,
            holds_tasks=options.holds_tasks,
            may_skip_undo=options.may_skip_undo,
        )
        self._options = options
        self._undo_points: list[str] = []
        self._has_undo_backup = False
        self._aliases_without_undo: list[str] = []

    def backup_selected(self, alias: str, name: str, time_ms: int, *, is_time_known: bool) -> None:
        if not self._options.is_import:  # An imported file would appear as recent as its upload.
            super().backup_selected(alias, name, time_ms, is_time_known=is_time_known)

    def preview_plan(self, plan: RestorePlan) -> None:
        super().preview_plan(plan)
        # An import has already warned about its files.
        needs_warning = self._options.may_be_copy and not self._options.is_import
        if needs_warning and isinstance(plan, ReplacementPlan):
            names = [name for item in plan.databases for name in _read_schedules(item.path)]
            if names:
                self._dialog.warn(format_schedule_warning(names))

    def _format_tasks(self, tasks: RestoredTasks) -> list[str]:
        groups = {
            "Restored Celery tasks that may have already run": tasks.repeated,
            "Celery tasks that will stay queued": tasks.kept,
            "Celery tasks that were queued later and will be lost": tasks.lost,
        }
        paragraphs = [
            f"{heading}: {counts.total():,}\n{task_text.format_task_names(counts)}"
            for heading, counts in groups.items()
            if counts
        ]
        if tasks.repeated_runs:
            paragraphs.append(task_text.format_repeated_runs(tasks.repeated_runs))
        return paragraphs

    def _print_release_warning(self, warning: str | None) -> None:
        if not self._options.is_before_deploy:
            super()._print_release_warning(warning)

    # Confirmation

    def confirm_replacement(self, plan: ReplacementPlan, unmanaged_machines: list[str]) -> None:
        """Ask all questions. The operator has to stop the site on `unmanaged_machines`."""
        self.should_hold([database.preview.tasks for database in plan.databases])
        if unmanaged_machines:
            self._dialog.warn(
                f"This command cannot stop the site on {', '.join(unmanaged_machines)}. Stop "
                "the web servers and workers there, and start them again afterward."
            )
            self._dialog.confirm("Have you stopped them?")
        if question := self._final_question(plan):
            self._dialog.confirm(question)

    def _final_question(self, plan: ReplacementPlan) -> str | None:
        if plan.overwrites_rows or not self._options.is_before_deploy:
            return (
                "Replace the site's data on all machines? This also discards any writes made since "
                "the preview."
            )
        return None if self._options.is_import else "Start the site with this data?"

    def should_hold(self, tasks: Sequence[RestoredTasks]) -> bool:
        if self._holds_tasks is None and any(item.repeated or item.repeated_runs for item in tasks):
            self._holds_tasks = self._ask_about_tasks()
        return bool(self._holds_tasks)

    def _ask_about_tasks(self) -> bool:
        flag = self._dialog.choose(
            "What should happen to the Celery tasks that may have already run?",
            {
                "--hold-tasks": "Hold them, so that you can review and resend them in the admin.",
                "--run-tasks": "Run them again.",
            },
        )
        return flag == "--hold-tasks"

    # Execution

    def tasks_held(self, alias: str, tasks: RestoredTasks) -> None:
        held = RestoredTasks(held=tasks.held, held_runs=tasks.held_runs)
        for paragraph in task_text.format_tasks(held):
            self._dialog.say(paragraph)

    def database_replaced(self, preview: DatabasePreview, index: int, failures: list[str]) -> None:
        self._print_failed_uploads(failures)
        self._dialog.say(f"Database {preview.alias} has been restored.")

    def confirm_without_undo(self, alias: str, reason: OperationAborted) -> None:
        super().confirm_without_undo(alias, reason)
        self._aliases_without_undo.append(alias)

    def undo_point_archived(self, alias: str, undo: ArchiveUndo) -> None:
        if not self._options.can_pause:
            super().undo_point_archived(alias, undo)
            return
        if not undo.is_archived:
            self._dialog.warn(
                f"The undo point of database {alias} has not been archived yet. For details, "
                f"{instruction('status')}."
            )
        self._undo_points.append(site_sources.format_archive_undo(alias, undo))

    def undo_backup_saved(self, alias: str, file: Path, index: int) -> None:
        if not self._options.can_pause:
            super().undo_backup_saved(alias, file, index)
            return
        self._dialog.say(f"The previous data is kept on {get_settings().node_id}, in {file}.")
        self._undo_points.append(site_sources.format_backup_undo(alias, file))
        self._has_undo_backup = True

    def print_undo_command(self) -> None:
        """Print the command that undoes the changes made so far, if there are any."""
        if not self._undo_points:
            return
        words = list(self._undo_points)
        if self._has_undo_backup:
            words += ["--node", get_settings().node_id]
        options = " ".join(map(shell_quote, ["--undo", *words]))
        # The operator's connection may have been lost.
        record_event(main_alias(), "restore", f"The options that undo this restore are: {options}")
        self._dialog.say(
            "To undo this restore and all writes made after it, run:\n"
            f"    {COMPUTER.command('restore', '--undo', *words)}"
        )
        if self._has_undo_backup:
            self._dialog.say(
                "That command uses undo backups, which omit any writes made while the restore was "
                f"running. Only the last {UNDO_BACKUPS_MAX} undo backups of a database are kept, "
                f"for about {UNDO_BACKUP_DAYS} days."
            )
        if self._aliases_without_undo:
            self._dialog.say(
                f"That command does not cover {', '.join(self._aliases_without_undo)}."
            )

    def print_next_steps(self, plan: RestorePlan) -> None:
        """Leave the next steps to the operator's computer, which resumes the site."""
        assert isinstance(plan, ReplacementPlan)
        warning = None if self._options.is_before_deploy else plan.findings.release_warning
        self._dialog.report({"release_warning": warning})


def _read_schedules(path: Path) -> list[str]:
    uri = f"{path.absolute().as_uri()}?immutable=1"
    with closing(sqlite3.connect(uri, uri=True)) as database:
        return enabled_schedules(database)
