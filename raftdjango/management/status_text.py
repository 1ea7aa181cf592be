"""Formats a raftnode's status for `raftctl status` and `raftctl members`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftdjango.conf import group_of
from raftdjango.management.formatting import UNKNOWN, format_number, format_size, format_table
from raftdjango.ops.status import (
    Health,
    ago,
    connection_warnings,
    long_log_warning,
    member_statuses,
    not_ready_reasons,
    role_name,
    source_note,
)

if TYPE_CHECKING:
    from collections.abc import Mapping

    from django.core.management.color import Style


def format_status(alias: str, status: Mapping[str, Any], style: Style, timeout_s: float) -> str:
    """Return the text of `raftctl status`: this node's indexes and warnings, then the members."""
    if not status.get("members") and status.get("damage"):
        # The raftnode cannot open the group, so it knows nothing else.
        return style.ERROR(f"{status['node']} is not ready: {status['damage']}")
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
    if held_up_by := status.get("log_held_up_by"):
        lines.append(style.WARNING(long_log_warning(held_up_by)))
    if long := status.get("long_entry"):
        lines.append(
            style.WARNING(
                f"{status.get('node')} has been applying entry {long['index']} for {long['seconds']} s "
                f"(tables: {', '.join(long['tables']) or 'unknown'}); later writes wait for it"
            )
        )
    if (stuck := status.get("stuck_entry")) and "applied" not in stuck["members"].values():
        advice = "If none ever will: manage.py raftctl reject"
        lines.append(style.WARNING(f"No member has applied entry {stuck['index']} yet. {advice}"))
    lines += map(style.WARNING, connection_warnings(status))
    if healed := status.get("healed"):
        lines.append(style.WARNING(f"{status.get('node')} has {healed}"))
    low, reason = status.get("disk_low"), status.get("not_ready_reason")
    if low and low != reason:
        lines.append(style.WARNING(f"{status.get('node')}: {low}"))
    if reason:
        lines.append(style.ERROR(f"{status.get('node')} is not ready: {reason}"))
    lines += [format_members(status, style, timeout_s)]
    if note := source_note(status):
        lines += ["", note]
    return "\n".join(lines)


def format_members(status: Mapping[str, Any], style: Style, timeout_s: float) -> str:
    """Return the table of members, after asking the other members whether they are ready."""
    members = member_statuses(status)
    not_ready = not_ready_reasons(members, timeout_s=timeout_s)
    lines = [style.ERROR(f"{name} is not ready: {why}") for name, why in not_ready.items()]
    headings = ["", "node", "address", "role", "match", "lag", "last contact", "health"]
    rows = [
        [
            "*" if member.here else "",
            member.id,
            member.address,
            member.role or UNKNOWN,
            format_number(member.match_index),
            format_number(member.lag),
            "here" if member.here else ago(member.last_contact_ms) or UNKNOWN,
            str((Health.NOT_READY if member.id in not_ready else member.health).label),
        ]
        for member in members
    ]
    rows += [
        ["", name, address, "expected", *[UNKNOWN] * 4]
        for name, address in (status.get("expected") or {}).items()
    ]
    lines += ["", format_table(headings, rows, right={"match", "lag"})]
    return "\n".join(lines)
