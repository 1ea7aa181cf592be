"""Daily backups, for `raftctl autobackup` and the Celery maintenance task.

A backup is named `GROUP-RUN.sqlite3` in a directory, and `RUN/ALIAS.sqlite3` in a remote storage.
See `backups/runs/names.py` for `RUN`, and `retention.py` for which backups are deleted.
"""

from __future__ import annotations

import logging
import os
import sqlite3
from contextlib import suppress
from datetime import UTC
from functools import partial
from io import BytesIO
from pathlib import Path
from typing import TYPE_CHECKING
from uuid import uuid4

from raftdjango.conf import backed_up_aliases, database_path, group_of, is_shard, replicated_aliases
from raftdjango.fileio import unsynced
from raftdjango.fileio.durable import replacing
from raftdjango.fileio.locations import DirectoryLocation, LocationError, is_alias, open_location
from raftdjango.fileio.progress import no_progress
from raftdjango.ops.autobackup.retention import files_of_series, prune
from raftdjango.ops.backups.backup import back_up, backup_order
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
from raftdjango.shards.databases import KEYS_ALIAS
from raftdjango.wire.advice import MANAGE

if TYPE_CHECKING:
    from raftdjango.fileio.locations import StorageLocation
    from raftdjango.ops.autobackup.retry import Retry
    from raftdjango.ops.backups.runs.names import Writer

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
    cluster_id = local_cluster_id()
    if cluster_id is None:
        raise OperationAborted(
            "No backup was made, because the main database cannot be read or does not belong to a "
            "cluster yet. To see whether this machine's raftnode is ready, run: "
            f"{MANAGE} raftctl status"
        )
    return format_series(writer, cluster_id)


def backups_of_other_series(destination: Path | StorageLocation, series: str) -> list[str]:
    """Return the names of the daily backups that do not belong to `series`."""
    try:
        files = _catalog(destination).files(replicated_aliases())
    except OperationAborted:
        return []  # The backup itself reports an unusable location.
    return sorted(
        file.name for file in files if series_of_run(file.run_in_name) not in {None, series}
    )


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

    If `keep` is 0, delete nothing. With `retry`, complete the most recent run if possible.

    If a database fails, continue with the others and raise `OperationAborted` at the end.
    """
    if keep < 0:
        raise ValueError(f"The number of backups to keep cannot be negative: {keep}.")
    run, aliases = _plan_run(destination, series, retry)
    names = []
    records = {}
    failures = []
    for alias in backup_order():
        if alias not in aliases:
            continue
        try:
            name, records[alias] = _back_up_database(alias, destination, run, asked_by)
            names.append(name)
            if is_shard(alias):
                aliases = [*aliases, KEYS_ALIAS]  # The keys must not be older than any shard.
        except (OperationAborted, Unreachable, LocationError, OSError, sqlite3.Error) as error:
            failures.append(f"The daily backup of database {alias} did not complete: {error}")
    try:
        if keep and records:
            prune(_catalog(destination), series, keep, records)
    except (OperationAborted, LocationError) as error:
        failures.append(f"The expired daily backups could not be deleted: {error}")
    if failures:
        raise OperationAborted("\n".join(failures))
    return names


def _catalog(destination: Path | StorageLocation) -> Catalog:
    return Catalog(DirectoryLocation(destination) if isinstance(destination, Path) else destination)


def _plan_run(
    destination: Path | StorageLocation, series: str, retry: Retry | None
) -> tuple[RunInfo, list[str]]:
    """Return the run to write to, and the databases to back up."""
    aliases = backed_up_aliases()
    zone = zone_in_directories() if isinstance(destination, Path) else UTC
    new_run = RunInfo.start(series, aliases, zone)
    if retry is None:
        return new_run, aliases
    if not any(map(retry.includes, aliases)):
        return new_run, []  # Another machine has finished the run in the meantime.
    runs = group_into_runs(files_of_series(_catalog(destination), series))
    recent = [run for run in runs if retry.since * 1000 <= run.time_ms <= new_run.time_ms]
    if recent and recent[-1].info and (unfinished := _unfinished_aliases(recent[-1], aliases)):
        return recent[-1].info, unfinished
    return new_run, aliases


def _unfinished_aliases(run: Run, aliases: list[str]) -> list[str]:
    unverified = [alias for alias, file in run.files.items() if not file.record]
    return run.missing(aliases) + unverified


def _write_restorable_backup(alias: str, target: Path, run: RunInfo) -> int:
    """Write a backup, check that `restore` would accept it, and return its log index."""
    if warning := catch_up_for_backup(alias, timeout_s=TIMEOUT_S):
        logger.warning("%s", warning)
    finish = partial(append_record, run=run, time_ms=now_ms())
    # Until the backup has passed the check, neither retention nor `restore` must find it.
    with replacing(target, target.with_suffix(".unverified")) as unverified_path:
        index = back_up(database_path(alias), unverified_path, no_progress, finish=finish)
        with begin_restore(alias, timeout_s=TIMEOUT_S) as restore:
            restore.prepare(unverified_path, no_progress)
    return index


def _back_up_database(
    alias: str, destination: Path | StorageLocation, run: RunInfo, asked_by: str
) -> tuple[str, Record]:
    if isinstance(destination, Path):
        return _back_up_to_directory(alias, destination, run, asked_by)
    return _back_up_to_storage(alias, destination, run, asked_by)


def _back_up_to_directory(
    alias: str, directory: Path, run: RunInfo, asked_by: str
) -> tuple[str, Record]:
    group = group_of(alias)
    target = directory / f"{group}-{run.name}.sqlite3"
    unsynced.remove_abandoned(directory, f"{group}-*-{series_of_run(run.name)}.unverified*")
    index = _write_restorable_backup(alias, target, run)
    record = read_new_record(target)
    record_backup(alias, index, str(target), asked_by=asked_by)
    return str(target), record


def _back_up_to_storage(
    alias: str, storage: StorageLocation, run: RunInfo, asked_by: str
) -> tuple[str, Record]:
    name = database_backup_path(Path(run.name), alias).as_posix()
    with scratch_directory() as directory:
        path = directory / "backup.sqlite3"
        index = _write_restorable_backup(alias, path, run)
        record = read_new_record(path)
        # A retry may find an upload that was never verified, or shard keys that are outdated now.
        if storage.exists(name):
            delete_with_sidecar(storage, name)
        name = upload(storage, name, path, no_progress, no_progress)
    save_sidecar(storage, name, record)
    record_backup(alias, index, f"{name} in {storage.label}", asked_by=asked_by)
    return name, record
