"""Formats a raftnode's status for `raftctl status` and `raftctl members`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.conf import group_of
from raftdjango.ops.archive_status import describe_archive
from raftdjango.ops.replicas import describe_place, describe_replicas, replica_problem
from raftdjango.ops.status import ago, remarks, role_name
from raftdjango.ops.verbs.formatting import UNKNOWN, format_number, format_size, format_table
from raftdjango.wire.status import Health

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from django.core.management.color import Style

    from raftdjango.wire.status import HealthStatus, Status


STATES = {"up": "in step", "not-ready": "not ready", "unknown": "not heard"}
"""The words for those states of members that are not shown by their names."""


def format_health(health: HealthStatus, style: Style) -> str:
    """Return the sentence about the cluster's health, and a line for each further problem."""
    paint: dict[str, Callable[[str], str]] = {
        Health.HEALTHY: style.SUCCESS,
        Health.DEGRADED: style.WARNING,
    }
    others = [f"{each['text']} {each['next_step']}".rstrip() for each in health["problems"][1:]]
    first = paint.get(health["state"], style.ERROR)(health["summary"])
    return "\n".join([first, *map(style.WARNING, others)])


def format_status(alias: str, status: Status, style: Style) -> str:
    """Return the text of `raftctl status`: the health, this node, the members and the replicas."""
    place = [f"this replica: {describe_place(status)}"] if "replica" in status else []
    if not status["members"]:  # The raftnode cannot open the group, or reaches no member.
        return "\n".join([format_health(status["health"], style), *place])
    leader = status.get("leader") or "none at the moment: writes wait"
    lines = [
        format_health(status["health"], style),
        "",
        f"cluster {status.get('cluster_id') or 'not formed yet'}, group {group_of(alias)}",
        f"asked {status.get('node')}, {role_name(status.get('role'))} in term "
        f"{status.get('term')}; "
        f"leader: {leader}",
        f"commit index {format_number(status.get('commit_index'))}, "
        f"applied index {format_number(status.get('applied_index'))}",
    ]
    if (size := status.get("log_bytes")) is not None:
        on_disk = status.get("log_disk_bytes") or size
        begins = format_number(status.get("log_first_index"))
        lines.append(
            f"log {format_size(size)} from entry {begins} on, "
            f"{format_size(on_disk)} on disk with the space reserved for more"
        )
    if archive := status.get("archive"):
        lines.append(f"archive: {describe_archive(archive)}")
    lines += [*place, *map(style.WARNING, remarks(status)), "", format_members(status)]
    if (replicas := status.get("replicas")) and replicas["count"]:
        lines += ["", f"replicas: {describe_replicas(replicas)}", "", format_tree(status)]
    return "\n".join(lines)


def format_databases(statuses: Mapping[str, Status], style: Style) -> str:
    """Return each different sentence about health, the worst first, and a table of the databases."""
    ranks: list[str] = list(Health)
    sentences: dict[str, list[str]] = {}
    for alias in sorted(statuses, key=lambda each: -ranks.index(statuses[each]["health"]["state"])):
        sentences.setdefault(format_health(statuses[alias]["health"], style), []).append(alias)
    lines = [
        f"{', '.join(aliases)}: " * (len(sentences) > 1) + sentence
        for sentence, aliases in sentences.items()
    ]
    if problem := next(filter(None, map(replica_problem, statuses.values())), ""):
        lines.append(style.WARNING(problem))
    rows = [
        [
            alias,
            status["health"]["state"],
            status.get("leader") or UNKNOWN,
            format_number(status.get("applied_index")),
        ]
        for alias, status in statuses.items()
    ]
    table = format_table(["database", "health", "leader", "applied"], rows, right={"applied"})
    hint = "To see the members of one: manage.py raftctl status --database ALIAS"
    return "\n".join([*lines, "", table, "", hint])


def format_members(status: Status) -> str:
    """Return the table of members, and of the machines that may join."""
    headings = ["", "node", "address", "role", "match", "lag", "last contact", "health"]
    rows = [
        [
            "*" if member["id"] == status["node"] else "",
            member["id"],
            member["address"],
            role_name(member["role"]) or UNKNOWN,
            format_number(member["match_index"]),
            format_number(member["lag"]),
            "here" if member["id"] == status["node"] else ago(member["heard_ms"]) or UNKNOWN,
            STATES.get(member["state"], member["state"]),
        ]
        for member in status["members"]
    ]
    rows += [
        ["", name, address, "expected", *[UNKNOWN] * 4]
        for name, address in (status.get("expected") or {}).items()
    ]
    return format_table(headings, rows, right={"match", "lag"})


def format_tree(status: Status) -> str:
    """Return the table of replicas, each indented beneath the node that it follows."""
    headings = ["", "node", "address", "beneath", "lag", "health"]
    rows = [
        [
            "*" if row["id"] == status["node"] else "",
            "  " * row["depth"] + row["id"],
            row["address"] or UNKNOWN,
            format_number(row["replicas"]),
            format_number(row["lag"]),
            row["problem"].removeprefix("is ") or STATES["up"],
        ]
        for row in status["replicas"]["tree"]
    ]
    return format_table(headings, rows, right={"beneath", "lag"})
