"""Deletes the copies of a database that restores and cutovers leave on a member's disk."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from raftdjango.formats.data_dir import layout
from raftdjango.formats.data_dir.undo_backups import UNDO_BACKUP_DAYS, cutover_backups, undo_backups
from raftdjango.node.applier import remove_database
from raftdjango.utils.files import unsynced

if TYPE_CHECKING:
    from pathlib import Path

    from raftdjango.node.context import Context
    from raftdjango.node.expiry.schedule import Schedule

DAY_S = 24 * 3600


def remove_restore_files(context: Context, schedule: Schedule) -> None:
    """Delete the expired undo backups, and any file that a killed restore was preparing."""
    # An age is measured at the start of the period, so that a single jump of the clock deletes
    # nothing. Earlier releases promised to keep their undo backups, so those age from the upgrade.
    expired_before = schedule.period_began_at - UNDO_BACKUP_DAYS * DAY_S
    backups = undo_backups(context.directory) | cutover_backups(context.database, context.name)
    for path, made_at in backups.items():
        if max(made_at, schedule.created_at) <= expired_before:
            remove_database(path)
    _remove_abandoned_restore(context.directory / layout.UPLOADS_DIR)


def _remove_abandoned_restore(directory: Path) -> None:
    import fcntl  # Imported locally because fcntl is not available on Windows.

    path = directory / layout.PREPARED_RESTORE
    if not path.exists():
        return
    with (
        unsynced.open_file(directory / layout.RESTORE_LOCK, "ab") as lock,
        suppress(BlockingIOError),
    ):
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        remove_database(path)
