"""Decides whether the locations in `ARCHIVE` and `BACKUPS` belong to another site.

A raftnode writes to its archive as soon as it starts. If the archive is production's, production
reports a shared archive and is degraded for a day. After a disaster, `restore latest` could then
find several clusters, and `restore --run latest` could choose a backup of the copy.

The locations name only the cluster that wrote each file, and a site gets a new cluster whenever it
is recovered or cloned again. A cluster therefore counts as this site's in two cases:

1. This machine has or has set aside a database of that cluster, with an address from `NODES`. The
   address excludes a cloned disk and a copied file.
2. The cluster stopped writing before such a cluster began to write there, so it is a predecessor.

Empty machines cannot tell their lost site from another site. `hosting/deploy/occupied_locations.py`
decides whether they may continue in its locations.
"""

from __future__ import annotations

import glob
import os
from typing import TYPE_CHECKING, NamedTuple, TypedDict
from urllib.parse import urlsplit

from raftdjango.conf import DEFAULT_URL, database_path, get_settings, group_of, main_alias
from raftdjango.formats.archive import open_archive
from raftdjango.formats.archive.reader import has_data, is_after_start
from raftdjango.ops.archive_claim import is_claimed
from raftdjango.ops.backups.catalog import Catalog
from raftdjango.ops.backups.manifest import local_cluster_id, short_id
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.text.times import format_time
from raftdjango.settings.deploy import deploy_settings
from raftdjango.utils.files.locations import (
    DirectoryLocation,
    LocationError,
    is_alias,
    open_location,
)
from raftdjango.utils.installation import check_can_import

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator
    from pathlib import Path

    from raftdjango.formats.archive import Timeline

SETTINGS = ("ARCHIVE", "BACKUPS")
OWN_LOCATION_ADVICE = (
    "Give this site its own location, or none. If you call configure_production(), change its "
    "'backups' argument."
)


class Occupant(TypedDict):
    """Another cluster's files in one of this site's locations."""

    setting: str
    location: str
    cluster: str
    """The first digits of the cluster's id. Backups from before release 0.6 have none."""
    last_write_ms: int
    has_data: bool
    """False if only `migrate` has written to the cluster."""


class _LocalClusters(NamedTuple):
    own: set[str]
    copied: set[str]


def check_locations_are_own() -> None:
    """Raise `OperationAborted` if this new site would write to another site's locations.

    This needs no raftnode. Call it before this machine's databases are replaced, and only on the
    machine that provides the data, because the others may already see the new cluster's files.
    """
    occupants = find_occupants()
    if occupants and (local := _local_clusters()).copied and not local.own:
        # A cloned disk knows nothing about this site's earlier clusters, but it knows its original.
        occupants = [occupant for occupant in occupants if occupant["cluster"] in local.copied]
    if occupants:
        raise OperationAborted(
            f"Nothing was changed. {describe(occupants)} A copy must not write there, because the "
            f"other site could no longer be restored reliably. {OWN_LOCATION_ADVICE} If the files "
            "are from an earlier copy that you no longer need, move or delete them instead."
        )


def describe(occupants: Collection[Occupant]) -> str:
    """Return a sentence for each location that is occupied."""
    latest = {
        occupant["setting"]: occupant
        for occupant in sorted(occupants, key=lambda occupant: occupant["last_write_ms"])
    }
    return " ".join(
        f"The {setting} location, {occupant['location']}, has the files of another cluster, which "
        f"last wrote there at {format_time(occupant['last_write_ms'])}."
        for setting, occupant in sorted(latest.items())
    )


def find_occupants(settings: Collection[str] = SETTINGS) -> list[Occupant]:
    """Return the clusters that have files in these settings' locations and are not this site's."""
    try:
        return [occupant for occupant in _find_occupants() if occupant["setting"] in settings]
    except (LocationError, OperationAborted) as error:
        raise OperationAborted(
            "The locations in ARCHIVE and BACKUPS cannot be checked for another site's files. "
            f"{error} Make them readable, or remove them from this site's settings."
        ) from None


def find_predecessors() -> set[str]:
    """Return the clusters whose place a container's site has taken, for example by a restore.

    Only a container's claim proves that the earlier clusters in the archive were the same site.
    """
    if not (deploy_settings().container and get_settings().archive and is_claimed()):
        return set()
    cluster_id = local_cluster_id()
    timelines = open_archive(group_of(main_alias())).timelines()
    own = [item for item in timelines if item.cluster_id == cluster_id]
    others = [item for item in timelines if item in own or not _is_continued_by(item, own)]
    return _short_ids(timelines) - _short_ids(others)


def _short_ids(timelines: list[Timeline]) -> set[str]:
    return {short_id(timeline.cluster_id) for timeline in timelines}


def _find_occupants() -> Iterator[Occupant]:
    settings = get_settings()
    has_archive = _may_have_files(settings.archive)
    has_backups = _may_have_files(settings.backups)
    if not has_archive and not has_backups:
        return
    own = _local_clusters().own
    timelines = open_archive(group_of(main_alias())).timelines() if has_archive else []
    own_timelines = [item for item in timelines if short_id(item.cluster_id) in own]
    for timeline in timelines:
        if _is_continued_by(timeline, own_timelines):
            own.add(short_id(timeline.cluster_id))
        else:
            yield Occupant(
                setting="ARCHIVE",
                location=timeline.location.label,
                cluster=short_id(timeline.cluster_id),
                last_write_ms=timeline.end.latest_ms,
                has_data=has_data(timeline),
            )
    if has_backups:
        yield from _occupants_of_backups(str(settings.backups), own)


def _may_have_files(where: str | Path | None) -> bool:
    if not where:
        return False
    location = open_location(where)
    # Listing a missing directory is an error, but a new site may not have created it yet.
    return not isinstance(location, DirectoryLocation) or os.path.lexists(location.root)


def _is_continued_by(timeline: Timeline, own_timelines: list[Timeline]) -> bool:
    return any(own is timeline or not is_after_start(timeline.end, own) for own in own_timelines)


def _occupants_of_backups(location: str, own: set[str]) -> Iterator[Occupant]:
    catalog = Catalog.open("", location) if is_alias(location) else Catalog.open(location, None)
    # An operator may have put any other backup there, for example to copy it to this site.
    backups = catalog.backups(daily_only=True)
    own_ms = max((backup.time_ms for backup in backups if backup.cluster in own), default=0)
    for backup in backups:
        if backup.time_ms > own_ms and backup.cluster not in own:
            yield Occupant(
                setting="BACKUPS",
                location=catalog.location.label,
                cluster=backup.cluster,
                last_write_ms=backup.time_ms,
                has_data=True,
            )


def _local_clusters() -> _LocalClusters:
    """Return the clusters of the main database, and of the files that it has replaced."""
    # This imports the applier, which the supervisor of a container does not otherwise need.
    check_can_import("raftdjango.node.database.stored_state")
    from raftdjango.node.database.stored_state import read_stored_state

    database = database_path(main_alias()).resolve()
    clusters = _LocalClusters(own=set(), copied=set())
    for path in [database, *database.parent.glob(f"{glob.escape(database.name)}.*[0-9]")]:
        state, members = read_stored_state(path)
        if state.cluster_id:
            is_own = any(_is_own_address(member.url) for member in members)
            (clusters.own if is_own else clusters.copied).add(short_id(state.cluster_id))
    return clusters


def _is_own_address(url: str) -> bool:
    configured_urls = {address.rstrip("/") for address in get_settings().nodes.values()}
    if configured_urls == {DEFAULT_URL}:  # Without `NODES`, the node picks a free port.
        return urlsplit(url).hostname == urlsplit(DEFAULT_URL).hostname
    return url.rstrip("/") in configured_urls
