"""Output formatting for the `status` and `members` commands."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from raftdjango.conf import get_settings, group_of
from raftdjango.formats.wire.status import Health
from raftdjango.ops.health.archive_status import describe_archive
from raftdjango.ops.health.replicas import describe_location, describe_replicas
from raftdjango.ops.health.status import format_time_ago, role_name
from raftdjango.ops.text.tables import UNKNOWN, format_number, format_size, format_table
from raftdjango.utils.advice import HERE, command
from raftdjango.utils.manual import help_command

if TYPE_CHECKING:
    from collections.abc import Callable

    from django.core.management.color import Style

    from raftdjango.formats.wire.status import MemberStatus, Status
    from raftdjango.node.problems import Problem
    from raftdjango.ops.health.site_view import SiteView


STATE_LABELS = {
    "up": "in sync",
    "not-ready": "not ready",
    "differs": "diverged",
    "unknown": "no contact",
}
"""Display labels for member states. Any other state is displayed under its own name."""
DATABASES_SHOWN_MAX = 9
"""Maximum number of databases listed without `--all`. A longer list would push the health summary
off the screen."""


def health_lines(site: SiteView) -> list[str]:
    """Return the headline with the first problem, followed by one line per remaining problem."""
    if not site.problems:
        return [site.headline]
    first_problem, *other_problems = site.problems
    headline = _format_problem(replace(first_problem, text=site.headline))
    return [headline, *map(_format_problem, other_problems)]


def _format_problem(problem: Problem) -> str:
    return " ".join(filter(None, (problem.text, problem.next_step, problem.scope)))


def format_site(site: SiteView, style: Style, *, show_all: bool) -> str:
    """Format the output of `raftctl status`: the site's health, machines and databases."""
    lines = format_health(site, style)
    if len(site.databases) == 1 and not show_all:
        lines += _format_single_database(site)
    else:
        lines += _format_several_databases(site, None if show_all else DATABASES_SHOWN_MAX)
    return "\n".join(lines)


def format_health(site: SiteView, style: Style) -> list[str]:
    """Return the colored lines for the problems and notes, and the documentation links."""
    headline_styles: dict[str, Callable[[str], str]] = {
        Health.HEALTHY: style.SUCCESS,
        Health.DEGRADED: style.WARNING,
    }
    headline_style = headline_styles.get(site.state, style.ERROR)
    headline, *other_problems = health_lines(site)
    lines = [headline_style(headline), *map(style.WARNING, other_problems)]
    if site.impact:
        lines.append(headline_style(site.impact))
    lines += [style.WARNING(_format_problem(note)) for note in site.notes]
    if codes := dict.fromkeys(problem.code for problem in (*site.problems, *site.notes)):
        lines.append(f"Documentation: {help_command(*codes)}")
    return lines


def _format_single_database(site: SiteView) -> list[str]:
    overview = site.databases[0]
    status = overview.status
    lines = []
    # The member list is empty if the database is closed or a replica cannot reach any member.
    if status["members"]:
        lines += ["", *_format_database_details(overview.alias, status)]
    lines += _format_local_replica(status)
    if site.machines:
        lines += ["", format_members(status)]
    if tree_overview := site.replica_tree_database:
        lines += _format_replicas("replicas", tree_overview.status)
    return lines


def _format_several_databases(site: SiteView, limit: int | None) -> list[str]:
    lines = _format_local_replica(site.databases[0].status)
    if site.machines:
        lines += ["", _format_machines(site)]
    if tree_overview := site.replica_tree_database:
        lines += _format_replicas(f"replicas of {tree_overview.alias}", tree_overview.status)
    return [*lines, "", *_format_databases(site, limit)]


def _format_local_replica(status: Status) -> list[str]:
    if "replica" not in status:
        return []
    return [f"this replica: {describe_location(status)}"]


def _format_replicas(label: str, status: Status) -> list[str]:
    return ["", f"{label}: {describe_replicas(status['replicas'])}", "", format_tree(status)]


def _format_database_details(alias: str, status: Status) -> list[str]:
    leader = status.get("leader") or "none (writes need a leader)"
    role = role_name(status.get("role"))
    lines = [
        f"cluster {status.get('cluster_id') or 'not formed yet'}, group {group_of(alias)}",
        f"reported by {status.get('node')}, {role} in term {status.get('term')}; leader: {leader}",
        f"commit index {format_number(status.get('commit_index'))}, "
        f"applied index {format_number(status.get('applied_index'))}",
    ]
    log_bytes = status.get("log_bytes")
    if log_bytes is not None:
        disk_bytes = status.get("log_disk_bytes") or log_bytes
        first_index = format_number(status.get("log_first_index"))
        lines.append(
            f"log: {format_size(log_bytes)} starting at entry {first_index} "
            f"({format_size(disk_bytes)} on disk, including preallocated space)"
        )
    if archive := status.get("archive"):
        lines.append(f"archive: {describe_archive(archive)}")
    return lines


def _format_machines(site: SiteView) -> str:
    headings = ["", "machine", "address", "leads", "lag", "free space", "health"]
    rows = [
        [
            "*" if member["id"] == get_settings().node_id else "",
            member["id"],
            member["address"],
            "non-voting" if member.get("voter") is False else _format_leads(leads, site),
            format_number(member["lag"]),
            _format_optional_size(member.get("free_bytes")),
            f"{_state_label(member)} {scope}",
        ]
        for member, leads, scope in site.machines
    ]
    rows += [
        ["", name, address, UNKNOWN, UNKNOWN, UNKNOWN, "expected"]
        for name, address in site.expected.items()
    ]
    return format_table(headings, rows, right_aligned={"leads", "lag", "free space"})


def _format_leads(count: int, site: SiteView) -> str:
    total = len(site.databases)
    noun = "database" if total == 1 else "databases"
    return f"{count} of {total} {noun}"


def _format_databases(site: SiteView, limit: int | None) -> list[str]:
    headings = ["database", "health", "leader", "applied", "size"]
    rows = [
        [
            overview.alias,
            overview.status["health"]["state"],
            overview.status.get("leader") or UNKNOWN,
            format_number(overview.status.get("applied_index")),
            _format_optional_size(overview.size),
        ]
        for overview in site.databases[:limit]
    ]
    archives = [overview.status.get("archive") for overview in site.databases]
    if any(archives):
        headings.append("archive")
        for row, archive in zip(rows, archives, strict=False):
            row.append(f"{archive['lag_s']:.0f} s behind" if archive else UNKNOWN)
    lines = [format_table(headings, rows, right_aligned={"applied", "size"})]
    if omitted_count := len(site.databases) - len(rows):
        lines.append(
            f"{omitted_count} more not shown. The least healthy databases are listed first. To "
            f"list all databases, run: {command('status', '--all', node=HERE)}"
        )
    return [
        *lines,
        "",
        f"For details about a database, run: {command('status', '--database', 'ALIAS', node=HERE)}",
    ]


def _format_optional_size(size: int | None) -> str:
    return UNKNOWN if size is None else format_size(size)


def format_members(status: Status) -> str:
    """Format the table of members and of the machines that are expected to join."""
    headings = ["", "node", "address", "role", "match", "lag", "last contact", "health"]
    rows = [
        _member_cells(member, is_local=member["id"] == status["node"])
        for member in status["members"]
    ]
    rows += [
        ["", name, address, "expected", UNKNOWN, UNKNOWN, UNKNOWN, UNKNOWN]
        for name, address in (status.get("expected") or {}).items()
    ]
    return format_table(headings, rows, right_aligned={"match", "lag"})


def _member_cells(member: MemberStatus, *, is_local: bool) -> list[str]:
    last_contact = "here" if is_local else format_time_ago(member["heard_ms"])
    return [
        "*" if is_local else "",
        member["id"],
        member["address"],
        role_name(member["role"]) or UNKNOWN,
        format_number(member["match_index"]),
        format_number(member["lag"]),
        last_contact or UNKNOWN,
        _state_label(member),
    ]


def format_tree(status: Status) -> str:
    """Format the table of replicas, with each replica indented below its source."""
    headings = ["", "node", "address", "replicas", "lag", "health"]
    rows = [
        [
            "*" if row["id"] == status["node"] else "",
            "  " * row["depth"] + row["id"],
            row["address"] or UNKNOWN,
            format_number(row["replicas"]),
            format_number(row["lag"]),
            row["problem"].removeprefix("is ") or STATE_LABELS["up"],
        ]
        for row in status["replicas"]["tree"]
    ]
    return format_table(headings, rows, right_aligned={"replicas", "lag"})


def _state_label(member: MemberStatus) -> str:
    if member.get("is_unresponsive"):
        return "not responding"
    return STATE_LABELS.get(member["state"], member["state"])
