"""Finds the backups in a directory or a storage, without downloading any of them.

There are three layouts, which can share one location:

* `ALIAS.sqlite3`, which `backup --all` writes.
* `GROUP-RUN.sqlite3`, a daily backup in a directory.
* `RUN/ALIAS.sqlite3`, a daily backup in a bucket. Every run in a storage has its own subdirectory,
  so other subdirectories count there too. On the local disk, they may belong to anything.
"""

from __future__ import annotations

import re
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from datetime import UTC
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING

from raftdjango.conf import group_of
from raftdjango.fileio.locations import DirectoryLocation, LocationError, open_location
from raftdjango.fileio.progress import no_progress
from raftdjango.ops.backups.mixed_marker import MARKER
from raftdjango.ops.backups.runs.names import (
    now_ms,
    series_of_run,
    time_of_run,
    zone_in_directories,
)
from raftdjango.ops.backups.runs.record import read_record, read_sidecar
from raftdjango.ops.backups.site_origin import migration_times
from raftdjango.ops.backups.storage import downloaded, find_storage
from raftdjango.ops.errors import OperationAborted

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from contextlib import AbstractContextManager

    from raftdjango.fileio.locations import StorageLocation
    from raftdjango.ops.backups.runs.record import Record

SUFFIX = ".sqlite3"
_DATED_FILE = re.compile(r"(?P<group>.+?)-(?P<run>[0-9]{8}T[0-9].*)\.sqlite3")


@dataclass(frozen=True, kw_only=True, eq=False)
class BackupFile:
    """The backup of one database."""

    alias: str
    name: str
    """The path within the catalog's directory."""
    run_in_name: str
    """The part of the path that begins with a time, or "" if there is none."""
    record: Record | None
    time_ms: int
    """The time in the record, or else the time in the name, or else the modification time."""
    may_be_left_over: bool = False
    """Whether the latest `backup --all` to the file's directory has not finished."""

    @property
    def subdirectory(self) -> str:
        """The name of the file's subdirectory, or "" if the file is in none."""
        return self.name.rpartition("/")[0]

    @property
    def has_dated_name(self) -> bool:
        """Whether the file is named `GROUP-RUN.sqlite3`."""
        return bool(self.run_in_name) and not self.subdirectory

    @property
    def is_time_known(self) -> bool:
        """Whether `time_ms` is reliable. Copying a file advances its modification time."""
        return bool(self.record or self.run_in_name)


class Catalog:
    """The backups in one directory of a location."""

    def __init__(
        self,
        location: DirectoryLocation | StorageLocation,
        directory: str = "",
        *,
        is_storage: bool = False,
    ) -> None:
        self.location = location
        self.is_remote = not isinstance(location, DirectoryLocation)
        self._directory = PurePosixPath(directory)
        self._is_storage = is_storage

    @classmethod
    def open(cls, directory: str, storage: str | None) -> Catalog:
        """Return the catalog of a local directory, or of a directory in a storage."""
        if storage is None:
            return cls(DirectoryLocation(Path(directory)))
        remote = find_storage(storage)
        local = open_location(storage)
        location = local if isinstance(local, DirectoryLocation) else remote
        return cls(location, directory, is_storage=True)

    def files(self, aliases: Sequence[str]) -> list[BackupFile]:
        """Return the backups of these databases. Raise `OperationAborted` if listing fails."""
        try:
            return self._find_files(aliases)
        except LocationError as error:
            raise OperationAborted(f"The backups could not be listed. {error}") from None

    def _find_files(self, aliases: Sequence[str]) -> list[BackupFile]:
        subdirectories, names = self.location.list(self._path(""))
        files = [*self._plain_files("", names, aliases), *self._dated_files(names, aliases)]
        for subdirectory in filter(self._may_hold_run, subdirectories):
            _, names = self.location.list(self._path(subdirectory))
            files += self._plain_files(subdirectory, names, aliases)
        return files

    def _may_hold_run(self, subdirectory: str) -> bool:
        if self._is_storage:
            return subdirectory != "lost+found"
        return series_of_run(subdirectory) is not None

    def is_named_run(self, aliases: Sequence[str]) -> bool:
        """Return whether this is a subdirectory of a bucket that has a file for each database."""
        if not self.is_remote or not self._directory.name:
            return False
        with suppress(LocationError):
            return all(self.location.exists(self._path(alias + SUFFIX)) for alias in aliases)
        return False

    def _plain_files(
        self, subdirectory: str, names: list[str], aliases: Sequence[str]
    ) -> Iterator[BackupFile]:
        run = "" if series_of_run(subdirectory) is None else subdirectory
        for alias in aliases:
            if alias + SUFFIX in names:
                name = str(PurePosixPath(subdirectory, alias + SUFFIX))
                yield self._describe(alias, name, run, may_be_left_over=MARKER in names)

    def _dated_files(self, names: list[str], aliases: Sequence[str]) -> Iterator[BackupFile]:
        for match in filter(None, map(_DATED_FILE.fullmatch, names)):
            for alias in aliases:
                if group_of(alias) == match["group"]:
                    yield self._describe(alias, match[0], match["run"])

    def _describe(
        self, alias: str, name: str, run: str, *, may_be_left_over: bool = False
    ) -> BackupFile:
        if isinstance(self.location, DirectoryLocation):
            record = read_record(self.location.root / self._path(name))
        else:
            record = read_sidecar(self.location, self._path(name))
        return BackupFile(
            alias=alias,
            name=name,
            run_in_name=run,
            record=record,
            time_ms=record.time_ms if record else self._infer_time_ms(name, run),
            may_be_left_over=may_be_left_over,
        )

    def _infer_time_ms(self, name: str, run: str) -> int:
        zone = UTC if "/" in name else zone_in_directories()
        with suppress(ValueError):
            return time_of_run(run, zone)
        with suppress(LocationError):  # Not every storage reports modification times.
            return int(self.location.modified_at(self._path(name)) * 1000)
        return now_ms()

    def _path(self, name: str) -> str:
        path = self._directory / name
        return str(path) if path.name else ""

    def migration_times(self, file: BackupFile) -> list[str] | None:
        """Return a file's migration times. This downloads a remote file that has no record."""
        if file.record:
            return file.record.migrations
        with self._local_copy(self._path(file.name)) as path:
            return migration_times(path)

    def _local_copy(self, name: str) -> AbstractContextManager[Path]:
        if isinstance(self.location, DirectoryLocation):
            return nullcontext(self.location.root / name)
        return downloaded(self.location, name, no_progress)
