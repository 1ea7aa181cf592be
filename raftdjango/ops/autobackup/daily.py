"""Makes the daily backup on one of the machines that have been asked to.

A backup that fails is never completed later. The next attempt is a new backup of every database, so
the uploads in a backup are always newer than the rows that refer to them.
"""

from __future__ import annotations

import os
from contextlib import suppress
from io import BytesIO
from pathlib import Path
from typing import TYPE_CHECKING
from uuid import uuid4

from django.db import DatabaseError

from raftdjango.conf import backed_up_aliases, database_path, get_settings, replicated_aliases
from raftdjango.locks import lock_database_alias
from raftdjango.ops import site_locations
from raftdjango.ops.archive_claim import check_may_back_up
from raftdjango.ops.autobackup import bucket_protection, retention, scheduler
from raftdjango.ops.autobackup.weekly import rehearse_if_due
from raftdjango.ops.backups import manifest
from raftdjango.ops.backups.backup import back_up, backup_order, check_not_diverged
from raftdjango.ops.backups.catalog import Catalog
from raftdjango.ops.backups.staleness import catch_up_for_backup
from raftdjango.ops.backups.storage import check_private_path, find_private_storage
from raftdjango.ops.cron.jobs import Job, JobNotRun, is_locked, lock_name
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.audit_trail import record_backup
from raftdjango.ops.health.container import check_volume_is_current
from raftdjango.ops.health.status import Unreachable
from raftdjango.ops.restore.pending import begin_restore
from raftdjango.utils.advice import command
from raftdjango.utils.files.locations import (
    DirectoryLocation,
    LocationError,
    is_alias,
    open_location,
)
from raftdjango.utils.files.progress import no_progress
from raftdjango.utils.wall_clock import wall_time

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.ops.backups.manifest import Backup, BackupLocation
    from raftdjango.ops.dialog import Dialog

# Machines that run release 0.9 recognize a daily backup by these two names, and then make none.
BACKUP_JOB = "raftdjango-backup"
ASKED_BY = "the daily backup"
BACKUP_JOB_INTERVAL_S = 20 * 60
"""Starts that are less than half of this interval apart count as one run."""
TIMEOUT_S = 30.0


class DailyBackup:
    """One machine's attempt. An unfit machine fails here, before it can claim the job."""

    def __init__(self, dialog: Dialog, *, timeout_s: float) -> None:
        self._started_at = wall_time()
        self._dialog = dialog
        where = get_settings().backups
        if not where:
            raise OperationAborted(
                "No backup was made, because RAFTDJANGO['BACKUPS'] is not set. Set it to a "
                "directory or to an alias in STORAGES."
            )
        self._where = where
        check_may_back_up()
        check_volume_is_current()
        self._location = open_destination(where)
        _check_writable(self._location)
        for alias in replicated_aliases():
            check_not_diverged(alias, timeout_s=timeout_s)
        self._cluster_id = _require_cluster_id()
        self.files: list[str] = []
        """The files of the backup that this machine has made."""

    def make(self) -> None:
        """Make a backup now. This needs no majority."""
        self._warn_about_other_clusters()
        keep = get_settings().backups_keep
        backup = back_up_site(self._location, self._cluster_id, keep, self._dialog.warn)
        self.files = [_path_of(self._location, file.name) for file in backup.files.values()]
        for file in self.files:
            self._dialog.say(f"{file}: Saved and verified a backup.")
        bucket_protection.report_once(self._where, self.files[0], self._dialog)

    def make_once(self) -> None:
        """Make a backup, unless another machine has just started one."""
        self._run_job(self.make)

    def make_if_due(self) -> None:
        """Make a backup if the site has no complete backup since 03:00 UTC."""

        def make_if_still_due() -> None:
            if self._is_due():  # Another machine may have finished while this one was waiting.
                self.make()

        if _is_running():
            self._dialog.say("No backup was made, because the daily backup is still running.")
        elif self._is_due():
            self._run_job(make_if_still_due)

    def _is_due(self) -> bool:
        try:
            is_due = scheduler.is_due(Catalog(self._location), manifest.short_id(self._cluster_id))
        except LocationError as error:
            raise OperationAborted(f"The backups could not be listed. {error}") from None
        if not is_due:
            self._dialog.say("No backup is due before 03:00 UTC.")
        return is_due

    def _run_job(self, make: Callable[[], None]) -> None:
        failures: list[OperationAborted] = []

        def work() -> int:
            try:
                make()
            except OperationAborted as error:
                failures.append(error)
            return len(failures)

        alias = _job_database()
        try:
            job = Job(BACKUP_JOB, BACKUP_JOB_INTERVAL_S, self._dialog.warn)
            status = job.run_once(self._started_at, work)
        except JobNotRun as error:
            raise OperationAborted(str(error)) from error
        except DatabaseError as error:
            raise OperationAborted(
                f"The backup run could not be recorded: {error}. If a table is missing, run: "
                f"{command('manage', 'migrate', 'raftdjango', '--database', alias)}"
            ) from error
        if status is None:
            self._dialog.say(
                "No backup was made, because one was started in the last ten minutes. To make "
                "another backup, add --force."
            )
        elif get_settings().archive:
            rehearse_if_due(self._dialog)  # The archive matters all the more if backups fail.
        if failures:
            raise failures[0]

    def _warn_about_other_clusters(self) -> None:
        try:
            backups = Catalog(self._location).backups(daily_only=True)
            own = {manifest.short_id(self._cluster_id), *site_locations.find_predecessors()}
        except (OperationAborted, LocationError, OSError):
            return  # The backup itself reports an unusable location.
        if others := [backup.name for backup in backups if backup.cluster not in own]:
            self._dialog.warn(
                f"The BACKUPS location contains daily backups of another cluster, such as "
                f"{others[-1]}. This site will never delete them. If they are earlier backups of "
                "this site, move or delete them once you no longer need them. If another site "
                "writes them, give that site its own location."
            )


def back_up_site(
    location: BackupLocation, cluster_id: bytes, keep: int, warn: Callable[[str], None]
) -> Backup:
    """Make a daily backup, and delete the backups that have expired, unless `keep` is 0.

    If a database fails, save the others and raise `OperationAborted` at the end.
    """
    # Abandoned files go first, because the new backup may need their space.
    with suppress(OperationAborted, LocationError):  # The next backup tries again.
        retention.delete_abandoned(location, retention.expiring_clusters(cluster_id))
    name = manifest.new_name("daily", cluster_id)
    indexes = {}
    failures = []

    def write(alias: str, path: Path) -> int:
        if warning := catch_up_for_backup(alias, timeout_s=TIMEOUT_S):
            warn(warning)
        time_ms = manifest.now_ms()
        indexes[alias] = back_up(database_path(alias), path, no_progress)
        _check_restorable(alias, path)
        return time_ms

    try:
        backup = manifest.save_backup(location, name, backup_order(), write, name=name)
    except manifest.BackupIncomplete as error:
        backup = error.backup
        failures.append(str(error))
    except OperationAborted:
        _delete_if_unfinished(location, name)
        raise
    for alias, file in backup.files.items():
        record_backup(alias, indexes[alias], f"{file.name} in {location.label}", asked_by=ASKED_BY)
    try:
        if keep:
            clusters = retention.expiring_clusters(cluster_id)
            retention.delete_expired(Catalog(location), clusters, keep, backup)
    except (OperationAborted, LocationError) as error:
        failures.append(f"The expired daily backups could not be deleted: {error}")
    if failures:
        raise OperationAborted("\n".join(failures))
    return backup


def _delete_if_unfinished(location: BackupLocation, name: str) -> None:
    with suppress(LocationError):
        if manifest.read_manifest(location, "", name) is None:
            manifest.delete_directory(location, name, backed_up_aliases())


def _check_restorable(alias: str, path: Path) -> None:
    try:
        with begin_restore(alias, timeout_s=TIMEOUT_S) as restore:
            restore.prepare(path, no_progress)
    except Unreachable as error:
        raise OperationAborted(str(error)) from error


def _path_of(location: BackupLocation, name: str) -> str:
    return str(location.root / name) if isinstance(location, DirectoryLocation) else name


def _require_cluster_id() -> bytes:
    cluster_id = manifest.local_cluster_id()
    if cluster_id is None:
        raise OperationAborted(
            "No backup was made, because the main database cannot be read or does not belong to a "
            "cluster yet. To see whether this machine's raftnode is ready, run: "
            f"{command('status')}"
        )
    return cluster_id


def _job_database() -> str:
    try:
        return lock_database_alias()
    except ValueError:
        raise OperationAborted(
            "autobackup records its runs in a replicated database. If 'default' is not "
            "replicated, add 'raftdjango.routers.ReplicatedRouter' to DATABASE_ROUTERS."
        ) from None


def _is_running() -> bool:
    _job_database()
    with suppress(DatabaseError):  # The job reports this error.
        return is_locked(lock_name(BACKUP_JOB))
    return False


# -- The location ---------------------------------------------------------------------------------


def open_destination(where: str | Path) -> BackupLocation:
    """Return the directory or remote storage that a value of the `BACKUPS` setting refers to.

    Raise `OperationAborted` if it is publicly accessible. No files are accessed.
    """
    if not is_alias(where):
        if not Path(where).is_absolute():
            raise OperationAborted(f"{where} is neither an alias in STORAGES nor an absolute path.")
        check_private_path(Path(where))
        return DirectoryLocation(Path(where))
    storage = find_private_storage(str(where))
    location = open_location(where)
    return location if isinstance(location, DirectoryLocation) else storage


def _check_writable(location: BackupLocation) -> None:
    if isinstance(location, DirectoryLocation) and not (
        os.path.isdir(location.root) and os.access(location.root, os.W_OK)  # noqa: PTH112
    ):
        raise OperationAborted(
            f"{location.root} is not a directory that the current user can write to. Create or "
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
