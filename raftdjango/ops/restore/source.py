"""Provides the data of a `Source` as one ordinary SQLite file per database."""

from __future__ import annotations

import os
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, Protocol

from raftdjango.conf import group_of
from raftdjango.formats.archive import ArchiveError, open_archive
from raftdjango.ops.backups.catalog import describe_file
from raftdjango.ops.backups.manifest import CLUSTER_ID_DIGITS
from raftdjango.ops.backups.paths import scratch_directory
from raftdjango.ops.backups.replay import back_up_as_of, describe_skipped_files
from raftdjango.ops.backups.storage import downloaded, find_storage
from raftdjango.ops.errors import OperationAborted, OutOfSpace
from raftdjango.ops.restore.backup_files import ChosenFiles, with_default_location
from raftdjango.ops.site_databases import excludable_aliases
from raftdjango.ops.timelines import restore_points
from raftdjango.ops.timelines.resolver import Scope, TimelineResolver

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftdjango.ops.restore.listener import SourceListener
    from raftdjango.ops.restore.request import Source


class Origin(NamedTuple):
    """Where and when the data of a file comes from, for finding what the file omits."""

    source: Source
    time_ms: int
    cluster: str
    """The first digits of the cluster's id, or "" if they are not known."""
    timeline: str = ""
    """The timeline from which the file was replayed, or "" for a backup."""
    directory: str | None = None
    """The directory of backups from which the file was chosen."""
    log_index: int = 0
    """The log index up to which `timeline` was replayed."""
    omissions: str = ""
    """What the whole site is missing because its latest data cannot be rebuilt, or ""."""


class SourceFile(NamedTuple):
    """A local SQLite file with the data for one database."""

    path: Path
    name: str
    """The label for the source in messages: either the backup's file name or a log index."""
    origin: Origin | None = None
    """This is None for a file that does not record its time."""

    @property
    def time_ms(self) -> int | None:
        """The time of the file's data, if it is known."""
        return self.origin.time_ms if self.origin else None


def _replayed_file(source: Source, point: restore_points.RestorePoint, path: Path) -> SourceFile:
    """Describe a file that has been replayed from the archive up to a restore point."""
    timeline = point.position.timeline.name
    time_ms = point.requested_ms or point.position.time_ms
    origin = Origin(
        source,
        time_ms,
        timeline[:CLUSTER_ID_DIGITS],
        timeline,
        log_index=point.position.index,
        omissions=point.omissions,
    )
    return SourceFile(path, f"log index {point.position.index}", origin)


def local_copy(
    storage: str | None, name: str, listener: SourceListener
) -> AbstractContextManager[Path]:
    """Return a context that provides a backup as a local file."""
    if storage is None:
        return nullcontext(Path(name))
    return downloaded(find_storage(storage), name, listener.step("Downloading the file"))


class Reader(Protocol):
    """Provides the data of a new cluster."""

    def open(self, alias: str, listener: SourceListener) -> AbstractContextManager[SourceFile]:
        """Return a context that provides the file for a database."""


class SourceReader:
    """Reads the source of a command, using the same site and point in time for all databases."""

    def __init__(self, source: Source, scope: Scope, all_aliases: Sequence[str] = ()) -> None:
        """Choose a site from the archive, or choose a file for each database from a directory.

        Pass `all_aliases` if the command covers all databases. `source.file` is then a directory.
        """
        source = with_default_location(source)
        self._source = source
        self._covers_all_databases = bool(all_aliases)
        self._started_ms = restore_points.now_ms()
        self._resolver = self._create_resolver(scope)
        self._chosen = ChosenFiles(source, all_aliases) if source.file and all_aliases else None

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
                if not is_excludable or isinstance(error, OutOfSpace):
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
                yield _replayed_file(source, self.replay(alias, path, listener), path)
            return
        if self._chosen is None and (source.run or source.newest_files):
            self._chosen = ChosenFiles(source, [alias])
        name = self._chosen.name(alias) if self._chosen else source.file
        assert name is not None
        with local_copy(source.storage, name, listener) as path:
            yield SourceFile(path, name, self._identify(alias, name, path, listener))

    def _identify(
        self, alias: str, name: str, path: Path, listener: SourceListener
    ) -> Origin | None:
        """Report the age of a file, and check that it is still the file that was chosen."""
        chosen = None
        if self._chosen:
            self._chosen.check(alias, path)
            chosen = self._chosen.files.get(alias)
        file = chosen if chosen and chosen.sha256 else describe_file(path) or chosen
        if file is None:
            return None
        listener.backup_selected(alias, name, file.time_ms, is_time_known=file.is_time_known)
        if not file.is_time_known:
            return None
        directory = self._source.file if self._chosen else str(Path(name).parent)
        return Origin(self._source, file.time_ms, file.cluster, directory=directory)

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
                    excluded_aliases=source.excluded_aliases,
                )
        return TimelineResolver(Scope.DATABASE, timeline_name=source.timeline)
