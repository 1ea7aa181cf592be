"""Creates the undo point of a restore: a position in the archive if possible, otherwise a backup.

A write that commits between the start of the undo backup and the restore ends up in neither the
backup nor the restored database. To keep that window short, SQLite's integrity check runs on the
live database before the backup, instead of on the backup afterwards.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from django.utils.translation import gettext

from raftdjango.backends.node_client.local_database import connect_read_only
from raftdjango.conf import database_path, get_settings, group_of
from raftdjango.formats.archive import ArchiveError, open_archive
from raftdjango.formats.data_dir.undo_backups import new_undo_backup, undo_backups
from raftdjango.formats.system_tables.site_tables import has_site_tables
from raftdjango.node.database.corruption import check_file
from raftdjango.node.database.uploads import describe_restore_shortage
from raftdjango.ops.backups.backup import write_backup
from raftdjango.ops.backups.plain_sqlite import CorruptCopy
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.audit_trail import has_failed_rehearsal
from raftdjango.ops.parallel import start_threads
from raftdjango.ops.timelines.local_cluster import (
    check_entries_are_own,
    own_timeline,
    wait_for_archive,
)
from raftdjango.utils.files import unsynced
from raftdjango.utils.files.progress import no_progress

if TYPE_CHECKING:
    from concurrent.futures import Future
    from pathlib import Path

    from raftdjango.formats.archive import Timeline
    from raftdjango.utils.files.progress import ProgressCallback

UNDO_BACKUPS_MAX = 3
"""Maximum number of undo backups to keep, so that repeated restores cannot fill the disk."""


class UndoPoint(NamedTuple):
    """The location of the pre-restore data. `timeline` and `file` are None if nothing was saved."""

    timeline: Timeline | None = None
    file: Path | None = None
    file_index: int = 0
    """The last log index that the file includes."""


@dataclass(frozen=True)
class ArchiveUndo:
    """The arguments for the `restore --as-of` command that undoes a restore."""

    index: int
    timeline_name: str
    """The value for `--timeline`, or "" if the archive has only one timeline."""
    is_archived: bool
    """Whether the archive has reached `index` yet."""


class BackgroundIntegrityCheck:
    """Runs SQLite's integrity check on the local database in a background thread."""

    def __init__(self, alias: str) -> None:
        self._database = database_path(alias)
        self._result: Future[str | None] | None = None
        self._progress: ProgressCallback = no_progress
        self._is_closed = False

    def begin(self) -> Future[str | None]:
        """Start the check, unless it has been started already."""
        if self._result is None:
            (self._result,) = start_threads(self._check, [self._database])
        return self._result

    def wait(self, progress: ProgressCallback) -> None:
        """Wait for the integrity check to finish.

        Raise `CorruptCopy` if it finds corruption, or `OperationAborted` if it could not run.
        """
        self._progress = progress
        try:
            corruption = self.begin().result()
        except (sqlite3.Error, OSError) as error:
            raise OperationAborted(
                gettext("This machine's database could not be checked: %(error)s.")
                % {"error": error}
            ) from error
        if corruption:
            raise CorruptCopy(corruption)

    def close(self) -> None:
        """Cancel the check. While it runs, its read transaction makes the write-ahead log grow."""
        self._is_closed = True

    def _check(self, database: Path) -> str | None:
        return check_file(database, self._on_progress)

    def _on_progress(self, done: int, total: int) -> None:
        if self._is_closed:
            raise InterruptedError("the restore is no longer running")
        self._progress(done, total)


def _complete_timeline(alias: str) -> Timeline | None:
    """Return the cluster's timeline if it contains all locally applied entries, otherwise None."""
    with suppress(ArchiveError, OperationAborted):
        timeline = own_timeline(alias, open_archive(group_of(alias)))
        if timeline is not None and wait_for_archive(alias, timeline):
            check_entries_are_own(alias, timeline, timeline.end.last)
            return timeline
    return None


def create_undo_point(
    alias: str,
    restored_bytes: int,
    check: BackgroundIntegrityCheck,
    check_progress: ProgressCallback,
    copy_progress: ProgressCallback,
) -> UndoPoint:
    """Create an undo point, or raise `OperationAborted` if that is not possible.

    Call this immediately before the restore. An empty database needs no undo point.
    """
    database = database_path(alias)
    directory = get_settings().group_dir(group_of(alias))
    with closing(connect_read_only(database)) as connection:
        if not has_site_tables(connection):
            return UndoPoint()
    if not has_failed_rehearsal(alias) and (timeline := _complete_timeline(alias)):
        return UndoPoint(timeline)
    if reason := describe_restore_shortage(
        directory, database, restored_bytes, stored=database.stat().st_size
    ):
        raise OperationAborted(
            gettext("There is not enough space for a backup of the current database. %(reason)s")
            % {"reason": reason}
        )
    try:
        check.wait(check_progress)
        file = new_undo_backup(directory)
        index = write_backup(database, file, copy_progress, skip_integrity_check=True)
    except CorruptCopy as error:
        # Do not report the corruption, because the raftnode would go out of service and would then
        # be unable to accept the restore.
        raise OperationAborted(
            gettext("This machine's database is corrupt: %(error)s.") % {"error": error}
        ) from error
    _prune_undo_backups(file)
    return UndoPoint(file=file, file_index=index)


def _prune_undo_backups(newest: Path) -> None:
    older_backups = sorted(undo_backups(newest.parent).keys() - {newest}, reverse=True)
    for backup in older_backups[UNDO_BACKUPS_MAX - 1 :]:
        unsynced.remove(backup)


def find_archive_undo(alias: str, timeline: Timeline, restore_index: int) -> ArchiveUndo:
    """Return the arguments for the command that undoes a restore.

    First wait until the entry that precedes the restore has been archived.
    """
    index = restore_index - 1
    is_archived = False
    has_other_timelines = True
    # The restore has already succeeded, so an archive error must not fail the command.
    with suppress(ArchiveError):
        is_archived = wait_for_archive(alias, timeline, index)
        has_other_timelines = len(open_archive(group_of(alias)).timeline_names()) > 1
    return ArchiveUndo(index, timeline.name if has_other_timelines else "", is_archived)
