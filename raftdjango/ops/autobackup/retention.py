"""Deletes expired daily backups, and the remains of unfinished ones.

A site keeps its newest `BACKUPS_KEEP` complete backups, and one backup from each of the last
`BACKUPS_KEEP` days on which it made any. With one backup a day, these are the same backups.
Additional backups therefore never displace an earlier day. Days without a backup do not count, so
neither an outage nor a clock that jumps ahead deletes any. The days are counted for each database,
so that the backups that omit a failing database do not displace those that contain it.

These backups stay too:

* The backups of other clusters, so that a staging site that shares the location cannot delete
  production's backups. A recovered site has a new cluster id. A site in containers gets new ids
  without an operator, so it also deletes its predecessors' backups.
* The backups of a predecessor that was lost before it had uploaded a base backup. The archive
  cannot restore that cluster's writes, so these may be the only copy.
* The newest backup of each database, even if the database has been removed from the settings.
* Backups that predate the creation of the current database. If all machines are lost and the site
  is started again without a restore, these may be the only copy of its data.
"""

from __future__ import annotations

import sqlite3
from typing import TYPE_CHECKING

from raftdjango.conf import backed_up_aliases
from raftdjango.formats.sql.integrity import may_be_corruption
from raftdjango.ops import site_locations
from raftdjango.ops.backups import manifest, older_layouts
from raftdjango.ops.backups.catalog import newest_files_in
from raftdjango.ops.backups.manifest import short_id, was_created_after
from raftdjango.ops.timelines.missing_bases import find_incomplete_clusters

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from raftdjango.ops.backups.catalog import Catalog
    from raftdjango.ops.backups.manifest import Backup, BackupFile, BackupLocation

DAY_MS = 24 * 3600 * 1000
ABANDONED_AFTER_MS = DAY_MS
"""Twice the time after which the scheduler stops a backup. A forced backup holds no lock, so only
its age shows that an unfinished backup is no longer in progress."""


def expiring_clusters(cluster_id: bytes) -> set[str]:
    """Return the clusters whose backups this cluster may delete."""
    predecessors = site_locations.find_predecessors()
    incomplete = find_incomplete_clusters() if predecessors else set()
    return {short_id(cluster_id)} | (predecessors - set(map(short_id, incomplete)))


def delete_abandoned(location: BackupLocation, clusters: Collection[str]) -> None:
    """Delete the remains of backups whose process was killed."""
    for name in manifest.find_unfinished(location, clusters):
        if manifest.time_of(name) < manifest.now_ms() - ABANDONED_AFTER_MS:
            manifest.delete_directory(location, name, backed_up_aliases())


def delete_expired(catalog: Catalog, clusters: Collection[str], keep: int, new: Backup) -> None:
    """Delete the backups that have expired now that `new` has been made."""
    # The listing may not have the new backup yet. It is the newest even if the clock is behind.
    backups = [
        backup
        for backup in catalog.backups(daily_only=True)
        if _may_expire(backup, clusters) and backup.name != new.name
    ]
    backups.append(new)
    retained = _find_retained(backups, keep)
    current = {**newest_files_in(backups), **new.files}
    for backup in reversed(backups):
        if backup in retained:
            continue
        if _may_be_from_earlier_site(catalog, backup, current):
            break
        if backup.has_manifest:
            manifest.delete_directory(catalog.location, backup.directory, backup.files)
        elif _is_complete(new):  # An earlier release may not have verified those that remain.
            older_layouts.delete_files(catalog.location, backup)


def _may_expire(backup: Backup, clusters: Collection[str]) -> bool:
    return backup.is_in_place and backup.cluster in clusters


def _find_retained(backups: list[Backup], keep: int) -> set[Backup]:
    complete = list(filter(_is_complete, backups))
    retained = set(complete[-keep:])
    for alias in newest_files_in(backups):
        with_alias = [backup for backup in backups if alias in backup.files]
        retained.add(with_alias[-1])
        # With the value 1, the operator has asked for the space of a single backup.
        if keep > 1 and alias in backed_up_aliases():
            retained.update(_first_of_each_day(with_alias)[-keep:])
    return retained


def _first_of_each_day(backups: list[Backup]) -> list[Backup]:
    """Return the first backup of each UTC day, preferring a complete backup.

    The first backup is normally the scheduled one. It predates that day's mistakes, whereas forced
    backups are often a reaction to them.
    """
    by_day: dict[int, Backup] = {}
    for backup in [*filter(_is_complete, backups), *backups]:
        by_day.setdefault(backup.time_ms // DAY_MS, backup)
    return [by_day[day] for day in sorted(by_day)]


def _is_complete(backup: Backup) -> bool:
    """Return whether a backup has those of today's databases that existed when it was made."""
    existed = backup.databases or backed_up_aliases()
    return not backup.missing(alias for alias in backed_up_aliases() if alias in existed)


def _may_be_from_earlier_site(
    catalog: Catalog, backup: Backup, current: Mapping[str, BackupFile]
) -> bool:
    """Return whether a current database may have started without the data in a backup."""
    try:
        return any(
            was_created_after(
                catalog.migration_times(current[alias]), catalog.migration_times(file)
            )
            for alias, file in backup.files.items()
        )
    except (sqlite3.Error, UnicodeDecodeError) as error:
        # A corrupt backup cannot be restored, but a file that cannot be opened may be intact.
        return not may_be_corruption(error)


def find_permanent(backups: list[Backup], cluster_id: bytes) -> list[Backup]:
    """Return those of the backups in its `BACKUPS` location that a cluster will keep forever."""
    clusters = expiring_clusters(cluster_id)
    own = [backup for backup in backups if _may_expire(backup, clusters)]
    newest = newest_files_in(own)

    def is_irreplaceable(file: BackupFile) -> bool:
        later = newest[file.alias]
        if file is later:
            return file.alias not in backed_up_aliases()
        are_described = file.is_described and later.is_described
        return are_described and was_created_after(later.migrations, file.migrations)

    return [
        backup
        for backup in backups
        if backup not in own or any(map(is_irreplaceable, backup.files.values()))
    ]
