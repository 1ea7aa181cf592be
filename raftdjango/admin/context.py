"""Build the template context for the cluster page.

This module only collects and formats data. `ops/health` assesses the health of the site.
"""

from __future__ import annotations

import math
from collections import Counter
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from django.template.loader import render_to_string
from django.utils import timezone
from django.utils.translation import gettext
from django.utils.translation import gettext_lazy as _

from raftdjango.admin.actions import site_actions
from raftdjango.admin.plots import draw_plots, format_timing
from raftdjango.conf import get_settings, replicated_aliases
from raftdjango.formats.data_dir.replica_marker import is_replica
from raftdjango.formats.wire.status import Health
from raftdjango.ops.health.activity import get_activity
from raftdjango.ops.health.archive_status import describe_archive
from raftdjango.ops.health.audit_trail import read_audit_trail
from raftdjango.ops.health.checks import check_site
from raftdjango.ops.health.lock_advice import advise
from raftdjango.ops.health.overview import get_overview, run_concurrently
from raftdjango.ops.health.replicas import describe_location, describe_replicas
from raftdjango.ops.health.site_view import build_site_view
from raftdjango.utils.advice import CONTAINER, instruction, reader
from raftdjango.utils.wording import format_duration

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Sequence

    from raftdjango.admin.actions import Action
    from raftdjango.formats.wire.status import EventStatus
    from raftdjango.node.problems import Problem
    from raftdjango.node.status.activity.meter import Tally
    from raftdjango.ops.health.activity import Activity, LockingTransaction
    from raftdjango.ops.health.overview import Overview
    from raftdjango.ops.health.site_view import Machine, SiteView

    Query = tuple[Callable[[str], Any], str]

STATE_LABELS = {
    "up": _("in sync"),
    "behind": _("behind"),
    "not-ready": _("not ready"),
    "differs": _("diverged"),
    "down": _("down"),
    "unknown": _("no contact"),
}
"""Display labels for member states. Keep them consistent with the labels in `raftctl status`."""

HEALTH_LABELS = {
    "unknown": _("unknown"),
    "down": _("down"),
    "healthy": _("healthy"),
    "degraded": _("degraded"),
    "read-only": _("unavailable"),
}
RECENT_EVENTS_MAX = 6
"""Number of audit trail events that are visible without expanding "Older events"."""
EVENTS_MAX = 100

BOX_WIDTH = 132
BOX_HEIGHT = 52
MARGIN = 16
"""Space around the boxes. The leader's badge extends into this margin."""
RADIUS_X_MIN = 130
RADIUS_Y_MIN = 84
# In a large cluster, the ring grows with the number of members so that the boxes do not overlap.
RADIUS_X_PER_MEMBER = 31
RADIUS_Y_PER_MEMBER = 20

WAITERS_MAX = 8
OTHER_CALLERS_MAX = 5
"""Maximum number of callers to list, not counting the callers that are shown with advice."""


def page_context(aliases: Sequence[str], subcommands: Collection[str]) -> dict[str, Any]:
    """Return the page's context for the given databases, with buttons only for `subcommands`.

    A single database is shown in detail. Multiple databases are summarized in a table.
    """
    context: dict[str, Any] = {"machine": get_settings().node_id, "now": timezone.now()}
    if not aliases:
        return context
    overviews, activity_sections = _query_raftnodes(aliases)
    site = assess(overviews)
    actions = [action for action in site_actions(site) if action.offer.subcommand in subcommands]
    now = datetime.now(UTC)
    members = [_member_context(machine, actions, now) for machine in site.machines]
    _mark_minority_versions(members)
    if len(aliases) == 1:
        database = _database_context(site.databases[0], members, now)
        context["database"] = database | activity_sections
    else:
        context |= _database_table_context(site, now)
    return context | _site_context(site, members, actions)


def assess(overviews: Sequence[Overview]) -> SiteView:
    """Return the health of these databases, or of the whole site if no database is missing."""
    site = build_site_view(overviews)
    is_whole_site = {overview.alias for overview in overviews} == set(replicated_aliases())
    return check_site(site) if is_whole_site else site


def _query_raftnodes(aliases: Sequence[str]) -> tuple[list[Overview], dict[str, Any]]:
    """Return each database's overview and, for a single database, its activity sections."""
    queries: list[Query] = [(get_overview, alias) for alias in aliases]
    if len(aliases) > 1:
        return run_concurrently(queries), {}
    queries.append((_render_activity, aliases[0]))
    overview, activity_sections = run_concurrently(queries)
    return [overview], activity_sections


def _site_context(
    site: SiteView, members: list[dict[str, Any]], actions: Sequence[Action]
) -> dict[str, Any]:
    return {
        "cluster": site,
        "are_databases_healthy": all(
            status["health"]["state"] == Health.HEALTHY for status in site.statuses
        ),
        "problems": [
            (problem, _remedies(problem, actions), _start_step(problem.machine))
            for problem in site.problems
        ],
        "unresponsive": {member["id"] for member in members if member.get("is_unresponsive")},
        "members": members,
        "expected": [
            {"id": name, "address": address, "actions": _actions_for(name, actions)}
            for name, address in site.expected.items()
        ],
        "replicas": _replicas_context(site),
        "actions": _actions_for("", actions),
    }


def _render_activity(alias: str) -> dict[str, Any]:
    context = activity_context(alias)
    return {
        section: render_to_string(f"admin/raftdjango/_{section}.html", context)
        for section in ("plots", "slow_writes")
    }


def _database_context(
    overview: Overview, members: list[dict[str, Any]], now: datetime
) -> dict[str, Any]:
    status = overview.status
    archive = status.get("archive")
    events = [
        {"event": event, "time": _to_datetime(event.time)}
        for event in read_audit_trail(overview.alias)[:EVENTS_MAX]
    ]
    return {
        "source": overview.source,
        "status": status,
        "diagram": draw_diagram(members),
        "is_replica": is_replica(get_settings().data_dir),
        "replica_location": describe_location(status) if "replica" in status else None,
        "last_backup": _event_context(status.get("last_backup"), now),
        "archive": describe_archive(archive) if archive else None,
        "last_comparison": _event_context(status.get("last_comparison"), now),
        "events": events[:RECENT_EVENTS_MAX],
        "older_events": events[RECENT_EVENTS_MAX:],
    }


def _database_table_context(site: SiteView, now: datetime) -> dict[str, Any]:
    return {
        "databases": [_database_row(overview, now) for overview in site.databases],
        "has_archive": any(overview.status.get("archive") for overview in site.databases),
    }


def _database_row(overview: Overview, now: datetime) -> dict[str, Any]:
    status = overview.status
    archive = status.get("archive")
    state = "unknown" if overview.is_removed else status["health"]["state"]
    return {
        "alias": overview.alias,
        "state": state,
        "state_label": HEALTH_LABELS[state],
        "leader": status.get("leader"),
        "size": overview.size,
        "last_backup": _event_context(status.get("last_backup"), now),
        "archive_lag": format_duration(archive["lag_s"]) if archive else None,
    }


def _remedies(problem: Problem, actions: Sequence[Action]) -> list[Action]:
    """Return the actions that fix a problem, limited to the affected databases."""
    if not problem.machine_state:
        return []
    remedies = [
        action.limited_to(problem.databases)
        for action in _actions_for(problem.machine or "", actions)
        if action.offer.button.remedy_for == problem.machine_state
    ]
    return [action for action in remedies if action.aliases]


def _start_step(machine: str | None) -> str:
    """Return the sentence that tells how to start a machine that is down."""
    if reader() is CONTAINER:
        return gettext("Start the container of %s.") % machine
    return gettext("To start the raftnode, %s.") % instruction("start", node=machine)


def _member_context(machine: Machine, actions: Sequence[Action], now: datetime) -> dict[str, Any]:
    row = machine.row
    since = _to_datetime(row.get("since"))
    uptime_s = row.get("uptime_s")
    state_label = STATE_LABELS.get(row["state"], row["state"])
    return {
        "round_trip_ms": None,
        "free_bytes": None,
        **row,
        "state_label": gettext("not responding") if row.get("is_unresponsive") else state_label,
        "scope": machine.scope,
        "leads": machine.leads,
        "is_local": row["id"] == get_settings().node_id,
        "since": since,
        "time_in_state": None if since is None else format_duration((now - since).total_seconds()),
        "uptime": None if uptime_s is None else format_duration(uptime_s),
        "actions": _actions_for(row["id"], actions),
    }


def _replicas_context(site: SiteView) -> dict[str, Any] | None:
    """Return the replica tree as nested lists, or None if the site has no replicas."""
    overview = site.replica_tree_database
    if overview is None:
        return None
    replicas = overview.status["replicas"]
    # The rows are in depth-first order. `stack[depth]` is the list that receives the next row at
    # that depth.
    stack: list[list[dict[str, Any]]] = [[]]
    for row in replicas["tree"]:
        del stack[row["depth"] + 1 :]
        children: list[dict[str, Any]] = []
        state = "behind" if row["problem"] else "up"
        is_local = row["id"] == get_settings().node_id
        stack[-1].append({**row, "state": state, "is_local": is_local, "branches": children})
        stack.append(children)
    return {"summary": describe_replicas(replicas), "branches": stack[0], "alias": overview.alias}


def _actions_for(node: str, actions: Sequence[Action]) -> list[Action]:
    """Return the actions for one node, or the site-wide actions if `node` is empty."""
    return [action for action in actions if action.offer.node == node]


def _mark_minority_versions(members: Sequence[dict[str, Any]]) -> None:
    """Convert each member's versions to a list, and mark those that differ from the majority."""
    member_versions = [member.get("versions") or {} for member in members]
    name_counts = Counter(name for versions in member_versions for name in versions)
    version_counts = Counter(pair for versions in member_versions for pair in versions.items())
    for member, versions in zip(members, member_versions, strict=True):
        member["versions"] = [
            {
                "name": name,
                "number": number,
                "differs": 2 * version_counts[name, number] <= name_counts[name],
            }
            for name, number in versions.items()
        ]


def _event_context(event: EventStatus | None, now: datetime) -> dict[str, Any] | None:
    if not event:
        return None
    time = _to_datetime(event["time"])
    if time is None:
        return None
    return {**event, "time": time, "age": format_duration((now - time).total_seconds())}


def _to_datetime(unix_time: float | None) -> datetime | None:
    if unix_time is None:
        return None
    return datetime.fromtimestamp(unix_time, timezone.get_current_timezone())


def draw_diagram(members: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Return the SVG view box, a box for each member, and lines from the leader to the others.

    A member keeps its position when the leader changes, which makes changes easy to spot.
    """
    centers = _ring_positions(len(members))
    boxes: list[dict[str, Any]] = [
        {"member": member, "x": x, "y": y} for member, (x, y) in zip(members, centers, strict=True)
    ]
    leader = next((box for box in boxes if box["member"]["leads"]), None)
    lines = []
    if leader is not None:
        lines = [{"start": leader, "end": box} for box in boxes if box is not leader]
    return {"view_box": _view_box(centers), "boxes": boxes, "lines": lines}


def _ring_positions(count: int) -> list[tuple[int, int]]:
    radius_x = max(RADIUS_X_MIN, RADIUS_X_PER_MEMBER * count)
    radius_y = max(RADIUS_Y_MIN, RADIUS_Y_PER_MEMBER * count)
    start_angle = math.pi / 2 if count == 2 else 0  # Place two members side by side.
    angles = [2 * math.pi * index / count + start_angle for index in range(count)]
    return [
        (round(-radius_x * math.sin(angle)), round(-radius_y * math.cos(angle))) for angle in angles
    ]


def _view_box(centers: Sequence[tuple[int, int]]) -> str:
    xs = [x for x, _ in centers]
    ys = [y for _, y in centers]
    half_width = max([*xs, RADIUS_X_MIN]) + BOX_WIDTH // 2 + MARGIN
    top = min(ys, default=0) - BOX_HEIGHT // 2 - MARGIN
    height = max(ys, default=0) + BOX_HEIGHT // 2 + MARGIN - top
    return f"{-half_width} {top} {2 * half_width} {height}"


def activity_context(alias: str) -> dict[str, Any]:
    """Return the context for `_plots.html` and `_slow_writes.html`.

    The context is empty if no raftnode provides activity statistics.
    """
    activity = get_activity(alias)
    return {} if activity is None else context_from_activity(activity)


def context_from_activity(activity: Activity) -> dict[str, Any]:
    """Convert activity statistics to a template context."""
    callers = [
        _caller_context(name, tally, activity.seconds) for name, tally in activity.callers.items()
    ]
    callers_with_advice = [caller for caller in callers if caller["advice"]]
    other_callers = [caller for caller in callers if not caller["advice"]]
    return {
        "source": activity.source,
        "period": format_timing(activity.seconds),
        "drawing": draw_plots(activity),
        "holder": _transaction_context(activity.holder) if activity.holder else None,
        "waiters": [_transaction_context(waiter) for waiter in activity.waiters[:WAITERS_MAX]],
        "more_waiters": len(activity.waiters[WAITERS_MAX:]) + activity.unnamed_waiters,
        "callers": callers_with_advice + other_callers[:OTHER_CALLERS_MAX],
    }


def _transaction_context(transaction: LockingTransaction) -> dict[str, Any]:
    return transaction._asdict() | {"time": format_timing(transaction.seconds)}


def _caller_context(name: str, tally: Tally, period_s: float) -> dict[str, Any]:
    def count_events(prefix: str) -> int:
        return sum(count for event, count in tally.events.items() if event.startswith(prefix))

    return {
        "name": name,
        "holds": tally.holds,
        "longest": format_timing(tally.longest_s),
        "held": format_timing(tally.held_s),
        "waited": format_timing(tally.waited_s),
        "lost": count_events("lost_"),
        "conflicts": count_events("conflict_"),
        "idle_lines": [
            {"location": location, "time": format_timing(seconds)}
            for location, seconds in sorted(tally.idle_lines.items(), key=lambda item: -item[1])
        ],
        "advice": advise(name, tally, period_s),
    }
