"""The events that a restore reports while it runs. `cli/text/restore.py` prints them.

A restore can take minutes and can fail partway through, so each step is reported to the operator as
it happens rather than at the end.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

from raftdjango.ops.restore.caches import CacheListener

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from raftdjango.ops.errors import OperationAborted
    from raftdjango.ops.restore.preview import DatabasePreview
    from raftdjango.ops.restore.tasks import RestoredTasks
    from raftdjango.ops.restore.undo import ArchiveUndo
    from raftdjango.ops.timelines.restore_points import RestorePoint
    from raftdjango.utils.files.progress import ProgressCallback


class SourceListener(Protocol):
    """Receives the events that occur while a backup or the archive is being read."""

    def step(self, label: str) -> ProgressCallback:
        """Return the callback through which a long step reports its progress."""

    def backup_selected(self, alias: str, name: str, time_ms: int, *, is_time_known: bool) -> None:
        """Report when a backup was made. If that is not known, `time_ms` is an upper bound."""

    def restore_point_found(self, alias: str, point: RestorePoint) -> None:
        """Report the log entry that `--as-of` resolved to, before the replay starts."""

    def archive_replayed(self, alias: str, corrupt_files: list[str]) -> None:
        """Report the end of the replay, with a message for each corrupt file that was skipped."""


class RestoreListener(SourceListener, CacheListener, Protocol):
    """Receives restore events. A `confirm_*()` method can raise an error to cancel the restore."""

    def begin(self, label: str) -> None:
        """Report the start of a long-running step whose progress cannot be measured."""

    # Planning

    def database_started(self, alias: str) -> None:
        """Report that subsequent events apply to the database `alias`."""

    def replacement_previewed(self, preview: DatabasePreview) -> None:
        """Report what replacing a database of the running cluster would change."""

    def new_database_previewed(self, preview: DatabasePreview, removed_work: list[str]) -> None:
        """Report what a database of the new cluster would contain, and what a copy omits."""

    def shard_keys_planned(self, *, are_replaced: bool) -> None:
        """Report whether `--all` replaces the database of shard keys."""

    def preview_plan(self, plan: Any) -> None:
        """Report the rest of the preview, given the `RestorePlan` that planning has produced."""

    # Execution

    @property
    def may_repeat_tasks(self) -> bool:
        """Whether the operator has agreed that tasks which have already run will run again."""

    def tasks_compared(self, preview: DatabasePreview, tasks: RestoredTasks) -> None:
        """Report a database's tasks as they are now that the workers have stopped."""

    def should_hold(self, tasks: Sequence[RestoredTasks]) -> bool:
        """Return whether to hold the tasks that would run again. This may ask the operator."""

    def tasks_held(self, alias: str, tasks: RestoredTasks) -> None:
        """Report the tasks that have been held in a database's file."""

    def confirm_without_undo(self, alias: str, reason: OperationAborted) -> None:
        """Ask the operator whether to continue even though the restore cannot be undone."""

    def files_set_aside(self, paths: list[Path]) -> None:
        """Report where the machine's earlier files were moved to make way for a new cluster."""

    def database_replaced(self, preview: DatabasePreview, index: int, failures: list[str]) -> None:
        """Report the log index of a restore, and the members that did not receive the file."""

    def database_created(self, alias: str, index: int) -> None:
        """Report that a database of the new cluster has been installed at the given log index."""

    def undo_point_archived(self, alias: str, undo: ArchiveUndo) -> None:
        """Report the restore point in the archive that can be used to undo the restore."""

    def undo_backup_saved(self, alias: str, file: Path, index: int) -> None:
        """Report the path and log index of the backup that can be used to undo the restore."""

    def print_undo_command(self) -> None:
        """Report the command that returns to all of those undo points, if there are any."""
