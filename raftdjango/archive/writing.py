"""Adds segments and bases to a timeline."""

from __future__ import annotations

import gzip
import io
from pathlib import Path
from typing import IO, TYPE_CHECKING

from django.core.files.storage import FileSystemStorage

from raftdjango.archive import files
from raftdjango.archive.errors import ArchiveError, ArchiveFileCorrupt
from raftdjango.archive.files import ArchiveFile
from raftdjango.entries import Restore, decode_command
from raftdjango.fileio.locations import CHUNK_BYTES, get_storage, is_alias, open_location
from raftdjango.fileio.privacy import PUBLIC_STORAGES, why_public

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from raftdjango.archive.timeline import Timeline
    from raftdjango.entries.feed import FeedEntry
    from raftdjango.fileio.locations import Location

RESTORE_BYTES_MAX = 128
"""No `Restore` command is longer, so longer commands need not be decoded to find one."""
_RESTORE_FIELD = b"\x62\x22\x0a\x20"
"""How the field `restore` of a command begins, with its digest of 32 bytes."""
ENTRY_OVERHEAD_BYTES = 200
"""What an entry counts for in a segment besides its command, for the memory that it takes."""


def open_private_location(where: str | Path) -> Location:
    """Return the place to write to. Refuse one that visitors of the site can see."""
    if not is_alias(where) and not Path(where).is_absolute():
        raise ArchiveError(f"{where} is neither an alias in STORAGES nor an absolute path.")
    if where in PUBLIC_STORAGES:
        reason = "holds what visitors of the site can see"
    else:
        reason = why_public(
            get_storage(str(where)) if is_alias(where) else FileSystemStorage(where)
        )
    if reason:
        raise ArchiveError(f"The archive has passwords and sessions, but {where} {reason}.")
    return open_location(where)


def is_restore(entry: FeedEntry) -> bool:
    """Return whether the entry has replaced the database by a file."""
    command = entry.command or b""
    return (
        len(command) <= RESTORE_BYTES_MAX
        and _RESTORE_FIELD in command
        and entry.is_applied
        and isinstance(decode_command(command).body, Restore)
    )


def in_segments(entries: Iterable[FeedEntry]) -> Iterator[list[FeedEntry]]:
    """Cut consecutive entries into segments. A restore ends its segment, whose name tells of it."""
    segment: list[FeedEntry] = []
    size = 0
    for entry in entries:
        segment.append(entry)
        size += len(entry.command or b"") + ENTRY_OVERHEAD_BYTES
        if size >= files.SEGMENT_BYTES or is_restore(entry):
            yield segment
            segment, size = [], 0
    if segment:
        yield segment


def write_segment(
    timeline: Timeline,
    entries: Sequence[FeedEntry],
    *,
    after_ms: int,
    machine: str,
    directory: str = files.RECENT,
) -> ArchiveFile:
    """Store one result of `in_segments`. `after_ms` is as for `encode_segment`."""
    file, last = io.BytesIO(files.encode_segment(entries, after_ms)), entries[-1]
    times = [each.time_ms for each in entries]
    piece = ArchiveFile(
        entries[0].index,
        last.index,
        min(times),
        max(times),
        last.cluster_ms,
        files.checksum(file),
        files.in_names(machine),
        files.RESTORE if is_restore(last) else files.ENTRIES,
    )
    return _save(timeline, directory, piece, file)


def write_base(
    timeline: Timeline,
    database: IO[bytes],
    scratch: IO[bytes],
    *,
    entry: FeedEntry,
    machine: str,
    pause: Callable[[], object] = lambda: None,
) -> ArchiveFile:
    """Store a database that is as of `entry`, and read it back to check it.

    `scratch` is an empty file for the compressed data. `pause` is called often, and may raise.
    """
    with gzip.GzipFile("", "wb", files.GZIP_LEVEL, scratch, mtime=0) as packed:
        while data := database.read(CHUNK_BYTES):
            packed.write(data)
            pause()
    piece = ArchiveFile(
        entry.index,
        entry.index,
        entry.time_ms,
        entry.time_ms,
        entry.cluster_ms,
        files.checksum(scratch),
        files.in_names(machine),
        files.BASE,
    )
    piece = _save(timeline, files.BASES, piece, scratch)
    try:
        timeline.check(piece)
    except ArchiveFileCorrupt:
        timeline.place.delete(piece.name)  # Other nodes would take it for a base.
        raise
    return piece


def _save(timeline: Timeline, directory: str, piece: ArchiveFile, file: IO[bytes]) -> ArchiveFile:
    path = f"{timeline.path}/{directory}/"
    name = timeline.place.save(path + piece.file_name, file)
    saved = files.parse_name(name)
    if saved is None or not name.startswith(path) or saved._replace(name="") != piece:
        timeline.place.delete(name)
        raise ArchiveError(
            f"Cannot write to {timeline.place.label}: it has renamed {piece.file_name} to {name}, "
            "and the archive needs its names. Use a storage that keeps them."
        )
    return saved
