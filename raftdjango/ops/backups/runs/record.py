"""Stores in each backup file which run it belongs to.

The record follows the database's last page. SQLite takes the size of a database from its header, so
it ignores the record, omits it from copies, and overwrites it if the database grows. A table would
instead be restored by earlier releases, and would then reappear in their backups with a wrong time.

A Django storage can only download a whole file, so a bucket has a copy of the record in a small
*sidecar* file. The sidecar is written after the upload has been verified.
"""

from __future__ import annotations

import json
import struct
from contextlib import suppress
from dataclasses import asdict, dataclass
from datetime import UTC, tzinfo
from io import BytesIO
from typing import IO, TYPE_CHECKING

from raftdjango.conf import get_settings
from raftdjango.fileio import unsynced
from raftdjango.fileio.locations import FileMissing
from raftdjango.ops.backups.file_kinds import SQLITE_HEADER, open_content
from raftdjango.ops.backups.runs.names import format_run_name, now_ms, time_of_run
from raftdjango.ops.backups.site_origin import migration_times
from raftdjango.ops.errors import OperationAborted

if TYPE_CHECKING:
    from pathlib import Path

    from raftdjango.fileio.locations import Location

MAGIC = b"raftdjango backup 1\n"
RECORD_BYTES_MAX = 1024 * 1024
SIDECAR_SUFFIX = ".json"
HEADER = struct.Struct(">16sH10xI")
"""The magic string, the page size and the number of pages at the start of a SQLite file."""
LARGEST_PAGE_BYTES = 65536
"""The header stores this page size as 1."""


@dataclass(frozen=True)
class RunInfo:
    """What all files of a run have in common."""

    name: str
    time_ms: int
    databases: list[str]
    """The aliases of all databases that the run was meant to back up.

    A daily run lists them in the order of their backups, except that 0.7 misplaces the shard keys.
    """

    @classmethod
    def start(cls, series: str, databases: list[str], zone: tzinfo | None = UTC) -> RunInfo:
        """Describe a run that starts now."""
        time_ms = now_ms()
        return cls(format_run_name(time_ms, series, zone), time_ms, databases)


@dataclass(frozen=True, kw_only=True)
class Record:
    """Describes one backup file."""

    run: RunInfo
    time_ms: int
    """The time of this file's data. After a retry, it is much later than the run's time."""
    node: str
    migrations: list[str] | None
    """The result of `migration_times()` for this file."""

    def encode(self) -> bytes:
        """Return the record as one line of JSON."""
        return json.dumps(asdict(self)).encode() + b"\n"


def append_record(path: Path, run: RunInfo, time_ms: int) -> None:
    """Add the record to a new backup. The caller syncs the file."""
    record = Record(
        run=run, time_ms=time_ms, node=get_settings().node_id, migrations=migration_times(path)
    )
    data = MAGIC + record.encode()
    with unsynced.open_file(path, "r+b") as file:
        page_bytes = _skip_pages(file)
        # Some tools reject a file that does not consist of whole pages.
        file.write(data + bytes(-len(data) % page_bytes))


def read_record(path: Path) -> Record | None:
    """Return a backup's record, or None if it has none or cannot be read. It may be compressed."""
    try:
        if not path.is_file():
            return None  # Reading from a pipe would consume its data.
        with open_content(path) as (content, _):
            _skip_pages(content)
            if content.read(len(MAGIC)) != MAGIC:
                return None
            return _decode(content.readline(RECORD_BYTES_MAX))
    except (OperationAborted, OSError, ValueError, struct.error):
        return None


def size_without_record(path: Path) -> int:
    """Return the size of an uncompressed backup, not counting its record."""
    with suppress(ValueError, struct.error), path.open("rb") as file:
        _skip_pages(file)
        if file.read(len(MAGIC)) == MAGIC:
            return file.tell() - len(MAGIC)
    return path.stat().st_size


def remove_record(path: Path) -> None:
    """Remove the record from an unpacked backup that is being turned into a live database."""
    with unsynced.open_file(path, "r+b") as file:
        file.truncate(size_without_record(path))


def read_new_record(path: Path) -> Record:
    """Return the record of a backup that has just been written."""
    if record := read_record(path):
        return record
    raise OperationAborted(f"{path} could not be read back. Check its disk, and try again.")


def _skip_pages(file: IO[bytes]) -> int:
    """Move from the start of a SQLite file to the end of its last page. Return the page size."""
    magic, page_bytes, page_count = HEADER.unpack(file.read(HEADER.size))
    if magic != SQLITE_HEADER or not page_count:
        raise ValueError("The file has no valid SQLite header.")
    if page_bytes == 1:
        page_bytes = LARGEST_PAGE_BYTES
    file.seek(page_bytes * page_count)
    return int(page_bytes)


def _decode(data: bytes) -> Record | None:
    try:
        values = json.loads(data)
        run = values["run"]
        time_of_run(run["name"])  # This validates the name.
        migrations = values["migrations"]
        return Record(
            run=RunInfo(str(run["name"]), int(run["time_ms"]), list(map(str, run["databases"]))),
            time_ms=int(values["time_ms"]),
            node=str(values["node"]),
            migrations=None if migrations is None else list(map(str, migrations)),
        )
    except (ValueError, KeyError, TypeError):
        return None


def save_sidecar(location: Location, backup_name: str, record: Record) -> None:
    """Store a copy of the record beside a backup."""
    name = backup_name + SIDECAR_SUFFIX
    if location.exists(name):
        location.delete(name)  # Some storages would choose another name instead of overwriting.
    location.save(name, BytesIO(record.encode()))


def delete_with_sidecar(location: Location, backup_name: str) -> None:
    """Delete a backup. Its sidecar goes first, so that it never describes a later upload."""
    if location.exists(backup_name + SIDECAR_SUFFIX):
        location.delete(backup_name + SIDECAR_SUFFIX)
    location.delete(backup_name)


def read_sidecar(location: Location, backup_name: str) -> Record | None:
    """Return the record in a backup's sidecar, or None if that file is missing or invalid."""
    content = BytesIO()
    try:
        location.read(backup_name + SIDECAR_SUFFIX, content)
    except FileMissing:
        return None
    return _decode(content.getvalue())
