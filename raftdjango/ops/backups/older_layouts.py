"""Reads backups that have no manifest: those of releases up to 0.9, and an operator's own files.

There are three such layouts, which can share one location:

* `ALIAS.sqlite3`, from `backup --all` or from a script that backs up one database at a time.
* `GROUP-NAME.sqlite3`, a daily backup in a directory.
* `NAME/ALIAS.sqlite3`, a daily backup in a bucket.

Releases 0.7 to 0.9 put a *record* after each file's last page, where SQLite ignores it. The record
names the *run* that wrote the file. A bucket has a copy of the record in a small *sidecar* file.

The other files are *loose*, and are paired by their names and times. Files that cannot be paired
form incomplete backups, at which a restore stops.
"""

from __future__ import annotations

import json
import posixpath
import re
import struct
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC
from io import BytesIO
from typing import IO, TYPE_CHECKING

from django.conf import settings

from raftdjango.conf import backed_up_aliases, group_of
from raftdjango.ops.backups.file_kinds import SQLITE_HEADER, open_content
from raftdjango.ops.backups.manifest import (
    SUFFIX,
    Backup,
    BackupFile,
    cluster_of,
    is_daily,
    now_ms,
    series_of,
    time_of,
    writer_of,
)
from raftdjango.ops.backups.order import prerequisites
from raftdjango.ops.errors import OperationAborted
from raftdjango.shards.databases import KEYS_ALIAS
from raftdjango.utils.files import unsynced
from raftdjango.utils.files.locations import DirectoryLocation, FileMissing, LocationError

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Hashable, Iterable, Iterator
    from pathlib import Path

    from raftdjango.ops.backups.manifest import BackupLocation

MARKER = "INCOMPLETE"
"""Marks a directory in which `backup --all` has replaced only some of an earlier backup's files."""
MAGIC = b"raftdjango backup 1\n"
RECORD_BYTES_MAX = 1024 * 1024
SIDECAR_SUFFIX = ".json"
HEADER = struct.Struct(">16sH10xI")
"""The magic string, the page size and the number of pages at the start of a SQLite file."""
LARGEST_PAGE_BYTES = 65536
"""The header stores this page size as 1."""
SAME_TIME_MS = 10 * 60 * 1000
"""Times from different machines that are this close count as simultaneous."""
PAIRING_MS = 6 * 3600 * 1000
"""Loose files that are further apart than this do not belong to the same backup."""
_DATED_FILE = re.compile(r"(?P<group>.+?)-(?P<run>[0-9]{8}T[0-9].*)\.sqlite3")


# -- Records --------------------------------------------------------------------------------------


@dataclass(frozen=True, kw_only=True)
class Record:
    """What a file says about itself."""

    run: str
    run_time_ms: int
    databases: list[str]
    """The databases of the run, in the order of their backups. 0.7 misplaces the shard keys."""
    time_ms: int
    """The time of this file's data. After a retry, it is much later than the run's time."""
    node: str
    migrations: list[str] | None

    def is_same_run(self, other: Record) -> bool:
        """Return whether two files were written together.

        If cron started `backup --all` on every machine, each file came from whichever machine won.
        """
        return self.run == other.run or (
            self.node != other.node
            and series_of(self.run) == series_of(other.run)
            and abs(time_of(self.run) - time_of(other.run)) <= SAME_TIME_MS
        )

    def contradicts(self, other: Record) -> bool:
        """Return whether the records prove that two files are from different backups."""
        are_loose = writer_of(self.run) == writer_of(other.run) == "single"
        return not are_loose and not self.is_same_run(other)


def read_record(path: Path) -> Record | None:
    """Return a file's record, or None if it has none or cannot be read. It may be compressed."""
    try:
        if not path.is_file():
            return None  # Reading from a pipe would consume its data.
        with open_content(path) as (content, _):
            if _seek_record(content):
                return _decode(content.readline(RECORD_BYTES_MAX))
    except (OperationAborted, OSError):
        pass
    return None


def size_without_record(path: Path) -> int:
    """Return the size of an uncompressed backup, not counting its record."""
    with path.open("rb") as file:
        return file.tell() - len(MAGIC) if _seek_record(file) else path.stat().st_size


def remove_record(path: Path) -> None:
    """Remove the record from an unpacked backup that is being turned into a live database."""
    with unsynced.open_file(path, "r+b") as file:
        file.truncate(size_without_record(path))


def _seek_record(file: IO[bytes]) -> bool:
    """Move from the start of a file to the JSON of its record. Return False if there is none."""
    try:
        magic, page_bytes, page_count = HEADER.unpack(file.read(HEADER.size))
    except struct.error:
        return False
    if magic != SQLITE_HEADER or not page_count:
        return False
    file.seek((LARGEST_PAGE_BYTES if page_bytes == 1 else page_bytes) * page_count)
    return file.read(len(MAGIC)) == MAGIC


def _read_sidecar(location: BackupLocation, name: str) -> Record | None:
    content = BytesIO()
    try:
        location.read(name + SIDECAR_SUFFIX, content)
    except FileMissing:
        return None
    return _decode(content.getvalue())


def _decode(data: bytes) -> Record | None:
    try:
        values = json.loads(data)
        run = values["run"]
        time_of(run["name"])  # This validates the name.
        migrations = values["migrations"]
        return Record(
            run=run["name"],
            run_time_ms=int(run["time_ms"]),
            databases=list(map(str, run["databases"])),
            time_ms=int(values["time_ms"]),
            node=str(values["node"]),
            migrations=None if migrations is None else list(map(str, migrations)),
        )
    except (ValueError, KeyError, TypeError):
        return None


# -- Finding and deleting files -------------------------------------------------------------------


@dataclass(frozen=True, kw_only=True, eq=False)
class _File(BackupFile):
    run_in_name: str
    """The part of the path that begins with a time, or "" if there is none."""
    record: Record | None
    may_be_left_over: bool

    @property
    def is_loose(self) -> bool:
        return self.record is None or writer_of(self.record.run) == "single"

    @property
    def run(self) -> str:
        return self.record.run if self.record else self.run_in_name


_Files = list[_File]


@dataclass(frozen=True)
class Directory:
    """The names of the files in `root`, or in one of its subdirectories."""

    location: BackupLocation
    root: str
    subdirectory: str
    names: Collection[str]

    def plain_backups(self, aliases: Iterable[str]) -> list[Backup]:
        """Return the backups whose files are named `ALIAS.sqlite3`."""
        run = "" if series_of(self.subdirectory) is None else self.subdirectory
        files = [
            self._describe(alias, alias + SUFFIX, run)
            for alias in aliases
            if alias + SUFFIX in self.names
        ]
        return [self._create_backup(group) for group in _group_plain_files(files)]

    def dated_backups(self, aliases: Collection[str], *, daily_only: bool) -> list[Backup]:
        """Return the backups whose files are named `GROUP-NAME.sqlite3`."""
        files = [
            self._describe(alias, match[0], match["run"])
            for match in filter(None, map(_DATED_FILE.fullmatch, self.names))
            if is_daily(match["run"]) or not daily_only
            for alias in aliases
            if group_of(alias) == match["group"]
        ]
        return [self._create_backup(group) for group in _group_dated_files(files)]

    def _describe(self, alias: str, file_name: str, run: str) -> _File:
        name = posixpath.join(self.subdirectory, file_name)
        path = posixpath.join(self.root, name)
        if isinstance(self.location, DirectoryLocation):
            record = read_record(self.location.root / path)
        else:
            record = _read_sidecar(self.location, path)
        return _File(
            alias=alias,
            name=name,
            time_ms=record.time_ms if record else self._infer_time_ms(path, run),
            is_time_known=bool(record or run),
            cluster=cluster_of(record.run if record else run),
            is_described=bool(record),
            migrations=record.migrations if record else None,
            run_in_name=run,
            record=record,
            may_be_left_over=MARKER in self.names,
        )

    def _infer_time_ms(self, path: str, run: str) -> int:
        with suppress(ValueError):
            # Without `USE_TZ`, the name of a dated file has the local time.
            return time_of(run, UTC if self.subdirectory or settings.USE_TZ else None)
        with suppress(LocationError):  # Not every storage reports modification times.
            return int(self.location.modified_at(path) * 1000)
        return now_ms()

    def _create_backup(self, group: _Files) -> Backup:
        """Create a backup from a group of files. A file with a record, if any, must come first."""
        first = group[0]
        name = first.run or first.name
        record = None if first.is_loose else first.record
        files = {file.alias: file for file in sorted(group, key=lambda file: file.time_ms)}
        return Backup(
            name=name,
            time_ms=_time_of_group(list(files.values()), record),
            is_time_known=bool(record) or all(file.is_time_known for file in group),
            directory=self.subdirectory,
            files=files,
            databases=record.databases if record else None,
            has_manifest=False,
            is_in_place=self._is_in_place(name, group),
            outdated=_find_outdated(files) if is_daily(name) else (),
        )

    def _is_in_place(self, name: str, files: _Files) -> bool:
        is_remote = not isinstance(self.location, DirectoryLocation)
        return (
            writer_of(name) == "cluster"
            and is_remote == bool(self.subdirectory)
            and all(series_of(file.run_in_name) == series_of(name) for file in files)
        )


def delete_files(location: BackupLocation, backup: Backup) -> None:
    """Delete a backup that has no manifest."""
    for file in backup.files.values():
        if location.exists(file.name + SIDECAR_SUFFIX):
            location.delete(file.name + SIDECAR_SUFFIX)
        location.delete(file.name)


# -- Pairing files --------------------------------------------------------------------------------


def _time_of_group(files: _Files, record: Record | None) -> int:
    """Return when a run started, or for a backup from the archive, its restore point."""
    if record is None:
        return min(file.time_ms for file in files)
    return max(item.run_time_ms for item in [record, *(file.record for file in files)] if item)


def _find_outdated(files: dict[str, _File]) -> list[str]:
    """Return the databases with uploads or keys for rows that a retry has backed up again."""
    return [
        alias
        for alias, file in files.items()
        if any(
            rows.is_time_known and rows.time_ms > file.time_ms and not _always_follows(rows, alias)
            for rows in map(files.get, prerequisites(alias))
            if rows
        )
    ]


def _always_follows(file: _File, alias: str) -> bool:
    """Return whether the file's writer made it after the backup of `alias` even without a retry.

    Up to release 0.7, the uploads were backed up in the order of `DATABASES`. If that made a backup
    incomplete, a site with shards could be left without any complete backup from those releases.
    """
    order = file.record.databases if file.record else backed_up_aliases()
    if alias == KEYS_ALIAS or alias not in order:
        return False
    return file.alias in order[order.index(alias) :]


def _split(files: Iterable[_File], key: Callable[[_File], Hashable]) -> list[_Files]:
    groups = defaultdict(list)
    for file in files:
        groups[key(file)].append(file)
    return list(groups.values())


def _group_plain_files(files: _Files) -> list[_Files]:
    groups: list[_Files] = []
    loose = []
    for file in sorted(files, key=lambda file: file.is_loose):
        if group := next((group for group in groups if _belongs_with(file, group[0])), None):
            group.append(file)
        elif file.is_loose:
            loose.append(file)
        else:
            groups.append([file])
    if loose and _can_be_paired(loose):
        return [*groups, loose]
    return groups + [[file] for file in loose]


def _belongs_with(file: _File, recorded: _File) -> bool:
    assert recorded.record
    if file.may_be_left_over:
        return file.record is not None and file.run == recorded.run
    if file.record:
        return file.record.is_same_run(recorded.record)
    # A file may lose its record when it is edited, for example to anonymize it for staging.
    return -SAME_TIME_MS <= file.time_ms - recorded.record.run_time_ms <= PAIRING_MS


def _can_be_paired(files: _Files) -> bool:
    times = [file.time_ms for file in files]
    known_times = [file.time_ms for file in files if file.is_time_known]
    return not files[0].may_be_left_over and max(known_times or times) - min(times) <= PAIRING_MS


def _group_dated_files(files: _Files) -> Iterator[_Files]:
    loose = []
    for group in _split(sorted(files, key=lambda file: file.is_loose), lambda file: file.run):
        if group[0].is_loose:
            loose += group
        else:
            yield group
    for series in _split(loose, lambda file: series_of(file.run_in_name)):
        yield from _pair_by_time(series)


def _pair_by_time(files: _Files) -> list[_Files]:
    """Start a new backup after a long pause, and wherever the order of the databases restarts."""
    groups: list[_Files] = []
    for file in sorted(files, key=lambda file: (file.time_ms, _position(file))):
        group = groups[-1] if groups else None
        is_next = group and _position(file) > _position(group[-1])
        if group and is_next and file.time_ms - group[0].time_ms <= PAIRING_MS:
            group.append(file)
        else:
            groups.append([file])
    return groups


def _position(file: _File) -> tuple[bool, int]:
    """Return the sort key for the order in which releases before 0.8 back up the databases."""
    aliases = [*backed_up_aliases(), file.alias]
    return file.alias == KEYS_ALIAS, aliases.index(file.alias)
