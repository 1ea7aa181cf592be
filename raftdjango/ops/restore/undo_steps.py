"""Creates and reports an undo point, with the questions and messages that every restore shares."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.restore.undo import UndoPoint, create_undo_point, find_archive_undo

if TYPE_CHECKING:
    from raftdjango.ops.restore.listener import RestoreListener
    from raftdjango.ops.restore.pending import PendingRestore


def create_undo_point_or_ask(
    alias: str, pending: PendingRestore, listener: RestoreListener
) -> UndoPoint:
    """Create the undo point. On failure, ask the operator whether to continue anyway."""
    check_progress = listener.step("Checking the current database")
    copy_progress = listener.step("Backing up the current database")
    try:
        return create_undo_point(alias, pending.size, pending.check, check_progress, copy_progress)
    except OperationAborted as error:
        pending.check.close()
        listener.confirm_without_undo(alias, error)
        return UndoPoint()


def report_undo(alias: str, undo_point: UndoPoint, index: int, listener: RestoreListener) -> None:
    """Report how to undo the restore whose first log entry is at `index`."""
    if undo_point.timeline is not None:
        listener.undo_point_archived(alias, find_archive_undo(alias, undo_point.timeline, index))
    elif undo_point.file is not None:
        listener.undo_backup_saved(alias, undo_point.file, undo_point.file_index)
