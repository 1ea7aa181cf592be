"""Finds the uploads that restored rows refer to, but that the backup or restore point omits.

A project may delete the files long before it commits the deletion of the rows. The databases of a
backup are copied one after another. The logs may also have leaders with different clocks, so a file
can appear to be newer than its row. No single point in time covers these cases, so each such file
is taken from the nearest place that has it: the archive, the current database or another backup.

Django reuses a name as soon as it is free, so another file with the same name may belong to someone
else. A missing file is better than a wrong file. The archive shows which version of a file the rows
referred to, and any other place counts only if the same row refers to the file there.
"""

from __future__ import annotations

import hashlib
import math
import sqlite3
from collections import defaultdict
from contextlib import ExitStack, closing, contextmanager
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.backends.node_client.local_database import connect_read_only
from raftdjango.conf import get_settings, group_of, main_alias
from raftdjango.formats.archive import ArchiveError, open_archive
from raftdjango.formats.archive.writing import is_restore
from raftdjango.formats.sql.schema import has_table
from raftdjango.node.applier import open_for_editing
from raftdjango.ops.backups.catalog import Catalog
from raftdjango.ops.backups.full_disk import reporting_full_disk
from raftdjango.ops.backups.manifest import CLUSTER_ID_DIGITS, local_cluster_id
from raftdjango.ops.backups.paths import scratch_directory
from raftdjango.ops.backups.replay import Replay, replay_to
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.history.changes import Source
from raftdjango.ops.history.commits import Meter, is_commit, read_entries
from raftdjango.ops.history.counting import Tally
from raftdjango.ops.history.window import catch_up, find_window
from raftdjango.ops.history.writes import Outline
from raftdjango.ops.restore.source import local_copy
from raftdjango.ops.text.times import format_time
from raftdjango.ops.timelines.restore_points import now_ms
from raftdjango.storage.tables import FILE_TABLE, SCHEMA
from raftdjango.utils.files.locations import is_alias

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence

    from raftdjango.formats.entries.feed import FeedEntry
    from raftdjango.formats.sql.values import Row
    from raftdjango.ops.history.window import Window
    from raftdjango.ops.missing_rows.files import Upload
    from raftdjango.ops.restore.listener import SourceListener
    from raftdjango.ops.restore.source import Origin, SourceFile
    from raftdjango.utils.files.progress import ProgressCallback

    Finder = Callable[[sqlite3.Connection, Collection[Upload]], None]
    """A function that adds as many of the uploads as it can to a database."""
    Opener = Callable[[str], Path | None]
    """A function that returns a neighbor's file for a database, if the neighbor has such a file."""
    Neighbor = Mapping[str, tuple[str | None, str]]
    """Another state of the site, as the storage and the path of each database."""

BEFORE_MS = 3_600_000
"""How far back the archive is searched. The previous backup has the files from before that."""
AFTER_MS = 10_000
"""How much newer than its row a file can appear to be."""
CLOCK_SKEW_MS = 1000
"""A file that is newer than the rows by more than this cannot displace an earlier version."""
SEARCH_LABEL = "Searching for the deleted files"
_SELECT_FILE = "SELECT * FROM raft_file WHERE bucket = ? AND name = ?"


class UploadSearch:
    """The search for the uploads of one full restore."""

    def __init__(
        self,
        origins: Mapping[str, Origin],
        current: Mapping[str, Path],
        find_owned: Callable[[Opener], set[Upload]],
        listener: SourceListener,
    ) -> None:
        """`find_owned` returns the missing uploads to which the same rows refer in a neighbor."""
        self._origins = origins
        self._current = current
        self._find_owned = find_owned
        self._listener = listener
        self.errors: list[str] = []
        """The reasons why some places could not be searched. They never prevent the restore."""

    def fetch(self, alias: str, uploads: set[Upload], path: Path) -> set[Upload]:
        """Add uploads to the prepared file of a database, and return those that were found."""
        absent = uploads
        with _editing(path) as target:
            for find in self._finders(alias):
                with self._noting_errors():
                    find(target, absent)
                absent = _absent(target, absent)
                if not absent:
                    break
        return uploads - absent

    def _finders(self, alias: str) -> Iterator[Finder]:
        origin = self._origins[alias]
        # The main database identifies a site, and names its backups.
        rows = self._origins.get(main_alias(), origin)
        is_own = rows.cluster == (local_cluster_id() or b"").hex()[:CLUSTER_ID_DIGITS]
        if is_own:
            current = {name: (None, str(path)) for name, path in self._current.items()}
            yield partial(self._copy_from_neighbor, current, alias, rows.time_ms)
        if origin.timeline or (is_own and get_settings().archive):
            progress = self._listener.step(SEARCH_LABEL)
            yield partial(_copy_from_archive, alias, origin, rows.time_ms, progress)
        for neighbor in self._neighboring_backups(alias, rows.cluster):
            yield partial(self._copy_from_neighbor, neighbor, alias, rows.time_ms)

    def _neighboring_backups(self, alias: str, site: str) -> list[Neighbor]:
        """Return the site's next backup and its previous backup."""
        origin = self._origins[alias]
        backups: dict[int, Neighbor] = {}
        for storage, directory in _backup_locations(origin):
            with self._noting_errors():
                backups |= _list_backups(site, alias, storage, directory)
        later = sorted(time_ms for time_ms in backups if time_ms > origin.time_ms)
        earlier = sorted(time_ms for time_ms in backups if time_ms < origin.time_ms)
        return [backups[time_ms] for time_ms in later[:1] + earlier[-1:]]

    def _copy_from_neighbor(
        self,
        neighbor: Neighbor,
        alias: str,
        rows_time_ms: int,
        target: sqlite3.Connection,
        uploads: Collection[Upload],
    ) -> None:
        with ExitStack() as downloads:

            @cache
            def open_file(name: str) -> Path | None:
                if name not in neighbor:
                    return None
                return downloads.enter_context(local_copy(*neighbor[name], self._listener))

            owned = self._find_owned(open_file).intersection(uploads)
            if owned and (path := open_file(alias)):
                _copy_from_file(path, rows_time_ms + AFTER_MS, target, owned)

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
            _copy_from_archive(alias, origin, origin.time_ms, progress, target, absent)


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


def _list_backups(
    site: str, alias: str, storage: str | None, directory: str
) -> dict[int, Neighbor]:
    """Return a site's runs by the time of their backup of a database."""
    runs = Catalog.open(directory, storage).backups()
    return {
        run.files[alias].time_ms: {
            name: (storage, str(Path(directory, file.name))) for name, file in run.files.items()
        }
        for run in runs
        if site and run.cluster == site and alias in run.files
    }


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
    rows_time_ms: int,
    progress: ProgressCallback,
    target: sqlite3.Connection,
    uploads: Collection[Upload],
) -> None:
    until_ms = rows_time_ms + AFTER_MS
    window = find_window(
        alias,
        open_archive(group_of(alias), origin.source.archive),
        origin.timeline,
        since=format_time(min(origin.time_ms, rows_time_ms) - BEFORE_MS),
        until=format_time(until_ms) if until_ms < now_ms() else None,
    )
    if window.is_open_ended:
        window = catch_up(alias, window, Source(origin.source.archive, origin.timeline))
    if spans := window.timeline.spans():  # No file can be read from before the first base backup.
        window = window._replace(after=max(window.after, spans[0].first))
    indexes = {
        upload: index
        for upload, events in _read_events(window, uploads, rows_time_ms, progress).items()
        if (index := choose_version(events, rows_time_ms))
    }
    _copy_all(window, indexes, target)


class FileEvent(NamedTuple):
    """A log entry that stored, replaced or deleted a file."""

    log_index: int
    time_ms: int
    existed_before: bool
    exists_after: bool


def _read_events(
    window: Window, uploads: Iterable[Upload], rows_time_ms: int, progress: ProgressCallback
) -> dict[Upload, list[FileEvent]]:
    uploads_by_key: dict[Row, Upload] = {tuple(upload): upload for upload in uploads}
    events: dict[Upload, list[FileEvent]] = defaultdict(list)
    entries = read_entries(window.timeline, window.after + 1, window.last, gaps=[])
    for entry in filter(is_commit, Meter(progress, window.last - window.after)(entries)):
        # On the other side of a restore, the same names may belong to other rows.
        if is_restore(entry):
            if entry.time_ms > rows_time_ms:
                break
            events.clear()
        for key, verb in _file_verbs(entry).items():
            if verb and key in uploads_by_key:
                event = FileEvent(entry.index, entry.time_ms, verb != "INSERT", verb != "DELETE")
                events[uploads_by_key[key]].append(event)
    return events


def _file_verbs(entry: FeedEntry) -> Mapping[Row, str]:
    outline = Outline.of(entry)
    tally = Tally(keys_max=math.inf)
    if any(table.name == FILE_TABLE for table in outline.header.tables):
        tally.add(outline)
    return tally.verbs_by_key(FILE_TABLE)


def choose_version(events: Sequence[FileEvent], rows_time_ms: int) -> int | None:
    """Return a log index that has the version of a file to which the rows referred, if known."""
    earlier = [event for event in events if event.time_ms <= rows_time_ms]
    later = events[len(earlier) :]
    if not earlier:
        return later[0].log_index - 1 if later[0].existed_before else later[0].log_index
    if earlier[-1].exists_after:
        return earlier[-1].log_index
    # The rows refer either to the deleted file, or to a new file that only appears to be later.
    if later and later[0].time_ms - rows_time_ms <= CLOCK_SKEW_MS:
        return None
    return earlier[-1].log_index - 1


def _copy_all(window: Window, indexes: dict[Upload, int], target: sqlite3.Connection) -> None:
    timeline = window.timeline
    # A replay cannot pass a restore or a gap, but a base backup follows each of them.
    uploads_by_base = defaultdict(list)
    for upload in sorted(indexes, key=indexes.__getitem__):
        bases = timeline.bases_for(indexes[upload])
        uploads_by_base[bases[0].last if bases else 0].append(upload)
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
