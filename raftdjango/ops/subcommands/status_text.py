"""Formats the view of the site for `raftctl status` and `raftctl members`."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from raftdjango.conf import get_settings, group_of
from raftdjango.ops.health.archive_status import describe_archive
from raftdjango.ops.health.replicas import describe_location, describe_replicas
from raftdjango.ops.health.status import ago, role_name
from raftdjango.ops.subcommands.formatting import UNKNOWN, format_number, format_size, format_table
from raftdjango.wire.status import Health

if TYPE_CHECKING:
    from collections.abc import Callable

    from django.core.management.color import Style

    from raftdjango.node.problems import Problem
    from raftdjango.ops.health.site_view import Site
    from raftdjango.wire.status import MemberStatus, Status


STATES = {"up": "in step", "not-ready": "not ready", "unknown": "not heard"}
"""The words for those states of members that are not shown by their names."""
DATABASES_LISTED = 10
"""More would push the headline off the screen."""


def health_lines(site: Site) -> list[str]:
    """Return the headline with the first problem, and a line for each further problem."""
    if not site.problems:
        return [site.headline]
    first, *others = site.problems
    return [_line(replace(first, text=site.headline)), *map(_line, others)]


def _line(problem: Problem) -> str:
    return " ".join(filter(None, (problem.text, problem.next_step, problem.scope)))


def format_site(site: Site, style: Style, *, lists_all: bool) -> str:
    """Return the output of `raftctl status`: the health, the machines, and the databases."""
    paint: dict[str, Callable[[str], str]] = {
        Health.HEALTHY: style.SUCCESS,
        Health.DEGRADED: style.WARNING,
    }
    headline, *further_problems = health_lines(site)
    lines = [paint.get(site.state, style.ERROR)(headline), *map(style.WARNING, further_problems)]
    lines += [style.WARNING(_line(note)) for note in site.notes]
    if entries := dict.fromkeys(problem.manual for problem in (*site.problems, *site.notes)):
        lines.append(f"In the manual: {', '.join(entries)}")
    alias, status, *_ = site.databases[0]
    is_single = len(site.databases) == 1 and not lists_all
    if is_single and status["members"]:  # A closed database has none, nor has a lone replica.
        lines += ["", *_facts(alias, status)]
    if "replica" in status:
        lines.append(f"this replica: {describe_location(status)}")
    if site.machines:
        lines += ["", format_members(status) if is_single else _format_machines(site)]
    if shown := site.with_replicas:
        of = "" if is_single else f" of {shown.alias}"
        summary = describe_replicas(shown.status["replicas"])
        lines += ["", f"replicas{of}: {summary}", "", format_tree(shown.status)]
    if not is_single:
        lines += ["", *_format_databases(site, None if lists_all else DATABASES_LISTED)]
    return "\n".join(lines)


def _facts(alias: str, status: Status) -> list[str]:
    leader = status.get("leader") or "none at the moment: writes wait"
    lines = [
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
    return lines


def _format_machines(site: Site) -> str:
    headings = ["", "machine", "address", "leads", "lag", "free disk", "health"]
    rows = [
        [
            "*" if row["id"] == get_settings().node_id else "",
            row["id"],
            row["address"],
            "no vote" if row.get("voter") is False else f"{leads} of {len(site.databases)}",
            format_number(row["lag"]),
            _size(row.get("free_bytes")),
            f"{_state_of(row)} {scope}",
        ]
        for row, leads, scope in site.machines
    ]
    rows += [["", *each, *[UNKNOWN] * 3, "expected"] for each in site.expected.items()]
    return format_table(headings, rows, right={"leads", "lag", "free disk"})


def _format_databases(site: Site, limit: int | None) -> list[str]:
    headings = ["database", "health", "leader", "applied", "size"]
    rows = [
        [
            each.alias,
            each.status["health"]["state"],
            each.status.get("leader") or UNKNOWN,
            format_number(each.status.get("applied_index")),
            _size(each.size),
        ]
        for each in site.databases[:limit]
    ]
    archives = [each.status.get("archive") for each in site.databases]
    if any(archives):
        headings.append("archive")
        for row, archive in zip(rows, archives, strict=False):
            row.append(f"{archive['lag_s']:.0f} s behind" if archive else UNKNOWN)
    lines = [format_table(headings, rows, right={"applied", "size"})]
    if more := len(site.databases) - len(rows):
        lines.append(f"and {more} more, none of them worse: manage.py raftctl status --all")
    return [*lines, "", "To see one database: manage.py raftctl status --database ALIAS"]


def _size(size: int | None) -> str:
    return UNKNOWN if size is None else format_size(size)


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
            _state_of(member),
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


def _state_of(member: MemberStatus) -> str:
    if member.get("is_unresponsive"):
        return "not responding"
    return STATES.get(member["state"], member["state"])
