"""Provides the data of a `Source` as one ordinary SQLite file per database."""

from __future__ import annotations

import os
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.archive import ArchiveError, open_archive
from raftdjango.conf import group_of
from raftdjango.ops.backups.mixed_marker import check_not_mixed
from raftdjango.ops.backups.nightly_files import newest_file
from raftdjango.ops.backups.paths import database_backup_path, scratch_directory
from raftdjango.ops.backups.replay import back_up_as_of, describe_skipped_files
from raftdjango.ops.backups.storage import downloaded, find_storage
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.site_databases import excludable_aliases
from raftdjango.ops.timelines import restore_points
from raftdjango.ops.timelines.resolver import Scope, TimelineResolver

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftdjango.ops.restore.listener import SourceListener
    from raftdjango.ops.restore.request import Source


class SourceFile(NamedTuple):
    """A local SQLite file with the data for one database."""

    path: Path
    name: str
    """The label for the source in messages: either the backup's file name or a log index."""
    time_ms: int | None = None
    """The point in time, if the file was replayed from the archive."""


class SourceReader:
    """Reads the source of a command, using the same site and point in time for all databases."""

    def __init__(self, source: Source, scope: Scope, all_aliases: Sequence[str] = ()) -> None:
        """Choose a site from the archive, or choose a file for each database from a directory.

        Pass `all_aliases` if the command covers all databases. `source.file` is then a directory.
        """
        self._source = source
        self._covers_all_databases = bool(all_aliases)
        self._started_ms = restore_points.now_ms()
        self._resolver = self._create_resolver(scope)
        self._files_by_alias: dict[str, str] = {}
        if source.file and all_aliases:
            if source.storage is None:
                check_not_mixed(Path(source.file))
            for alias in all_aliases:
                self._files_by_alias[alias] = str(self._find_file(Path(source.file), alias))

    @contextmanager
    def open(self, alias: str, listener: SourceListener) -> Iterator[SourceFile]:
        """Yield the file for a database. A downloaded or replayed file is deleted afterwards."""
        is_excludable = self._covers_all_databases and alias in excludable_aliases()
        advice = (
            f"If the database {alias} was added to the site after the backup or restore point, "
            f"run the command again with --exclude {alias}."
        )
        with ExitStack() as resources:
            try:
                file = resources.enter_context(self._open(alias, listener))
            except (OperationAborted, ArchiveError) as error:
                if not is_excludable:
                    raise
                raise OperationAborted(f"{error}\n{advice}") from error
            if is_excludable and not os.path.exists(file.path):  # noqa: PTH110
                raise OperationAborted(f"{file.name} does not exist or is not accessible. {advice}")
            yield file

    @contextmanager
    def _open(self, alias: str, listener: SourceListener) -> Iterator[SourceFile]:
        source = self._source
        if source.as_of:
            with scratch_directory() as directory:
                path = directory / "as-of.sqlite3"
                point = self.replay(alias, path, listener)
                time_ms = point.requested_ms or point.position.time_ms
                yield SourceFile(path, f"log index {point.position.index}", time_ms)
            return
        name = self._files_by_alias.get(alias, source.file)
        assert name is not None
        if source.storage is None:
            yield SourceFile(Path(name), name)
            return
        progress = listener.step("Downloading the file")
        with downloaded(find_storage(source.storage), name, progress) as path:
            yield SourceFile(path, name)

    def replay(
        self, alias: str, path: Path, listener: SourceListener
    ) -> restore_points.RestorePoint:
        """Rebuild the database as of the `--as-of` restore point, and write it to `path`."""
        assert self._source.as_of
        archive = open_archive(group_of(alias), self._source.archive)
        point = restore_points.find_restore_point(
            alias, archive, self._resolver, self._source.as_of, self._started_ms
        )
        if self._covers_all_databases and self._resolver.is_secondary(alias):
            # `--timeline` selects a whole site, so list alternatives only for the main database.
            point = point._replace(other_timelines=[])
        listener.restore_point_found(alias, point)
        timeline = point.position.timeline
        unpack_progress = listener.step("Unpacking the base backup")
        back_up_as_of(
            timeline,
            point.position.index,
            path,
            unpack_progress,
            listener.step("Replaying the log"),
        )
        listener.archive_replayed(alias, describe_skipped_files(timeline))
        return point

    def _create_resolver(self, scope: Scope) -> TimelineResolver:
        source = self._source
        if source.as_of and scope is not Scope.DATABASE:
            target = restore_points.parse_target(source.as_of, self._started_ms)
            # A log index is specific to one database, so it cannot be used to choose a site.
            if target.index is None:
                is_now = target.time_ms == self._started_ms
                return TimelineResolver(
                    scope,
                    timeline_name=source.timeline,
                    archive_location=source.archive,
                    time_ms=None if is_now else target.time_ms,
                )
        return TimelineResolver(Scope.DATABASE, timeline_name=source.timeline)

    def _find_file(self, directory: Path, alias: str) -> Path:
        """Return the file written by `backup --all`, falling back to the newest nightly backup."""
        file = database_backup_path(directory, alias)
        # Unlike `Path.exists()`, `os.path.exists()` does not raise on errors such as EACCES.
        if self._source.storage is not None or os.path.exists(file):  # noqa: PTH110
            return file
        return newest_file(directory, group_of(alias)) or file
