"""Daily backups with retention, for `raftctl autobackup` and the Celery maintenance task.

In a directory, a backup is named `GROUP-RUN.sqlite3`, and `restore DIRECTORY --all` selects the
newest backup of each database. In a remote storage, it is named `RUN/ALIAS.sqlite3`, so that
`restore RUN --all --storage ALIAS` restores one day's backups.

`RUN` is `TIME-SERIES`, where the series has the cluster id (`backups/nightly_files.py`). Retention
deletes only backups of the same series, so a staging site that shares the location cannot delete
production's backups. A recovered site also has a new cluster id, so its earlier backups remain
until the operator deletes them, as do backups that have no series.

If all machines are lost and the site is started again without a restore, its daily backups are
empty. They must not displace the backups of the lost site, which may be the only copy of its data.
Retention therefore stops at the first backup that predates the creation of the current database.
"""

from __future__ import annotations

import logging
import os
import sqlite3
from contextlib import suppress
from datetime import UTC, datetime
from io import BytesIO
from pathlib import Path
from typing import TYPE_CHECKING
from uuid import uuid4

from django.utils import timezone

from raftdjango.archive.reader import main_group
from raftdjango.client.local_database import local_state
from raftdjango.conf import database_path, group_of, replicated_aliases
from raftdjango.fileio import unsynced
from raftdjango.fileio.durable import replacing
from raftdjango.fileio.locations import DirectoryLocation, LocationError, is_alias, open_location
from raftdjango.fileio.progress import no_progress
from raftdjango.ops.backups.backup import back_up, backup_order
from raftdjango.ops.backups.nightly_files import (
    files_by_series,
    format_run_name,
    format_series,
    migration_times,
    series_of_run,
    was_created_after,
)
from raftdjango.ops.backups.paths import database_backup_path, scratch_directory
from raftdjango.ops.backups.staleness import catch_up_for_backup
from raftdjango.ops.backups.storage import (
    check_private_path,
    downloaded,
    find_private_storage,
    upload,
)
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.audit_trail import record_backup
from raftdjango.ops.health.status import Unreachable
from raftdjango.ops.restore.pending import begin_restore
from raftdjango.sql.integrity import may_be_corruption
from raftdjango.wire.advice import MANAGE

if TYPE_CHECKING:
    from raftdjango.fileio.locations import StorageLocation
    from raftdjango.ops.autobackup.retry import Retry
    from raftdjango.ops.backups.nightly_files import Writer

logger = logging.getLogger("raftdjango")

TIMEOUT_S = 30.0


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


def local_series(writer: Writer) -> str:
    """Return the series of this site's backups, which contains its main database's cluster id."""
    aliases = {group_of(alias): alias for alias in replicated_aliases()}
    path = database_path(aliases[main_group(aliases)])
    state = local_state(path)
    if state is None or not state.cluster_id:
        raise OperationAborted(
            f"No backup was made, because {path} cannot be read or does not belong to a cluster "
            f"yet. To see whether this machine's raftnode is ready, run: {MANAGE} raftctl status"
        )
    return format_series(writer, state.cluster_id)


def backups_of_other_series(destination: Path | StorageLocation, series: str) -> list[str]:
    """Return the names of the daily backups that do not belong to `series`."""
    names: list[str] = []
    if isinstance(destination, Path):
        for alias in replicated_aliases():
            for owner, files in files_by_series(destination, group_of(alias)).items():
                if owner != series:
                    names += [file.name for file in files]
    else:
        runs, _ = destination.list("")
        for run in runs:
            if series_of_run(run) not in {None, series}:
                _, file_names = destination.list(run)
                names += [f"{run}/{file_name}" for file_name in file_names]
    return sorted(names)


def back_up_site(
    destination: Path | StorageLocation,
    keep: int,
    *,
    asked_by: str,
    series: str,
    retry: Retry | None = None,
) -> list[str]:
    """Back up each database, delete all but its newest `keep` backups, and return the new names.

    `series` is included in the names. Only backups with the same value are counted and deleted.

    If `keep` is 0, delete nothing. With `retry`, skip the databases that it does not include.

    If a database fails, continue with the others and raise `OperationAborted` at the end.
    """
    if keep < 0:
        raise ValueError(f"The number of backups to keep cannot be negative: {keep}.")
    run_name = _choose_run_name(destination, series, retry)
    names = []
    failures = []
    for alias in backup_order():
        if retry and not retry.includes(alias):
            continue
        try:
            if isinstance(destination, Path):
                names.append(_back_up_to_directory(alias, destination, series, keep, asked_by))
            else:
                names.append(_back_up_to_storage(alias, destination, run_name, keep, asked_by))
        except (OperationAborted, Unreachable, LocationError, OSError, sqlite3.Error) as error:
            failures.append(f"The daily backup of database {alias} did not complete: {error}")
    if failures:
        raise OperationAborted("\n".join(failures))
    return names


def _choose_run_name(destination: Path | StorageLocation, series: str, retry: Retry | None) -> str:
    """Return a new name, or the run that a retry completes, so that `restore RUN --all` works."""
    new_name = format_run_name(datetime.now(UTC), series)
    if retry is None or isinstance(destination, Path):
        return new_name
    try:
        runs, _ = destination.list("")
    except LocationError as error:
        raise OperationAborted(f"No backup was made. {error}") from None
    earliest = format_run_name(datetime.fromtimestamp(retry.since, UTC), series)
    recent = [run for run in runs if series_of_run(run) == series and earliest <= run <= new_name]
    return max(recent, default=new_name)


def _write_restorable_backup(alias: str, target: Path) -> int:
    """Write a backup, check that `restore` would accept it, and return its log index."""
    if warning := catch_up_for_backup(alias, timeout_s=TIMEOUT_S):
        logger.warning("%s", warning)
    # Until the backup has passed the check, neither retention nor `restore` must find it.
    with replacing(target, target.with_suffix(".unverified")) as unverified_path:
        index = back_up(database_path(alias), unverified_path, no_progress)
        with begin_restore(alias, timeout_s=TIMEOUT_S) as restore:
            restore.prepare(unverified_path, no_progress)
    return index


def _back_up_to_directory(
    alias: str, directory: Path, series: str, keep: int, asked_by: str
) -> str:
    group = group_of(alias)
    target = directory / f"{group}-{format_run_name(timezone.now(), series)}.sqlite3"
    unsynced.remove_abandoned(directory, f"{group}-*-{series}.unverified*")
    index = _write_restorable_backup(alias, target)
    record_backup(alias, index, str(target), asked_by=asked_by)
    current_times = migration_times(target)
    backups = files_by_series(directory, group).get(series, [])
    for expired in reversed(backups[:-keep]):
        if _may_be_from_earlier_site(expired, current_times):
            break
        if expired != target:  # The new backup sorts first if this machine's clock is far behind.
            unsynced.remove(expired)  # If it reappears, the next run deletes it again.
    return str(target)


def _back_up_to_storage(
    alias: str, storage: StorageLocation, run_name: str, keep: int, asked_by: str
) -> str:
    def name_in(run: str) -> str:
        return database_backup_path(Path(run), alias).as_posix()

    with scratch_directory() as directory:
        path = directory / "backup.sqlite3"
        index = _write_restorable_backup(alias, path)
        current_times = migration_times(path)
        # A retry may find an upload that was never verified, or shard keys that are outdated now.
        if storage.exists(name_in(run_name)):
            storage.delete(name_in(run_name))
        name = upload(storage, name_in(run_name), path, no_progress, no_progress)
    record_backup(alias, index, f"{name} in {storage.label}", asked_by=asked_by)
    directories, _ = storage.list("")
    runs = sorted(run for run in directories if series_of_run(run) == series_of_run(run_name))
    backups = [name_in(run) for run in runs if storage.exists(name_in(run))]
    for expired in reversed(backups[:-keep]):
        with downloaded(storage, expired, no_progress) as path:
            if _may_be_from_earlier_site(path, current_times):
                break
        if expired != name:
            storage.delete(expired)
    return name


def _may_be_from_earlier_site(backup: Path, current_times: list[str] | None) -> bool:
    """Return whether the current database may have started without the data in a backup."""
    try:
        return was_created_after(current_times, migration_times(backup))
    except (sqlite3.Error, UnicodeDecodeError) as error:
        # A corrupt backup cannot be restored, but a file that cannot be opened may be intact.
        return not may_be_corruption(error)
