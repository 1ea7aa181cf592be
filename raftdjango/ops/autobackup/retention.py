"""Deletes expired daily backups. Each database keeps its newest files, and these files stay too:

* The backups of other series, so that a staging site that shares the location cannot delete
  production's backups. A recovered site has a new cluster id, and so a new series.
* The newest complete run. If one database fails for weeks, the others' newer files must not
  displace the only backup from which the whole site can be restored.
* Backups that predate the creation of the current database. If all machines are lost and the site
  is started again without a restore, these may be the only copy of its data.
"""

from __future__ import annotations

import sqlite3
from typing import TYPE_CHECKING

from raftdjango.conf import backed_up_aliases
from raftdjango.ops.backups.runs.grouping import group_into_runs
from raftdjango.ops.backups.runs.names import series_of_run
from raftdjango.ops.backups.runs.record import Record, RunInfo, delete_with_sidecar, save_sidecar
from raftdjango.ops.backups.site_origin import was_created_after
from raftdjango.sql.integrity import may_be_corruption

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftdjango.ops.backups.runs.catalog import BackupFile, Catalog
    from raftdjango.ops.backups.runs.grouping import Run


def files_of_series(catalog: Catalog, series: str) -> list[BackupFile]:
    """Return the daily backups of a series, oldest first. Omit any that were moved or renamed."""
    files = [
        file
        for file in catalog.files(backed_up_aliases())
        if series_of_run(file.run_in_name) == series and file.has_dated_name != catalog.is_remote
    ]
    return sorted(files, key=lambda file: (file.time_ms, file.name))


def prune(catalog: Catalog, series: str, keep: int, new_records: Mapping[str, Record]) -> None:
    """Delete all but the newest `keep` backups of each database that has just got a new backup."""
    files = files_of_series(catalog, series)
    protected = _files_of_newest_complete_run(group_into_runs(files))
    for alias, record in new_records.items():
        backups = [file for file in files if file.alias == alias]
        for expired in reversed(backups[:-keep]):
            # The new backup sorts first if this machine's clock is far behind.
            if expired in protected or expired.run_in_name == record.run.name:
                continue
            if _may_be_from_earlier_site(catalog, expired, record):
                break
            delete_with_sidecar(catalog.location, expired.name)


def _files_of_newest_complete_run(runs: list[Run]) -> set[BackupFile]:
    complete = list(filter(_is_complete, runs))
    # A file without a record may be an upload that was never verified, or may have been truncated.
    verified = [run for run in complete if all(file.record for file in run.files.values())]
    return {file for run in complete[-1:] + verified[-1:] for file in run.files.values()}


def _is_complete(run: Run) -> bool:
    """Return whether a run has all of today's databases that existed when it was made."""
    aliases = backed_up_aliases()
    if run.info:
        aliases = [alias for alias in aliases if alias in run.info.databases]
    return not run.missing(aliases)


def _may_be_from_earlier_site(catalog: Catalog, file: BackupFile, current: Record) -> bool:
    """Return whether the current database may have started without the data in a backup."""
    try:
        times = catalog.migration_times(file)
    except (sqlite3.Error, UnicodeDecodeError) as error:
        # A corrupt backup cannot be restored, but a file that cannot be opened may be intact.
        return not may_be_corruption(error)
    if not was_created_after(current.migrations, times):
        return False
    if catalog.is_remote and not file.record:
        # Without a sidecar, this file would be downloaded again every day.
        run = RunInfo(file.run_in_name, file.time_ms, backed_up_aliases())
        record = Record(run=run, time_ms=file.time_ms, node="", migrations=times)
        save_sidecar(catalog.location, file.name, record)
    return True
