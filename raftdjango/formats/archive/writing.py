"""Write segments and base backups to a timeline."""

from __future__ import annotations

import gzip
import io
from typing import IO, TYPE_CHECKING, NoReturn

from raftdjango.formats.archive import files
from raftdjango.formats.archive.errors import ArchiveError, ArchiveFileCorrupt, FileLeftBehind
from raftdjango.formats.archive.files import ArchiveFile
from raftdjango.formats.entries import Restore, decode_command
from raftdjango.utils.files.locations import CHUNK_BYTES

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from raftdjango.formats.archive.timeline import Timeline
    from raftdjango.formats.entries.feed import FeedEntry

RESTORE_BYTES_MAX = 128
"""Maximum size of an encoded `Restore` command.

A longer command cannot be a restore, so there is no need to decode it.
"""
_RESTORE_FIELD_PREFIX = b"\x62\x22\x0a\x20"
"""The protobuf bytes that precede the 32-byte digest in a command's `restore` field."""
ENTRY_OVERHEAD_BYTES = 200
"""Estimated memory overhead per entry, which counts toward the size of a segment."""


def is_restore(entry: FeedEntry) -> bool:
    """Return whether the entry is a `Restore` command that was applied successfully."""
    command = entry.command or b""
    return (
        len(command) <= RESTORE_BYTES_MAX
        and _RESTORE_FIELD_PREFIX in command
        and entry.is_applied
        and isinstance(decode_command(command).body, Restore)
    )


def split_into_segments(entries: Iterable[FeedEntry]) -> Iterator[list[FeedEntry]]:
    """Split consecutive entries into batches, one for each segment.

    A restore always ends its segment, so that readers can locate restores from file names alone.
    """
    batch: list[FeedEntry] = []
    size = 0
    for entry in entries:
        batch.append(entry)
        size += len(entry.command or b"") + ENTRY_OVERHEAD_BYTES
        if size >= files.SEGMENT_BYTES or is_restore(entry):
            yield batch
            batch = []
            size = 0
    if batch:
        yield batch


def write_segment(
    timeline: Timeline,
    entries: Sequence[FeedEntry],
    *,
    after_ms: int,
    machine: str,
    directory: str = files.RECENT,
) -> ArchiveFile:
    """Store one batch from `split_into_segments()` as a segment.

    `after_ms` is the cluster time of the preceding entry, or -1 if it is unknown.
    """
    content = io.BytesIO(files.encode_segment(entries, after_ms))
    last_entry = entries[-1]
    times = [entry.time_ms for entry in entries]
    segment = ArchiveFile(
        first=entries[0].index,
        last=last_entry.index,
        earliest_ms=min(times),
        latest_ms=max(times),
        cluster_ms=last_entry.cluster_ms,
        checksum=files.checksum(content),
        machine=files.sanitize_machine_name(machine),
        kind=files.RESTORE if is_restore(last_entry) else files.ENTRIES,
    )
    return _save(timeline, directory, segment, content)


def write_base(
    timeline: Timeline,
    database: IO[bytes],
    scratch: IO[bytes],
    *,
    entry: FeedEntry,
    machine: str,
    check_stop: Callable[[], object] = lambda: None,
) -> ArchiveFile:
    """Store a base backup of the database as of `entry`, and read it back to verify it.

    `scratch` is an empty temporary file for the compressed data. `check_stop` is called after each
    chunk is compressed, and can raise an exception to abort the backup.
    """
    with gzip.GzipFile("", "wb", files.GZIP_LEVEL, scratch, mtime=0) as compressed:
        while chunk := database.read(CHUNK_BYTES):
            compressed.write(chunk)
            check_stop()
    base = ArchiveFile(
        first=entry.index,
        last=entry.index,
        earliest_ms=entry.time_ms,
        latest_ms=entry.time_ms,
        cluster_ms=entry.cluster_ms,
        checksum=files.checksum(scratch),
        machine=files.sanitize_machine_name(machine),
        kind=files.BASE,
    )
    base = _save(timeline, files.BASES, base, scratch)
    try:
        timeline.check(base)
    except ArchiveFileCorrupt as error:
        # Delete the file so that other nodes don't mistake it for a valid base backup.
        _discard(timeline, base.name, error)
    return base


def _save(timeline: Timeline, directory: str, file: ArchiveFile, content: IO[bytes]) -> ArchiveFile:
    """Store a file, and check that the storage has preserved the metadata in its name."""
    prefix = f"{timeline.path}/{directory}/"
    saved_name = timeline.location.save(prefix + file.file_name, content)
    saved = files.parse_name(saved_name)
    if saved is None or not saved_name.startswith(prefix) or saved._replace(name="") != file:
        error = ArchiveError(
            f"Cannot write to {timeline.location.label} because the storage renamed "
            f"{file.file_name} to {saved_name}. The archive requires a storage backend that "
            "preserves file names."
        )
        _discard(timeline, saved_name, error)
    return saved


def _discard(timeline: Timeline, name: str, reason: ArchiveError) -> NoReturn:
    """Delete the file of a failed write, and raise the reason for the failure."""
    try:
        timeline.location.delete(name)
    except ArchiveError as error:
        raise FileLeftBehind(f"{reason} {error}") from error
    raise reason
