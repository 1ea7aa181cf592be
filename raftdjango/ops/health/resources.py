"""Find out from the raftnodes' statuses whether the machines are too small for the site."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from raftdjango.conf import group_of, is_cache_only
from raftdjango.locks import lock_database_alias
from raftdjango.models import LockPlace
from raftdjango.node.problems import Problem, ProblemKind
from raftdjango.ops.cron.jobs import is_locked, lock_name
from raftdjango.ops.health.services import can_write
from raftdjango.ops.health.status import describe_overload
from raftdjango.utils.files.space import bytes_to_keep_free

if TYPE_CHECKING:
    from raftdjango.ops.health.services import Findings
    from raftdjango.ops.health.site_view import SiteView

OWN_JOB_PREFIX = "raftdjango-"
"""The daily backup, its retry and the restore rehearsals run as jobs with this prefix."""


class Shortage(NamedTuple):
    """A database that is too large for a machine's free space."""

    needed_bytes: int
    free_bytes: int
    alias: str


def check_rejections(site: SiteView) -> Findings:
    """Return a problem if a web server has recently rejected requests because of overload."""
    if not can_write(site):
        return None
    loads = [load for status in site.statuses if (load := status.get("load"))]
    worst = max(loads, key=lambda load: load["rejected_requests"], default=None)
    if worst is None or not worst["rejected_requests"]:
        return []
    return [Problem.create(ProblemKind.REJECTED_REQUESTS, describe_overload(worst) or "")]


def check_restore_space(site: SiteView, node: str) -> Findings:
    """Return a problem if a machine has too little free space to restore one of its databases."""
    if not can_write(site) or _is_nearly_full(site, node):
        return None
    # A cache is neither backed up nor restored.
    shortages = [
        item for item in _find_shortages(site, node) if not is_cache_only(group_of(item.alias))
    ]
    if not shortages:
        return []
    if _is_backing_up():  # A backup uses some of the space that is kept for it.
        return None
    needed_bytes, free_bytes, alias = max(shortages)
    detail = (
        f"{node} has {free_bytes >> 20:,} MiB of free disk space, but a backup or a restore of the "
        f"database {alias} needs up to {needed_bytes >> 20:,} MiB."
    )
    return [Problem.create(ProblemKind.RESTORE_SPACE, detail, machine=node)]


def _find_shortages(site: SiteView, node: str) -> list[Shortage]:
    shortages = []
    for overview in site.databases:
        for row in overview.status["members"]:
            free_bytes = row.get("free_bytes")
            needed_bytes = bytes_to_keep_free(row.get("database_bytes") or 0)
            if row["id"] == node and free_bytes is not None and free_bytes < needed_bytes:
                shortages.append(Shortage(needed_bytes, free_bytes, overview.alias))
    return shortages


def _is_nearly_full(site: SiteView, node: str) -> bool:
    """Return whether the cluster's health already reports the machine's disk."""
    kinds = {ProblemKind.DISK_LOW, ProblemKind.DISK_FULL}
    return any(problem.kind in kinds and problem.machine == node for problem in site.problems)


def _is_backing_up() -> bool:
    slots = LockPlace.objects.using(lock_database_alias())
    own_slots = slots.filter(lock__name__startswith=lock_name(OWN_JOB_PREFIX))
    return any(map(is_locked, set(own_slots.values_list("lock_id", flat=True))))
