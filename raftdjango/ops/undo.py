"""Makes sure that a restore can be undone: by the archive, or else by a backup made before it.

That backup lacks the writes that come after its copy has begun. So nothing but the copy comes
between then and the restore: SQLite checks the database before it is copied, and not the copy.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing, suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING, NamedTuple

from django.utils.translation import gettext

from raftdjango.archive import ArchiveError, open_archive
from raftdjango.client.local_database import connect_read_only
from raftdjango.conf import database_path, get_settings, group_of
from raftdjango.data_dir import layout
from raftdjango.files.progress import no_progress
from raftdjango.node.database.damage import check_file
from raftdjango.node.database.uploads import space_problem
from raftdjango.ops.as_of import wait_for_archive
from raftdjango.ops.backup import write_backup
from raftdjango.ops.errors import CommandRefused
from raftdjango.ops.own_entries import check_are_own
from raftdjango.ops.parallel import start_threads
from raftdjango.ops.plain_sqlite import DamagedCopy
from raftdjango.ops.timelines import own_timeline
from raftdjango.system_tables.schema import project_tables_and_views

if TYPE_CHECKING:
    from concurrent.futures import Future
    from pathlib import Path

    from raftdjango.archive import Timeline
    from raftdjango.files.progress import Progress

FILES_KEPT = 3
"""Restores that a script repeats must not fill the disk."""


class WayBack(NamedTuple):
    """Where the database from before a restore is kept: in a timeline or a file, unless empty."""

    timeline: Timeline | None = None
    file: Path | None = None
    file_index: int = 0
    """The log index that the file shows."""


class DatabaseCheck:
    """SQLite's check of this machine's database. A thread makes it, beside that of the new file."""

    def __init__(self, alias: str) -> None:
        self._database = database_path(alias)
        self._finding: Future[str] | None = None
        self._progress: Progress = no_progress
        self._is_closed = False

    def begin(self) -> Future[str]:
        """Begin the check, unless that has been done."""
        if self._finding is None:
            (self._finding,) = start_threads(self._check, [self._database])
        return self._finding

    def wait(self, progress: Progress) -> None:
        """Wait for the check, and raise `DamagedCopy` or `CommandRefused` unless it has passed."""
        self._progress = progress
        try:
            finding = self.begin().result()
        except (sqlite3.Error, OSError) as error:
            raise CommandRefused(
                gettext("This machine's database could not be checked: %(error)s.")
                % {"error": error}
            ) from error
        if finding:
            raise DamagedCopy(finding)

    def close(self) -> None:
        """Have the thread give up soon. Its snapshot makes SQLite's write-ahead log grow."""
        self._is_closed = True

    def _check(self, database: Path) -> str:
        return check_file(database, self._on_progress)

    def _on_progress(self, done: int, total: int) -> None:
        if self._is_closed:
            raise InterruptedError("the restore has ended")
        self._progress(done, total)


def _archive_with_all(alias: str) -> Timeline | None:
    """Return the cluster's timeline, if the archive keeps up with this machine."""
    with suppress(ArchiveError, CommandRefused):
        timeline = own_timeline(alias, open_archive(group_of(alias)))
        if timeline is not None and wait_for_archive(alias, timeline):
            check_are_own(alias, timeline, timeline.end.last)
            return timeline
    return None


def keep_way_back(
    alias: str, restored_bytes: int, check: DatabaseCheck, checking: Progress, copying: Progress
) -> WayBack:
    """Call this just before a restore. Raise `CommandRefused` if it could not be undone."""
    database, folder = database_path(alias), get_settings().group_dir(group_of(alias))
    with closing(connect_read_only(database)) as connection:
        if not project_tables_and_views(connection):
            return WayBack()
    if timeline := _archive_with_all(alias):
        return WayBack(timeline)
    if why := space_problem(folder, database, restored_bytes, stored=database.stat().st_size):
        raise CommandRefused(gettext("There is no room for a backup: %(why)s.") % {"why": why})
    try:
        check.wait(checking)
        file = folder / layout.UNDO_BACKUP.format(f"{datetime.now(UTC):%Y%m%dT%H%M%S%f}")
        index = write_backup(database, file, copying, is_checked=True)
    except DamagedCopy as damage:
        # A raftnode that is told of the damage leaves service, and then takes no restore.
        raise CommandRefused(
            gettext("This machine's database is damaged: %(wrong)s.") % {"wrong": damage}
        ) from damage
    earlier = sorted(set(folder.glob(layout.UNDO_BACKUP.format("*"))) - {file}, reverse=True)
    for old in earlier[FILES_KEPT - 1 :]:
        old.unlink()
    return WayBack(file=file, file_index=index)
