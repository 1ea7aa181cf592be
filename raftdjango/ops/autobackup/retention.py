"""Deletes expired daily backups.

Each database keeps its newest `BACKUPS_KEEP` files, and one file from each of the last
`BACKUPS_KEEP` days on which it was backed up. With one backup a day, these are the same files.
Additional backups therefore never displace an earlier day, and at most double the number of files.
Days without a backup do not count, so neither an outage nor a clock that jumps ahead deletes any.

These files stay too:

* The backups of other series, so that a staging site that shares the location cannot delete
  production's backups. A recovered site has a new cluster id, and so a new series. A site in
  containers gets new ids without an operator, so it also deletes its predecessors' backups.
* The backups of a predecessor that was lost before it had uploaded a base backup. The archive
  cannot restore that cluster's writes, so these may be the only copy.
* The newest complete run. If one database fails for weeks, the others' newer files must not
  displace the only backup from which the whole site can be restored.
* Backups that predate the creation of the current database. If all machines are lost and the site
  is started again without a restore, these may be the only copy of its data.
"""

from __future__ import annotations

import sqlite3
from typing import TYPE_CHECKING

from raftdjango.conf import backed_up_aliases
from raftdjango.ops import site_locations
from raftdjango.ops.backups.runs.grouping import group_into_runs
from raftdjango.ops.backups.runs.names import CLUSTER_ID_DIGITS, format_series, series_of_run
from raftdjango.ops.backups.runs.record import Record, RunInfo, delete_with_sidecar, save_sidecar
from raftdjango.ops.backups.site_origin import was_created_after
from raftdjango.ops.timelines.missing_bases import find_incomplete_clusters
from raftdjango.sql.integrity import may_be_corruption

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from raftdjango.ops.backups.runs.catalog import BackupFile, Catalog
    from raftdjango.ops.backups.runs.grouping import Run

DAY_MS = 24 * 3600 * 1000


def with_predecessors(series: str) -> set[str]:
    """Return this series, and those of the clusters that this site has replaced."""
    writer = series.partition("-")[0]
    return {series, *(f"{writer}-{cluster}" for cluster in site_locations.find_predecessors())}


def _expiring_series(series: str) -> set[str]:
    """Return the series whose backups the writer of this series may delete."""
    predecessors = with_predecessors(series) - {series}
    incomplete = find_incomplete_clusters() if predecessors else set()
    suffixes = tuple(cluster_id.hex()[:CLUSTER_ID_DIGITS] for cluster_id in incomplete)
    return {series, *(item for item in predecessors if not item.endswith(suffixes))}


def files_of_series(catalog: Catalog, *series: str) -> list[BackupFile]:
    """Return these series' daily backups, oldest first. Omit any that were moved or renamed."""
    files = catalog.files(backed_up_aliases())
    own_files = [file for file in files if _is_in_series(file, series, catalog)]
    return sorted(own_files, key=lambda file: (file.time_ms, file.name))


def _is_in_series(file: BackupFile, series: Collection[str], catalog: Catalog) -> bool:
    return series_of_run(file.run_in_name) in series and file.has_dated_name != catalog.is_remote


def prune(catalog: Catalog, series: str, keep: int, new_records: Mapping[str, Record]) -> None:
    """Delete the expired backups of each database that has just got a new backup."""
    files = files_of_series(catalog, *_expiring_series(series))
    runs = group_into_runs(files)
    complete_runs = list(filter(_is_complete, runs))
    protected = _files_of_newest_complete_run(runs, complete_runs)
    for alias, record in new_records.items():
        backups = [file for file in files if file.alias == alias]
        # With the value 1, the operator has asked for the space of a single backup.
        if keep > 1:
            protected.update(_file_of_each_day(alias, runs, complete_runs)[-keep:])
        for expired in reversed(backups[:-keep]):
            # The new backup sorts first if this machine's clock is far behind.
            if expired in protected or expired.run_in_name == record.run.name:
                continue
            if _may_be_from_earlier_site(catalog, expired, record):
                break
            delete_with_sidecar(catalog.location, expired.name)


def _file_of_each_day(alias: str, runs: list[Run], complete: list[Run]) -> list[BackupFile]:
    """Return a database's file from the first run of each UTC day, preferring a complete run.

    The first run is normally the scheduled one. It predates that day's mistakes, whereas forced
    backups are often a reaction to them.
    """
    files_by_day: dict[int, BackupFile] = {}
    for run in [*complete, *runs]:
        if alias in run.files:
            files_by_day.setdefault(run.time_ms // DAY_MS, run.files[alias])
    return [files_by_day[day] for day in sorted(files_by_day)]


def _files_of_newest_complete_run(runs: list[Run], complete: list[Run]) -> set[BackupFile]:
    # A file without a record may be an upload that was never verified, or may have been truncated.
    verified = [run for run in complete if all(file.record for file in run.files.values())]
    # Release 0.7 counted outdated uploads as complete, and may have deleted every better run.
    full = [run for run in runs if run.files.keys() >= set(_required_aliases(run))]
    newest = complete[-1:] + verified[-1:] + full[-1:]
    return {file for run in newest for file in run.files.values()}


def _is_complete(run: Run) -> bool:
    return not run.missing(_required_aliases(run))


def _required_aliases(run: Run) -> list[str]:
    """Return those of today's databases that existed when a run was made."""
    return [alias for alias in backed_up_aliases() if not run.info or alias in run.info.databases]


def find_permanent(runs: list[Run], cluster_id: bytes, catalog: Catalog) -> list[Run]:
    """Return those of the runs in its `BACKUPS` location that a cluster will keep forever."""
    series = _expiring_series(format_series("cluster", cluster_id))
    own = [run for run in runs if series_of_run(run.name) in series]
    expiring = [run for run in own if _expires(run, own[-1], series, catalog)]
    return [run for run in runs if run not in expiring]


def _expires(run: Run, newest: Run, series: Collection[str], catalog: Catalog) -> bool:
    return all(
        _is_in_series(file, series, catalog)
        and not _has_started_empty(newest.files.get(file.alias), file)
        for file in run.files.values()
    )


def _has_started_empty(later: BackupFile | None, earlier: BackupFile) -> bool:
    if not (later and later.record and earlier.record):
        return False
    return was_created_after(later.record.migrations, earlier.record.migrations)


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
