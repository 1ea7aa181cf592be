"""Notes how far log and database have come, so that a start can tell lost data from a crash.

A log that has lost its last records looks like one whose last write was torn, and a database whose
`-wal` file is damaged looks like one that has lost its last commits in a power cut. So a small file
beside them has the log's position after each sync, before the node acknowledges anything, and the
applied index after each commit.

The file is synced only at a start, since that would double the cost of a write. It is exact after
the end of a process. After a power cut it may be behind by as long as the kernel delays writes, but
it is never ahead of the log.
"""

from __future__ import annotations

import io
import os
import struct
import zlib
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import NamedTuple

from raftdjango.data_dir import layout
from raftdjango.fileio.durable import sync_directory
from raftdjango.node.errors import LogLost

_LOG = struct.Struct("<QQ")
"""The segment and the offset."""
_DATABASE = struct.Struct("<Q36s")
"""The applied index, and the id of the system's boot."""
_CHECK_BYTES = 4
_DATABASE_AT = _LOG.size + _CHECK_BYTES


class Marks(NamedTuple):
    """What the last raftnode has noted. A note that is missing or damaged reads as zero."""

    log_position: tuple[int, int]
    applied_index: int
    is_of_this_boot: bool
    """Whether the system has kept running since, so that the database cannot have lost a commit."""


class MarksFile:
    """Writes the marks of one group. Each mark has one writer at a time."""

    def __init__(self, group_dir: Path) -> None:
        descriptor = os.open(group_dir / layout.PROGRESS, os.O_WRONLY | os.O_CREAT, 0o600)
        self._file = io.FileIO(descriptor, "w")

    def note_log(self, position: tuple[int, int]) -> None:
        """Note the position up to which the log is durable."""
        self._write(_LOG.pack(*position), 0)

    def note_applied(self, index: int) -> None:
        """Note the last entry that the database has committed."""
        self._write(_DATABASE.pack(index, boot_id()), _DATABASE_AT)

    def close(self) -> None:
        """Close the file. Later notes are dropped."""
        self._file.close()

    def _write(self, mark: bytes, offset: int) -> None:
        try:  # noqa: SIM105 - `suppress` would take as long as the write
            os.pwrite(self._file.fileno(), mark + _check(mark), offset)
        except (OSError, ValueError):
            pass  # A mark that is behind does no harm.


def read_marks(group_dir: Path) -> Marks:
    """Return the marks that the last raftnode has left."""
    content = b""
    with suppress(OSError):
        content = (group_dir / layout.PROGRESS).read_bytes()
    index, boot = _DATABASE.unpack(_checked(content[_DATABASE_AT:], _DATABASE.size))
    return Marks(_LOG.unpack(_checked(content, _LOG.size)), index, boot == boot_id())


def check_log_end(group_dir: Path, position: tuple[int, int]) -> None:
    """Raise `LogLost` if a log that was opened at this position has been longer."""
    # A power cut must not take away what has shown a loss.
    with suppress(OSError), (group_dir / layout.PROGRESS).open("rb") as file:
        os.fsync(file.fileno())
        sync_directory(group_dir)
    if (group_dir / layout.ENTRIES_LOST).exists():
        raise LogLost("its log lacks entries that it has acknowledged to the leader", group_dir)
    if position < (noted := read_marks(group_dir).log_position):
        raise LogLost(
            f"its log has lost its end (it ends in segment {position[0]} at offset {position[1]}, "
            f"and was written up to offset {noted[1]} of segment {noted[0]})",
            group_dir,
        )


def note_lost_entries(group_dir: Path) -> None:
    """Note durably that the log lacks acknowledged entries, which the log itself does not show."""
    (group_dir / layout.ENTRIES_LOST).touch()
    sync_directory(group_dir)


def remove_marks(group_dir: Path) -> None:
    """Remove the marks durably, because another log is about to begin."""
    for name in (layout.PROGRESS, layout.ENTRIES_LOST):
        (group_dir / name).unlink(missing_ok=True)
    sync_directory(group_dir)


@cache
def boot_id() -> bytes:
    """Return what tells this boot of the system from others, or b"" where Linux does not say."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_bytes().strip()
    except OSError:
        return b""


def _check(mark: bytes) -> bytes:
    return zlib.crc32(mark).to_bytes(_CHECK_BYTES, "little")


def _checked(content: bytes, size: int) -> bytes:
    mark = content[:size]
    return mark if content[size : size + _CHECK_BYTES] == _check(mark) else bytes(size)
