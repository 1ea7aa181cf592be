"""Decide from a raftnode's status whether a step of the deploy is safe.

Each function takes the result of `raftctl status --all --json` on one machine, which maps each
database to its status. The result is empty if that machine's raftnode did not respond.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftcore.quorum import majority
from raftdjango.formats.wire.status import Health, MemberState

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from raftdjango.formats.wire.status import Status

    Statuses = Mapping[str, Status]

ARCHIVE_HAS_THE_SITE = "archive_has_the_site"


def databases_in_service(statuses: Statuses) -> dict[str, Status]:
    """Return the databases whose cluster has been formed, unlike one that is just being added."""
    return {
        alias: status
        for alias, status in statuses.items()
        if status.get("cluster_id") and not status.get("being_added")
    }


def outage(statuses: Statuses) -> str | None:
    """Return the reason why the cluster accepts no writes, or None if it accepts them."""
    if not databases_in_service(statuses):
        return "The raftnode does not report that it is part of a cluster."
    for status in databases_in_service(statuses).values():
        if status["health"]["state"] not in {Health.HEALTHY, Health.DEGRADED}:
            return status["health"]["summary"]
    return None


def restart_problem(statuses: Statuses, node: str) -> str | None:
    """Return the reason why writes could stop if the node restarted, or None if it is safe."""
    if not databases_in_service(statuses):
        return "The raftnode is running, but it does not report the state of the other machines."
    for status in databases_in_service(statuses).values():
        voters = [member for member in status["members"] if member["voter"]]
        if node not in {member["id"] for member in voters}:
            continue
        # A voter that is behind may not be able to commit for a long time, so it does not count.
        others_in_sync = sum(
            member["id"] != node and member["state"] == MemberState.UP for member in voters
        )
        if others_in_sync < majority(len(voters)):
            return (
                f"Writes require {majority(len(voters))} of the {len(voters)} voters, and only "
                f"{others_in_sync} would be left during a restart. {status['health']['summary']}"
            )
    return None


def needed_for_restart(statuses: Statuses, node: str, skipped: Collection[str]) -> list[str]:
    """Return the skipped voters that are down, if a restart of the node would stop writes.

    All other voters count as available, because the deploy starts their raftnodes first.
    """
    for status in databases_in_service(statuses).values():
        voters = {member["id"]: member["state"] for member in status["members"] if member["voter"]}
        down = sorted({other for other in skipped if voters.get(other) == MemberState.DOWN})
        if down and len(voters.keys() - {node, *down}) < majority(len(voters)):
            return down
    return []


def former_address(statuses: Statuses, node: str, url: str) -> str | None:
    """Return the address of a member that a new machine at `url` must explicitly replace."""
    for status in databases_in_service(statuses).values():
        for member in status["members"]:
            if member["id"] == node and member["address"].rstrip("/") != url.rstrip("/"):
                return member["address"]
    return None


def unlisted_members(statuses: Statuses, nodes: Mapping[str, str]) -> list[str]:
    """Return the members that are not in `NODES`."""
    members = {
        member["id"]
        for status in databases_in_service(statuses).values()
        for member in status["members"]
    }
    return sorted(members - set(nodes))


def has_replicas(statuses: Statuses) -> bool:
    """Return whether any replica follows the cluster."""
    return any(status["replicas"]["count"] for status in statuses.values() if "replicas" in status)


def archive_scan_problem(statuses: Statuses) -> str | None:
    """Return the reason why `restore_advice()` cannot be relied on yet, or None if it can."""
    archives = [status.get("archive") for status in statuses.values()]
    if all(archive["scanned"] for archive in archives if archive):
        return None
    return "The raftnode has not yet found out whether the archive has an earlier site's data."


def restore_advice(statuses: Statuses) -> str | None:
    """Return the warning that the cluster is empty although the archive has a site's data."""
    for status in statuses.values():
        for problem in status["health"]["problems"]:
            if problem["code"] == ARCHIVE_HAS_THE_SITE:
                return problem["text"]
    return None
