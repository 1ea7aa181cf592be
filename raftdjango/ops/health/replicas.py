"""Words what the status says of replicas, for `raftctl status` and the admin."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from django.utils.translation import gettext, ngettext

from raftdjango.node.problems import describe_not_ready

if TYPE_CHECKING:
    from raftdjango.wire.status import ReplicasStatus, Status

CLUSTER_KEYS = (
    *("health", "members", "expected", "replicas", "term", "leader"),
    *("last_backup", "last_comparison", "archive"),
)
"""The keys of a member's status that are about the whole cluster."""


def with_cluster(own: Status, member: Status) -> Status:
    """Return a replica's status with what a member says of the cluster."""
    cluster = cast("Status", {key: member.get(key) for key in CLUSTER_KEYS})
    return {**own, **cluster, "reported_by": member["node"]}


def replica_problem(status: Status) -> str:
    """Return why the replica that gave this status is not ready, unless `health` says that."""
    if "reported_by" not in status or status["ready"]:
        return ""
    return describe_not_ready(status["node"], status["not_ready_reason"])


def describe_replicas(replicas: ReplicasStatus) -> str:
    """Return how many replicas there are and how they are, in one or two sentences."""
    count, behind = replicas["count"], replicas["behind"]
    if behind:
        text = ngettext(
            "%(behind)d of %(count)d is not up to date.",
            "%(behind)d of %(count)d are not up to date.",
            behind,
        )
    else:
        text = ngettext("%(count)d is in step.", "All %(count)d are in step.", count)
    listed = sum(row["depth"] > 0 for row in replicas["tree"])
    if listed < count:
        text += " " + gettext(
            "The tree shows %(listed)d: first those with a problem, then those nearest to a member."
        )
    return text % {"count": count, "behind": behind, "listed": listed}


def describe_location(status: Status) -> str:
    """Return where in the tree the replica is that gave this status, and how it is."""
    place = status["replica"]
    words = {**place, "node": status["node"], "path": " > ".join(place["path"])}
    if place["source"] is None:
        text = gettext("%(node)s has no source.")
        if place["last_failure"]:
            text += " " + gettext("The last that failed: %(last_failure)s")
    else:
        text = gettext("%(node)s gets its entries by way of %(path)s, with a lag of %(lag)d.")
        if place["problem"]:
            text += " " + gettext("It %(problem)s.")
    return text % words
