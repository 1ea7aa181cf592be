"""Detect a cluster that has started empty although its site's data can be restored.

Like a deploy, this check relies on the raftnodes' warning that the archive has the site. However,
the raftnodes need some time to scan the archive, and they never look at the backups. So both
locations are also read directly, but only while the main database has no tables. An unreachable
location therefore cannot keep an existing site from starting.
"""

from __future__ import annotations

from raftdjango.conf import backed_up_aliases, database_path, get_settings, group_of, main_alias
from raftdjango.formats.archive import ArchiveError, open_archive
from raftdjango.formats.archive.reader import has_data
from raftdjango.hosting.deploy.cluster import restore_advice
from raftdjango.ops.backups.catalog import Catalog
from raftdjango.ops.backups.manifest import migration_times
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.status import Unreachable, get_status
from raftdjango.ops.timelines.local_cluster import cluster_state
from raftdjango.utils.advice import command
from raftdjango.utils.files.locations import LocationError, is_alias
from raftdjango.utils.polling import polling

STATUS_TIMEOUT_S = 10.0
WITHDRAWAL_TIMEOUT_S = 10.0
"""The time that the other members get to apply a restore and withdraw their warnings."""
EMPTY_CLUSTER_MESSAGE = (
    "This cluster has no data, but the {setting} location contains a site's data. If the data "
    "disks are only unmounted, mount them. If they are lost, run '{command}'. To start an empty "
    "site instead, configure new locations for ARCHIVE and BACKUPS, and restart all raftnodes."
)


def check_is_restored() -> None:
    """Raise `OperationAborted` if the cluster is missing the data in its archive or backups.

    The local main database must be up to date.
    """
    if migration_times(database_path(main_alias())) is None:
        _check_locations()
    if get_settings().archive:
        for alias in backed_up_aliases():
            _check_status(alias)


def _check_locations() -> None:
    try:
        # The archive comes first, because its data is more recent.
        if _archive_has_site():
            setting, restore = "ARCHIVE", command("restore", "latest")
        elif _backups_have_site():
            setting, restore = "BACKUPS", command("restore", "--run", "latest")
        else:
            return
    except (ArchiveError, LocationError, OperationAborted) as error:
        raise OperationAborted(
            "This cluster has no data, and the archive or the backups cannot be checked for an "
            f"earlier site's data. {error} Make the location readable."
        ) from None
    raise OperationAborted(EMPTY_CLUSTER_MESSAGE.format(setting=setting, command=restore))


def _archive_has_site() -> bool:
    if not get_settings().archive:
        return False
    state = cluster_state(main_alias())
    own_id = state.cluster_id if state else None
    return any(
        timeline.cluster_id != own_id and timeline.bases and has_data(timeline)
        for timeline in open_archive(group_of(main_alias())).timelines()
    )


def _backups_have_site() -> bool:
    location = get_settings().backups
    if not location:
        return False
    name = str(location)
    catalog = Catalog.open("", name) if is_alias(location) else Catalog.open(name, None)
    return any(main_alias() in backup.files for backup in catalog.backups())


def _check_status(alias: str) -> None:
    for _ in polling(WITHDRAWAL_TIMEOUT_S, interval_s=0.5):
        try:
            advice = restore_advice({alias: get_status(alias, timeout_s=STATUS_TIMEOUT_S)})
        except Unreachable:
            return  # The raftnode does not serve a new database until it has been restarted.
        if advice is None:
            return
    raise OperationAborted(advice)
