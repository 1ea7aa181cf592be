"""Repairs a write-ahead log that release 0.8 or earlier has left with frames without checksums.

Those releases could trigger a bug in SQLite (see `applier/engine.py`), which wrote the pages of one
commit correctly but left the salts and checksums of some frames at zero. The frames of all later
commits have checksums that continue from those frames. Recovery would discard all these commits.
If a checkpoint has already copied them, recovery would even mix older pages into the newer file.

The repair gives the frames the checksums that SQLite should have written. It must run before
anything opens the database after a crash. The file format is described in
https://sqlite.org/fileformat2.html#walformat.

The frames alone cannot show whether a repair is right. A log looks the same if a power failure has
torn a large commit, or if SQLite has already recovered it and new commits have overwritten some of
the discarded frames. The repair is therefore a last resort:

1. The database and its log are copied to quarantine, because SQLite's recovery overwrites them too.
2. If SQLite's own recovery gives a usable database, the log stays as it is, and the node applies
   the discarded entries again from its Raft log.
3. Otherwise, the log is repaired, provided that a trial on the copy gives a usable database.

None of this happens once a later release has emptied the log.
"""

from __future__ import annotations

import logging
import os
import shutil
import sqlite3
import struct
import sys
from contextlib import closing, contextmanager
from typing import IO, TYPE_CHECKING, NamedTuple

from raftcore.storage.errors import StorageError
from raftcore.storage.recovery import read_index
from raftdjango.backends.node_client.local_database import connect_read_only
from raftdjango.formats.data_dir import layout
from raftdjango.formats.data_dir.corruption_report import report_corruption
from raftdjango.formats.data_dir.errors import StartupError
from raftdjango.formats.sql.integrity import find_corruption, may_be_corruption
from raftdjango.formats.system_tables.errors import EnvironmentFault
from raftdjango.formats.system_tables.schema import read_state
from raftdjango.node.applier.database import register_functions, remove_database
from raftdjango.node.database.quarantine import copy_to_quarantine
from raftdjango.utils.files import durable, unsynced

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

logger = logging.getLogger("raftdjango.node")

Checksum = tuple[int, int]

_HEADER = struct.Struct(">I4xI4x8sII")
"""The magic number, the page size, the salts and the checksum."""
_FRAME_HEADER = struct.Struct(">II8sII")
"""The page number, the database's size if the frame is a commit, the salts and the checksum."""
_BYTE_ORDER_BY_MAGIC = {0x377F0682: "<", 0x377F0683: ">"}
_NO_SALTS = bytes(8)
_FILE_LOCK = struct.Struct("hhqqi4x")
"""Linux's `struct flock`."""


class _Frame(NamedTuple):
    page_number: int
    pages_after_commit: int
    salts: bytes
    checksum: Checksum
    page: bytes


class _Wal:
    """Reads the frames of a write-ahead log that belong to its current use."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self.header = file.read(_HEADER.size)
        magic, self._page_bytes, self.salts, *checksum = _HEADER.unpack(
            self.header.ljust(_HEADER.size, b"\0")
        )
        self.checksum: Checksum = (checksum[0], checksum[1])
        self._byte_order = _BYTE_ORDER_BY_MAGIC.get(magic, "")

    def frames(self) -> Iterator[_Frame]:
        """Yield the frames up to the first one that has neither the current salts nor none."""
        self._file.seek(_HEADER.size)
        size = _FRAME_HEADER.size + self._page_bytes
        while self._byte_order and len(data := self._file.read(size)) == size:
            page_number, pages_after_commit, salts, first, second = _FRAME_HEADER.unpack_from(data)
            if not page_number or salts not in {self.salts, _NO_SALTS}:
                return
            page = data[_FRAME_HEADER.size :]
            yield _Frame(page_number, pages_after_commit, salts, (first, second), page)

    def checksum_after(self, previous: Checksum, frame: _Frame) -> Checksum:
        """Return the checksum that a frame must have if it follows the checksum `previous`."""
        data = struct.pack(">II", frame.page_number, frame.pages_after_commit) + frame.page
        first, second = previous
        for even, odd in struct.iter_unpack(f"{self._byte_order}II", data):
            first = (first + even + second) & 0xFFFFFFFF
            second = (second + odd + first) & 0xFFFFFFFF
        return first, second

    def count_frames_to_repair(self) -> int:
        """Return the number of frames through the last commit that recovery would lose, or 0."""
        count = 0
        has_empty_checksum = False
        previous: _Frame | None = None
        for number, frame in enumerate(self.frames(), 1):
            if frame.salts == _NO_SALTS:
                has_empty_checksum = True
            elif has_empty_checksum:
                if not self._continues(previous, frame):
                    break
                if frame.pages_after_commit:
                    count = number
            previous = frame
        return count

    def _continues(self, previous: _Frame | None, frame: _Frame) -> bool:
        # After a frame without a checksum, SQLite continued from a value that is no longer stored.
        if previous is None or previous.salts == _NO_SALTS:
            return True
        return self.checksum_after(previous.checksum, frame) == frame.checksum


def repair_invalid_wal(database: Path, group_dir: Path) -> None:
    """Prepare an invalid log for SQLite's next recovery, unless a process has the database open.

    Raise `StartupError` if the files cannot be copied or examined. They are then unchanged.
    """
    database = database.resolve()
    if (group_dir / layout.WAL_EMPTIED).exists() or not _has_invalid_wal(database):
        return
    with _locking_out_connections(database) as is_locked:
        if not (is_locked and _has_invalid_wal(database)):
            return
        try:
            _copy_and_repair(database, group_dir)
        except (OSError, sqlite3.Error) as error:
            needed_bytes = database.stat().st_size + 2 * _wal_of(database).stat().st_size
            raise StartupError(
                f"{_wal_of(database)} has commits that SQLite would discard, and it could not be "
                f"repaired ({error}). Don't open the database with another program. Make sure that "
                f"its directory is writable and has {needed_bytes // 2**20 + 1:,} MiB of free "
                "space, and try again."
            ) from error


def _wal_of(database: Path) -> Path:
    return database.with_name(f"{database.name}-wal")


def _has_invalid_wal(database: Path) -> bool:
    if not (database.exists() and _wal_of(database).exists()):
        return False
    with _wal_of(database).open("rb") as file:
        return _Wal(file).count_frames_to_repair() > 0


def _copy_and_repair(database: Path, group_dir: Path) -> None:
    wal = _wal_of(database)
    copy = copy_to_quarantine(database, "unrepaired")
    logger.warning(
        "%s has invalid checksums, so the database was copied to %s. You can delete the copy and "
        "its -wal file once you have verified the site's data.",
        wal,
        copy,
    )
    report_corruption(group_dir)  # This requests an integrity check.
    # A database at an earlier index either contains pages of later commits, which a checkpoint has
    # copied, or cannot be completed from the Raft log.
    index_min = max(_index_without_wal(copy), _last_compacted_index(group_dir))
    if _is_usable(copy, wal, index_min):
        return
    repaired_wal = wal.with_name(f"{wal.name}.part")
    try:
        _write_repaired(wal, repaired_wal)
        if _is_usable(copy, repaired_wal, index_min):
            durable.rename(repaired_wal, wal)
            logger.warning(
                "Repaired the checksums in %s, so that SQLite does not discard its last commits.",
                wal,
            )
    finally:
        unsynced.remove(repaired_wal)


def _write_repaired(path: Path, new_path: Path) -> None:
    with path.open("rb") as file, unsynced.open_file(new_path, "wb") as new_file:
        shutil.copymode(path, new_path)
        wal = _Wal(file)
        count = wal.count_frames_to_repair()
        new_file.write(wal.header)
        checksum = wal.checksum
        for _, frame in zip(range(count), wal.frames(), strict=False):
            checksum = wal.checksum_after(checksum, frame)
            header = (frame.page_number, frame.pages_after_commit, wal.salts, *checksum)
            new_file.write(_FRAME_HEADER.pack(*header) + frame.page)
    durable.sync_file(new_path)


def _last_compacted_index(group_dir: Path) -> int:
    try:
        return read_index(group_dir / layout.LOG_DIR).first_index - 1
    except (StorageError, OSError):
        return 0  # A replica has no Raft log, and a member reports a corrupt log when it opens it.


def _index_without_wal(database: Path) -> int:
    with _trial(database, wal=None) as connection:
        return _applied_index(connection) or 0


def _is_usable(database: Path, wal: Path, index_min: int) -> bool:
    """Return whether recovery from `wal` gives an intact database that has reached `index_min`."""
    with _trial(database, wal) as connection:
        index = _applied_index(connection)
        return index is not None and index >= index_min and not find_corruption(connection)


def _applied_index(connection: sqlite3.Connection) -> int | None:
    """Return the applied index, or None if corruption makes it unreadable."""
    try:
        state = read_state(connection, any_format_version=True)
    except EnvironmentFault:
        return None
    except (sqlite3.Error, UnicodeDecodeError) as error:
        if not may_be_corruption(error):
            raise
        return None
    return state.applied_index if state else 0


@contextmanager
def _trial(database: Path, wal: Path | None) -> Iterator[sqlite3.Connection]:
    """Open a database together with any log. A read-only connection changes neither file."""
    path = database.with_name(f"{database.name}.trial")
    remove_database(path)
    try:
        durable.link_or_copy(database, path)
        if wal is not None:
            durable.link_or_copy(wal, _wal_of(path))
        with closing(connect_read_only(path)) as connection:
            register_functions(connection)
            yield connection
    finally:
        remove_database(path)


@contextmanager
def _locking_out_connections(database: Path) -> Iterator[bool]:
    """Lock the whole database file, and yield False if any connection has it open.

    The lock belongs to the descriptor, so it also conflicts with this process's own connections.
    """
    import fcntl  # `raftctl` imports this module on Windows too.

    if sys.platform != "linux":
        yield False
        return
    descriptor = unsynced.open_descriptor(database)
    whole_file = _FILE_LOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0)
    try:
        fcntl.fcntl(descriptor, fcntl.F_OFD_SETLK, whole_file)
    except OSError:
        # Closing the descriptor would release the locks of this process's connections.
        yield False
        return
    try:
        yield True
    finally:
        os.close(descriptor)
