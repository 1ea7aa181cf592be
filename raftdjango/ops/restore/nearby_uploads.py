"""Finds the uploads that restored rows refer to, but that the backup or restore point omits.

A project may delete the files long before it commits the deletion of the rows. The databases of a
backup are copied one after another. The logs may also have leaders with different clocks, so a file
can appear to be newer than its row. No single point in time covers these cases, so each such file
is taken from the nearest place that has it: the archive, the current database or another backup.

A later file with the same name may belong to someone else. The search therefore ignores other
sites, and any file that was stored more than `AFTER_MS` after the restored rows.
"""

from __future__ import annotations

import hashlib
import sqlite3
from collections import defaultdict
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from raftdjango.applier import open_for_editing
from raftdjango.archive import ArchiveError, open_archive
from raftdjango.client.local_database import connect_read_only
from raftdjango.conf import get_settings, group_of, main_alias
from raftdjango.fileio.locations import is_alias
from raftdjango.ops.backups.full_disk import reporting_full_disk
from raftdjango.ops.backups.paths import scratch_directory
from raftdjango.ops.backups.replay import Replay, replay_to
from raftdjango.ops.backups.runs.catalog import Catalog
from raftdjango.ops.backups.runs.names import CLUSTER_ID_DIGITS, cluster_of_run, local_cluster_id
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.history.reading import HistoryReader
from raftdjango.ops.history.window import find_window
from raftdjango.ops.restore.source import local_copy
from raftdjango.ops.text.times import format_time
from raftdjango.ops.timelines.restore_points import now_ms
from raftdjango.sql.schema import has_table
from raftdjango.storage.tables import FILE_TABLE, SCHEMA, display_name

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Mapping

    from raftdjango.fileio.progress import ProgressCallback
    from raftdjango.ops.backups.runs.catalog import BackupFile
    from raftdjango.ops.history.window import Window
    from raftdjango.ops.missing_rows.files import Upload
    from raftdjango.ops.restore.listener import SourceListener
    from raftdjango.ops.restore.source import Origin, SourceFile

    Finder = Callable[[sqlite3.Connection, Collection[Upload]], None]
    """A function that adds as many of the uploads as it can to a database."""

BEFORE_MS = 3_600_000
"""How far back the archive is searched. The previous backup has the files from before that."""
AFTER_MS = 10_000
SEARCH_LABEL = "Searching for the deleted files"
_SELECT_FILE = "SELECT * FROM raft_file WHERE bucket = ? AND name = ?"


class UploadSearch:
    """The search for the uploads of one full restore."""

    def __init__(self, origins: Mapping[str, Origin], listener: SourceListener) -> None:
        self._origins = origins
        self._listener = listener
        self.errors: list[str] = []
        """The reasons why some places could not be searched. They never prevent the restore."""

    def fetch(
        self, alias: str, uploads: set[Upload], path: Path, current: Path | None
    ) -> set[Upload]:
        """Add uploads to the prepared file of a database, and return those that were found."""
        absent = uploads
        with _editing(path) as target:
            for find in self._finders(alias, current):
                with self._noting_errors():
                    find(target, absent)
                absent = _absent(target, absent)
                if not absent:
                    break
        return uploads - absent

    def _finders(self, alias: str, current: Path | None) -> Iterator[Finder]:
        origin = self._origins[alias]
        times = [other.time_ms for other in self._origins.values()]
        until_ms = max(times) + AFTER_MS
        # A site is identified by its main database, which is also what names its backups.
        site = self._origins.get(main_alias(), origin).cluster
        is_own = site == (local_cluster_id() or b"").hex()[:CLUSTER_ID_DIGITS]
        if is_own and current and not origin.timeline:
            yield partial(_copy_from_file, current, until_ms)
        if origin.timeline or (is_own and get_settings().archive):
            yield partial(
                _copy_from_archive,
                alias,
                origin,
                (min(times) - BEFORE_MS, until_ms),
                self._listener.step(SEARCH_LABEL),
            )
        for storage, name in self._neighboring_backups(alias, site):
            yield partial(self._copy_from_backup, storage, name, until_ms)

    def _neighboring_backups(self, alias: str, site: str) -> list[tuple[str | None, str]]:
        """Return the storage and the path of the site's next backup, and of its previous backup."""
        origin = self._origins[alias]
        backups = {}
        for storage, directory in _backup_locations(origin):
            with self._noting_errors():
                for file in _backups_of(site, alias, Catalog.open(directory, storage)):
                    backups[file.time_ms] = (storage, str(Path(directory, file.name)))
        later = sorted(time_ms for time_ms in backups if time_ms > origin.time_ms)
        earlier = sorted(time_ms for time_ms in backups if time_ms < origin.time_ms)
        return [backups[time_ms] for time_ms in later[:1] + earlier[-1:]]

    def _copy_from_backup(
        self,
        storage: str | None,
        name: str,
        until_ms: int,
        target: sqlite3.Connection,
        uploads: Collection[Upload],
    ) -> None:
        with local_copy(storage, name, self._listener) as path:
            _copy_from_file(path, until_ms, target, uploads)

    @contextmanager
    def _noting_errors(self) -> Iterator[None]:
        try:
            yield
        except (OperationAborted, ArchiveError, sqlite3.Error) as error:
            self.errors.append(str(error))


def add_nearby_uploads(
    alias: str, file: SourceFile, uploads: Iterable[Upload], progress: ProgressCallback
) -> None:
    """Add any absent uploads to a file that was replayed from the archive. Ignore a backup."""
    origin = file.origin
    if origin is None or not origin.timeline:
        return
    with _editing(file.path) as target:
        if absent := _absent(target, uploads):
            period = (origin.time_ms - BEFORE_MS, origin.time_ms + AFTER_MS)
            _copy_from_archive(alias, origin, period, progress, target, absent)


@contextmanager
def _editing(path: Path) -> Iterator[sqlite3.Connection]:
    with reporting_full_disk(path.parent), open_for_editing(path) as target:
        target.execute("PRAGMA synchronous = OFF")
        for statement in SCHEMA:
            target.execute(statement)
        yield target


def _absent(database: sqlite3.Connection, uploads: Iterable[Upload]) -> set[Upload]:
    return {upload for upload in uploads if not database.execute(_SELECT_FILE, upload).fetchall()}


def _backup_locations(origin: Origin) -> list[tuple[str | None, str]]:
    """Return the storage and the directory of each place that may have the site's backups."""
    locations = []
    if origin.directory is not None:
        locations.append((origin.source.storage, origin.directory))
    if where := get_settings().backups:
        locations.append((str(where), ".") if is_alias(where) else (None, str(where)))
    return list(dict.fromkeys(locations))


def _backups_of(site: str, alias: str, catalog: Catalog) -> Iterator[BackupFile]:
    for file in catalog.files([alias]):
        if (
            site
            and cluster_of_run(file.record.run.name if file.record else file.run_in_name) == site
        ):
            yield file


def _copy_from_file(
    path: Path, until_ms: int, target: sqlite3.Connection, uploads: Collection[Upload]
) -> None:
    with closing(connect_read_only(path)) as source:
        source.execute("BEGIN")
        if not has_table(source, FILE_TABLE):
            return
        for upload in uploads:
            is_old_enough = f"{_SELECT_FILE} AND modified <= ?"
            if source.execute(is_old_enough, (*upload, until_ms / 1000)).fetchall():
                _copy(upload, source, target)


def _copy_from_archive(
    alias: str,
    origin: Origin,
    period: tuple[int, int],
    progress: ProgressCallback,
    target: sqlite3.Connection,
    uploads: Collection[Upload],
) -> None:
    since_ms, until_ms = period
    window = find_window(
        alias,
        open_archive(group_of(alias), origin.source.archive),
        origin.timeline,
        since=format_time(since_ms),
        until=format_time(until_ms) if until_ms < now_ms() else None,
    )
    _copy_all(window, _find_last_indexes(window, uploads, progress), target)


def _find_last_indexes(
    window: Window, uploads: Iterable[Upload], progress: ProgressCallback
) -> dict[Upload, int]:
    """Return a log index at which the last version of each upload in the window existed."""
    uploads_by_key = {(FILE_TABLE, display_name(*upload)): upload for upload in uploads}
    indexes = {}
    with scratch_directory() as directory:
        reader = HistoryReader(window.timeline, directory)
        for change in reader.changes(window.after, window.last, progress):
            for key in change.counts_by_row_name.keys() & uploads_by_key.keys():
                count = change.counts_by_row_name[key]
                is_deleted = count.deleted > count.inserted
                indexes[uploads_by_key[key]] = change.index - 1 if is_deleted else change.index
    return indexes


def _copy_all(window: Window, indexes: dict[Upload, int], target: sqlite3.Connection) -> None:
    timeline = window.timeline
    # A replay cannot pass a restore or a gap, but a base backup follows each of them.
    uploads_by_base = defaultdict(list)
    for upload in sorted(indexes, key=indexes.__getitem__):
        uploads_by_base[timeline.bases_for(indexes[upload])[0].last].append(upload)
    for uploads in uploads_by_base.values():
        with scratch_directory() as directory:
            path = directory / "uploads.sqlite3"
            replay_to(timeline, indexes[uploads[0]], path)
            with closing(Replay(path)) as replay:
                for upload in uploads:
                    replay.advance(timeline, indexes[upload])
                    _copy(upload, replay.connection, target)


def _copy(upload: Upload, source: sqlite3.Connection, target: sqlite3.Connection) -> None:
    """Copy a file completely or not at all. Its source has not had an integrity check."""
    with target:
        target.execute("BEGIN")
        for file in source.execute(_SELECT_FILE, upload).fetchall():
            _, _, content, _, sha256, _, _ = file
            digest = hashlib.sha256()
            for start, data in source.execute(
                "SELECT start, data FROM raft_file_piece WHERE content = ? ORDER BY start",
                [content],
            ):
                digest.update(data)
                target.execute(
                    "INSERT OR IGNORE INTO raft_file_piece VALUES (?, ?, ?)", (content, start, data)
                )
            if digest.hexdigest() != sha256:
                target.rollback()
                return
            target.execute("DELETE FROM raft_file_unused WHERE content = ?", [content])
            target.execute("INSERT INTO raft_file VALUES (?, ?, ?, ?, ?, ?, ?)", file)
