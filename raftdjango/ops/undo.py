"""Makes sure that a restore can be undone: by the archive, or else by a backup made before it."""

from __future__ import annotations

from contextlib import closing, suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING, NamedTuple

from django.utils.translation import gettext

from raftdjango.archive import ArchiveError, open_archive
from raftdjango.client.local_database import connect_read_only
from raftdjango.conf import database_path, get_settings, group_of
from raftdjango.node.database.uploads import space_problem
from raftdjango.ops.as_of import wait_for_archive
from raftdjango.ops.backup import write_backup
from raftdjango.ops.errors import CommandRefused
from raftdjango.ops.own_entries import check_are_own
from raftdjango.ops.plain_sqlite import DamagedCopy
from raftdjango.ops.timelines import own_timeline
from raftdjango.system_tables.schema import project_tables_and_views

if TYPE_CHECKING:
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


def _archive_with_all(alias: str) -> Timeline | None:
    """Return the cluster's timeline, if the archive keeps up with this machine."""
    with suppress(ArchiveError, CommandRefused):
        timeline = own_timeline(alias, open_archive(group_of(alias)))
        if timeline is not None and wait_for_archive(alias, timeline):
            check_are_own(alias, timeline, timeline.end.last)
            return timeline
    return None


def keep_way_back(alias: str, restored_bytes: int, progress: Progress) -> WayBack:
    """Call this just before a restore. Raise `CommandRefused` if it could not be undone."""
    database, folder = database_path(alias), get_settings().group_dir(group_of(alias))
    with closing(connect_read_only(database)) as connection:
        if not project_tables_and_views(connection):
            return WayBack()
    if timeline := _archive_with_all(alias):
        return WayBack(timeline)
    if why := space_problem(folder, database, restored_bytes, stored=database.stat().st_size):
        raise CommandRefused(gettext("There is no room for a backup: %(why)s.") % {"why": why})
    file = folder / f"before-restore-{datetime.now(UTC):%Y%m%dT%H%M%S%f}.sqlite3"
    try:
        index = write_backup(database, file, progress)
    except DamagedCopy as damage:
        # A raftnode that is told of the damage leaves service, and then takes no restore.
        raise CommandRefused(
            gettext("This machine's database is damaged: %(wrong)s.") % {"wrong": damage}
        ) from damage
    earlier = sorted(set(folder.glob("before-restore-*.sqlite3")) - {file}, reverse=True)
    for old in earlier[FILES_KEPT - 1 :]:
        old.unlink()
    return WayBack(file=file, file_index=index)
