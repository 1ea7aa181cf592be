"""Records the progress of the log and the database, so that startup can detect lost data.

A log that has lost its last records looks the same as a log whose last write was torn by a crash.
Similarly, a database with a corrupt `-wal` file looks the same as a database that lost its last
commits in a power failure. To distinguish these cases, a small separate file stores two watermarks:

* the log position, written after each sync and before the node acknowledges the entries;
* the applied index, written after each commit.

The file is synced only at startup, because syncing it every time would double the cost of a write.
It is exact after the process exits or crashes. After a power failure, it may lag by as much as the
kernel's writeback delay, but it is never ahead of the log.
"""

from __future__ import annotations

import io
import os
import struct
import zlib
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from raftdjango.formats.data_dir import boot_marker, layout
from raftdjango.node.errors import LogLost
from raftdjango.utils.files import durable, unsynced

_LOG_RECORD = struct.Struct("<QQ")
"""The segment number and the offset within that segment."""
_DATABASE_RECORD = struct.Struct("<Q36s")
"""The applied index and the operating system's boot id."""
_CHECKSUM_BYTES = 4
_DATABASE_OFFSET = _LOG_RECORD.size + _CHECKSUM_BYTES


class Watermarks(NamedTuple):
    """The watermarks from the previous run. A missing or corrupt watermark is read as zero."""

    log_position: tuple[int, int]
    applied_index: int
    is_from_current_boot: bool
    """Whether the applied index was recorded since the machine last booted. If so, a power
    failure cannot explain any missing commits."""


class WatermarkFile:
    """Writes a group's watermarks. Only one thread at a time may write each watermark."""

    def __init__(self, group_dir: Path) -> None:
        descriptor = unsynced.open_descriptor(group_dir / layout.PROGRESS)
        self._file = io.FileIO(descriptor, "w")

    def record_log_position(self, position: tuple[int, int]) -> None:
        """Record the position up to which the log is durable."""
        self._write(_LOG_RECORD.pack(*position), offset=0)

    def record_applied_index(self, index: int) -> None:
        """Record the index of the last entry that was committed to the database."""
        self._write(_DATABASE_RECORD.pack(index, boot_marker.boot_id()), _DATABASE_OFFSET)

    def close(self) -> None:
        """Close the file. Subsequent writes are ignored."""
        self._file.close()

    def _write(self, record: bytes, offset: int) -> None:
        try:  # noqa: SIM105 - `suppress` would cost as much as the write itself
            os.pwrite(self._file.fileno(), record + _checksum(record), offset)
        except (OSError, ValueError):
            pass  # An outdated watermark is harmless.


def read_watermarks(group_dir: Path) -> Watermarks:
    """Return the watermarks that the previous run of the raftnode recorded."""
    content = b""
    with suppress(OSError):
        content = (group_dir / layout.PROGRESS).read_bytes()
    log_record = _verified_record(content, _LOG_RECORD.size)
    database_record = _verified_record(content[_DATABASE_OFFSET:], _DATABASE_RECORD.size)
    applied_index, recorded_boot_id = _DATABASE_RECORD.unpack(database_record)
    return Watermarks(
        log_position=_LOG_RECORD.unpack(log_record),
        applied_index=applied_index,
        is_from_current_boot=recorded_boot_id == boot_marker.boot_id(),
    )


def check_log_end(group_dir: Path, position: tuple[int, int]) -> None:
    """Raise `LogLost` if the log, which now ends at `position`, has lost entries."""
    # Sync the watermarks first, so that a power failure cannot erase the evidence of a loss.
    with suppress(OSError):
        durable.sync_file(group_dir / layout.PROGRESS)
        durable.sync_directory(group_dir)
    if (group_dir / layout.ENTRIES_LOST).exists():
        raise LogLost(
            "The log is missing entries that this node has acknowledged to the leader.", group_dir
        )
    watermark = read_watermarks(group_dir).log_position
    if position < watermark:
        end_segment, end_offset = position
        written_segment, written_offset = watermark
        raise LogLost(
            f"The log is truncated. It ends at offset {end_offset} of segment {end_segment}, but "
            f"it was written up to offset {written_offset} of segment {written_segment}.",
            group_dir,
        )


def mark_entries_lost(group_dir: Path) -> None:
    """Durably record the loss of acknowledged entries, which is not evident from the log."""
    durable.create_marker(group_dir / layout.ENTRIES_LOST)


def remove_watermarks(group_dir: Path) -> None:
    """Durably remove the watermarks and the lost-entries marker before a new log is started."""
    for name in (layout.PROGRESS, layout.ENTRIES_LOST):
        durable.remove(group_dir / name)


def _checksum(record: bytes) -> bytes:
    return zlib.crc32(record).to_bytes(_CHECKSUM_BYTES, "little")


def _verified_record(content: bytes, size: int) -> bytes:
    """Return the record at the start of `content`, or all zeros if its checksum does not match."""
    record = content[:size]
    stored_checksum = content[size : size + _CHECKSUM_BYTES]
    return record if stored_checksum == _checksum(record) else bytes(size)
