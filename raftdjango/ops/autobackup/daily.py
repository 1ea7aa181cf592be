"""Daily backups, for `raftctl autobackup`.

A backup is named `GROUP-RUN.sqlite3` in a directory, and `RUN/ALIAS.sqlite3` in a remote storage.
See `backups/runs/names.py` for `RUN`, and `retention.py` for which backups are deleted.
"""

from __future__ import annotations

import logging
import os
import sqlite3
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC
from functools import partial
from io import BytesIO
from pathlib import Path
from typing import TYPE_CHECKING
from uuid import uuid4

from raftdjango.conf import backed_up_aliases, database_path, group_of, replicated_aliases
from raftdjango.fileio import unsynced
from raftdjango.fileio.durable import replacing
from raftdjango.fileio.locations import DirectoryLocation, LocationError, is_alias, open_location
from raftdjango.fileio.progress import no_progress
from raftdjango.messages.advice import command
from raftdjango.ops.autobackup.retention import files_of_series, prune, with_predecessors
from raftdjango.ops.backups.backup import back_up, backup_order
from raftdjango.ops.backups.order import in_backup_order, prerequisites
from raftdjango.ops.backups.paths import database_backup_path, scratch_directory
from raftdjango.ops.backups.runs.catalog import Catalog
from raftdjango.ops.backups.runs.grouping import Run, group_into_runs
from raftdjango.ops.backups.runs.names import (
    format_series,
    local_cluster_id,
    now_ms,
    series_of_run,
    zone_in_directories,
)
from raftdjango.ops.backups.runs.record import (
    Record,
    RunInfo,
    append_record,
    delete_with_sidecar,
    read_new_record,
    save_sidecar,
)
from raftdjango.ops.backups.staleness import catch_up_for_backup
from raftdjango.ops.backups.storage import (
    check_private_path,
    find_private_storage,
    upload,
)
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.audit_trail import record_backup
from raftdjango.ops.health.status import Unreachable
from raftdjango.ops.restore.pending import begin_restore

if TYPE_CHECKING:
    from collections.abc import Collection

    from raftdjango.fileio.locations import StorageLocation
    from raftdjango.ops.autobackup.retry import Retry

logger = logging.getLogger("raftdjango")

TIMEOUT_S = 30.0


class _CannotReplace(OperationAborted):
    """Raised when a retry cannot delete a file of its run, for example in a locked bucket."""


@dataclass
class _Attempt:
    """One attempt to write a run, or to complete it."""

    run: RunInfo
    aliases: list[str]
    """The databases for which the run has no usable file."""
    newest_ms: int = 0
    """The time of the run's newest file."""

    def includes(self, alias: str, written: Collection[str]) -> bool:
        """Return whether a database needs a backup, now that `written` have got theirs."""
        return alias in self.aliases or any(other in written for other in prerequisites(alias))

    def next_time_ms(self) -> int:
        """Return the time for a new file.

        The times show whether the uploads are older than the rows, so they must increase even if
        this machine's clock is behind that of the machine that began the run.
        """
        self.newest_ms = max(now_ms(), self.newest_ms + 1)
        return self.newest_ms


def open_destination(where: str | Path) -> Path | StorageLocation:
    """Return the directory or remote storage that a value of the `BACKUPS` setting refers to.

    Raise `OperationAborted` if it is publicly accessible. No files are accessed.
    """
    if not is_alias(where):
        if not Path(where).is_absolute():
            raise OperationAborted(f"{where} is neither an alias in STORAGES nor an absolute path.")
        check_private_path(Path(where))
        return Path(where)
    storage = find_private_storage(str(where))
    location = open_location(where)
    return location.root if isinstance(location, DirectoryLocation) else storage


def check_writable(destination: Path | StorageLocation) -> None:
    """Raise `OperationAborted` if the destination is a directory that cannot be written to."""
    if isinstance(destination, Path) and not (
        os.path.isdir(destination) and os.access(destination, os.W_OK)  # noqa: PTH112
    ):
        raise OperationAborted(
            f"{destination} is not a directory that the current user can write to. Create or "
            "mount the directory, and give the site's user write access to it."
        )


def check_accepts_file(setting: str, where: str | Path) -> None:
    """Write, read and delete a small file. Raise `OperationAborted` if it cannot be stored."""
    try:
        location = open_location(where)
        name = location.save(f".deploy-{uuid4().hex}", BytesIO(b"This file can be deleted.\n"))
        try:
            location.read(name)
        finally:
            with suppress(LocationError):  # A bucket may deny deletions to protect the backups.
                location.delete(name)
    except LocationError as error:
        raise OperationAborted(
            f"The location of RAFTDJANGO[{setting!r}] does not accept a file. {error} Check that "
            "the location exists, and that the site has permission to write and read there."
        ) from None


def local_series() -> str:
    """Return the series of this site's backups, which contains its main database's cluster id."""
    cluster_id = local_cluster_id()
    if cluster_id is None:
        raise OperationAborted(
            "No backup was made, because the main database cannot be read or does not belong to a "
            "cluster yet. To see whether this machine's raftnode is ready, run: "
            f"{command('status')}"
        )
    return format_series("cluster", cluster_id)


def backups_of_other_series(destination: Path | StorageLocation, series: str) -> list[str]:
    """Return the names of the daily backups that do not belong to `series`."""
    try:
        files = _catalog(destination).files(replicated_aliases())
    except OperationAborted:
        return []  # The backup itself reports an unusable location.
    own = {None, *with_predecessors(series)}
    return sorted(file.name for file in files if series_of_run(file.run_in_name) not in own)


def back_up_site(
    destination: Path | StorageLocation,
    keep: int,
    *,
    asked_by: str,
    series: str,
    retry: Retry | None = None,
) -> list[str]:
    """Back up each database, delete the backups that have expired, and return the new names.

    `series` is included in the names. Only backups with the same value are counted and deleted.

    `keep` is the value of `BACKUPS_KEEP`, or 0 to delete nothing. With `retry`, complete the most
    recent run if possible.

    If a database fails, continue with the others and raise `OperationAborted` at the end.
    """
    attempt = _plan_attempt(destination, series, retry)
    try:
        names, records, failures = _back_up_each(destination, attempt, asked_by)
    except _CannotReplace as error:
        logger.warning("%s A new run is being made instead.", error)
        attempt = _plan_attempt(destination, series, None)
        names, records, failures = _back_up_each(destination, attempt, asked_by)
    try:
        if keep and records:
            prune(_catalog(destination), series, keep, records)
    except (OperationAborted, LocationError) as error:
        failures.append(f"The expired daily backups could not be deleted: {error}")
    if failures:
        raise OperationAborted("\n".join(failures))
    return names


def _back_up_each(
    destination: Path | StorageLocation, attempt: _Attempt, asked_by: str
) -> tuple[list[str], dict[str, Record], list[str]]:
    """Return the names of the new files, their records by alias, and a message for each failure."""
    names = []
    records: dict[str, Record] = {}
    failures = []
    for alias in backup_order():
        if not attempt.includes(alias, records):
            continue
        try:
            name, records[alias] = _back_up_database(alias, destination, attempt, asked_by)
            names.append(name)
        except _CannotReplace:
            raise
        except (OperationAborted, Unreachable, LocationError, OSError, sqlite3.Error) as error:
            failures.append(f"The daily backup of database {alias} did not complete: {error}")
    return names, records, failures


def _catalog(destination: Path | StorageLocation) -> Catalog:
    return Catalog(DirectoryLocation(destination) if isinstance(destination, Path) else destination)


def _plan_attempt(
    destination: Path | StorageLocation, series: str, retry: Retry | None
) -> _Attempt:
    """Choose the run to write to, and the databases to back up."""
    aliases = in_backup_order(backed_up_aliases())
    zone = zone_in_directories() if isinstance(destination, Path) else UTC
    new_run = RunInfo.start(series, aliases, zone)
    if retry is None:
        return _Attempt(new_run, aliases)
    if not any(map(retry.includes, aliases)):
        return _Attempt(new_run, [])  # Another machine has finished the run in the meantime.
    runs = group_into_runs(files_of_series(_catalog(destination), series))
    recent = [run for run in runs if retry.since * 1000 <= run.time_ms <= new_run.time_ms]
    if recent and (completion := _plan_completion(recent[-1], aliases)):
        return completion
    return _Attempt(new_run, aliases)


def _plan_completion(run: Run, aliases: list[str]) -> _Attempt | None:
    """Return an attempt that completes a run, or None if that is unnecessary or impossible."""
    unverified = [alias for alias, file in run.files.items() if not file.record]
    unfinished = run.missing(aliases) + unverified
    if not run.info or not unfinished:
        return None
    # An earlier release, with a different order, may have begun the run.
    info = replace(run.info, databases=in_backup_order(run.info.databases))
    return _Attempt(info, unfinished, max(file.time_ms for file in run.files.values()))


def _write_restorable_backup(alias: str, target: Path, attempt: _Attempt) -> int:
    """Write a backup, check that `restore` would accept it, and return its log index."""
    if warning := catch_up_for_backup(alias, timeout_s=TIMEOUT_S):
        logger.warning("%s", warning)
    finish = partial(append_record, run=attempt.run, time_ms=attempt.next_time_ms())
    # Until the backup has passed the check, neither retention nor `restore` must find it.
    with replacing(target, target.with_suffix(".unverified")) as unverified_path:
        index = back_up(database_path(alias), unverified_path, no_progress, finish=finish)
        with begin_restore(alias, timeout_s=TIMEOUT_S) as restore:
            restore.prepare(unverified_path, no_progress)
    return index


def _back_up_database(
    alias: str, destination: Path | StorageLocation, attempt: _Attempt, asked_by: str
) -> tuple[str, Record]:
    if isinstance(destination, Path):
        return _back_up_to_directory(alias, destination, attempt, asked_by)
    return _back_up_to_storage(alias, destination, attempt, asked_by)


def _back_up_to_directory(
    alias: str, directory: Path, attempt: _Attempt, asked_by: str
) -> tuple[str, Record]:
    run = attempt.run
    group = group_of(alias)
    target = directory / f"{group}-{run.name}.sqlite3"
    unsynced.remove_abandoned(directory, f"{group}-*-{series_of_run(run.name)}.unverified*")
    index = _write_restorable_backup(alias, target, attempt)
    record = read_new_record(target)
    record_backup(alias, index, str(target), asked_by=asked_by)
    return str(target), record


def _back_up_to_storage(
    alias: str, storage: StorageLocation, attempt: _Attempt, asked_by: str
) -> tuple[str, Record]:
    name = database_backup_path(Path(attempt.run.name), alias).as_posix()
    with scratch_directory() as directory:
        path = directory / "backup.sqlite3"
        index = _write_restorable_backup(alias, path, attempt)
        record = read_new_record(path)
        # A retry may find a file that was never verified, or that is older than the rows now.
        if storage.exists(name):
            try:
                delete_with_sidecar(storage, name)
            except LocationError as error:
                raise _CannotReplace(f"The backup {name} could not be replaced. {error}") from error
        name = upload(storage, name, path, no_progress, no_progress)
    save_sidecar(storage, name, record)
    record_backup(alias, index, f"{name} in {storage.label}", asked_by=asked_by)
    return name, record
