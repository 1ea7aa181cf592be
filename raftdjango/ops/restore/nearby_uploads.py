"""Finds the uploads that restored rows refer to, but that did not exist at the restore point.

A row and its file are written in separate transactions, and usually in separate logs. A project may
delete the files long before it commits the deletion of the rows. The logs may also have leaders
with different clocks, so a file can appear to be newer than its row. No single restore point covers
these cases, so each such file is taken from the last nearby log position at which it existed.
"""

from __future__ import annotations

from collections import defaultdict
from contextlib import closing
from typing import TYPE_CHECKING

from raftdjango.applier import open_for_editing
from raftdjango.archive import open_archive
from raftdjango.conf import group_of
from raftdjango.ops.backups.full_disk import reporting_full_disk
from raftdjango.ops.backups.paths import scratch_directory
from raftdjango.ops.backups.replay import Replay, replay_to
from raftdjango.ops.history.reading import HistoryReader
from raftdjango.ops.history.window import find_window
from raftdjango.ops.text.times import format_time
from raftdjango.ops.timelines.restore_points import now_ms
from raftdjango.storage.tables import FILE_TABLE, SCHEMA, display_name

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Iterable

    from raftdjango.fileio.progress import ProgressCallback
    from raftdjango.ops.history.window import Window
    from raftdjango.ops.missing_rows.files import Upload
    from raftdjango.ops.restore.source import SourceFile

BEFORE_MS = 3_600_000
AFTER_MS = 10_000
"""This is short, because a later file with the same name may belong to someone else."""
_SELECT_FILE = "SELECT * FROM raft_file WHERE bucket = ? AND name = ?"


def add_nearby_uploads(
    alias: str,
    file: SourceFile,
    uploads: Iterable[Upload],
    archive: str | None,
    progress: ProgressCallback,
) -> None:
    """Add any absent uploads to a file that was replayed from the archive. Ignore a backup."""
    if file.time_ms is None:
        return
    with reporting_full_disk(file.path.parent), open_for_editing(file.path) as target:
        target.execute("PRAGMA synchronous = OFF")
        for statement in SCHEMA:
            target.execute(statement)
        absent = [
            upload for upload in uploads if not target.execute(_SELECT_FILE, upload).fetchall()
        ]
        if not absent:
            return
        until_ms = file.time_ms + AFTER_MS
        window = find_window(
            alias,
            open_archive(group_of(alias), archive),
            file.timeline,
            since=format_time(file.time_ms - BEFORE_MS),
            until=format_time(until_ms) if until_ms < now_ms() else None,
        )
        _copy_all(window, _find_last_indexes(window, absent, progress), target)


def _find_last_indexes(
    window: Window, uploads: list[Upload], progress: ProgressCallback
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
    chunks = source.execute(
        "SELECT content, start, data FROM raft_file JOIN raft_file_piece USING (content)"
        " WHERE bucket = ? AND name = ?",
        upload,
    )
    target.executemany("INSERT OR IGNORE INTO raft_file_piece VALUES (?, ?, ?)", chunks)
    target.executemany(
        "INSERT INTO raft_file VALUES (?, ?, ?, ?, ?, ?, ?)", source.execute(_SELECT_FILE, upload)
    )
