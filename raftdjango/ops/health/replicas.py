"""Describe the state of the replicas for `raftctl status` and the admin page."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from django.utils.translation import gettext, ngettext

from raftdjango.node.problems import describe_not_ready, sentence

if TYPE_CHECKING:
    from raftdjango.formats.wire.status import ReplicasStatus, Status

CLUSTER_KEYS = (
    "health",
    "members",
    "expected",
    "replicas",
    "term",
    "leader",
    "last_backup",
    "last_comparison",
    "last_rehearsal",
    "archive",
    "load",
    "checks",
)
"""The keys of a member's status that describe the whole cluster."""


def with_cluster_status(replica_status: Status, member_status: Status) -> Status:
    """Return a replica's status combined with the cluster-wide fields of a member's status."""
    cluster_fields = cast("Status", {key: member_status.get(key) for key in CLUSTER_KEYS})
    return {**replica_status, **cluster_fields, "reported_by": member_status["node"]}


def replica_problem(status: Status) -> str | None:
    """Return a message if the status comes from a replica that is not ready.

    Return None for any other status, or if no member responded to the replica. In the latter case,
    the `health` section describes the replica itself and already includes the problem.
    """
    if "reported_by" not in status or status["ready"]:
        return None
    return describe_not_ready(status["node"], status["not_ready_reason"])


def describe_replicas(replicas: ReplicasStatus) -> str:
    """Return a short summary of how many replicas exist and how many are not up to date."""
    count = replicas["count"]
    behind_count = replicas["behind"]
    if behind_count:
        text = ngettext(
            "%(behind)d of %(count)d is not up to date.",
            "%(behind)d of %(count)d are not up to date.",
            behind_count,
        )
    else:
        text = ngettext(
            "%(count)d replica is in sync.", "All %(count)d replicas are in sync.", count
        )
    listed_count = sum(row["depth"] > 0 for row in replicas["tree"])
    if listed_count < count:
        text += " " + gettext(
            "The tree shows only %(listed)d of the replicas, giving priority to replicas that have "
            "a problem and then to replicas that are closest to a member."
        )
    return text % {"count": count, "behind": behind_count, "listed": listed_count}


def describe_location(status: Status) -> str:
    """Describe a replica's state and its position in the replica tree, given its status."""
    replica = status["replica"]
    values = {**replica, "node": status["node"], "path": " > ".join(replica["path"])}
    if replica["source"] is None:
        text = gettext("%(node)s has no source.")
        if replica["last_failure"]:
            text += " " + gettext("The last source that failed was %(last_failure)s")
    else:
        text = gettext("%(node)s receives entries via %(path)s, with a lag of %(lag)d.")
        if replica["problem"]:
            # Nodes report a replica's problem as a verb phrase, such as "is behind".
            text += " " + gettext("The replica %(problem)s.")
    return sentence(text % values)
