"""Gathers and words what the cluster page shows. It judges nothing: the raftnodes do that."""

from __future__ import annotations

from collections import Counter
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from django.template.loader import render_to_string
from django.utils import timezone
from django.utils.translation import gettext
from django.utils.translation import gettext_lazy as _

from raftdjango.admin.actions import actions_of
from raftdjango.admin.activity import activity_context
from raftdjango.admin.picture import draw
from raftdjango.conf import get_settings
from raftdjango.data_dir.replica_marker import is_replica
from raftdjango.ops.health.archive_status import describe_archive
from raftdjango.ops.health.audit_trail import read_audit_trail
from raftdjango.ops.health.overview import get_overview, side_by_side
from raftdjango.ops.health.replicas import describe_location, describe_replicas
from raftdjango.ops.health.site_view import view_of

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Sequence

    from raftdjango.admin.actions import Action
    from raftdjango.node.problems import Problem
    from raftdjango.ops.health.overview import Overview
    from raftdjango.ops.health.site_view import Machine
    from raftdjango.wire.status import EventStatus, ReplicasStatus

    Question = tuple[Callable[[str], Any], str]

STATES = {
    "up": _("up"),
    "behind": _("behind"),
    "not-ready": _("not ready"),
    "differs": _("differs"),
    "down": _("down"),
    "unknown": _("unknown"),
    "healthy": _("healthy"),
    "degraded": _("degraded"),
    "read-only": _("read-only"),
}
EVENTS_SHOWN, EVENTS_MAX = 6, 100


def page_context(aliases: Sequence[str], verbs: Collection[str]) -> dict[str, Any]:
    """Return the context of the page of these databases, for a user who may carry out these verbs.

    A single database is shown in detail, and several as the rows of a table.
    """
    context: dict[str, Any] = {"machine": get_settings().node_id, "now": timezone.now()}
    if not aliases:
        return context
    questions: list[Question] = [(get_overview, alias) for alias in aliases]
    if len(aliases) == 1:
        questions.append((_activity, aliases[0]))
    answers = side_by_side(questions)
    site = view_of(answers[: len(aliases)])
    actions = [action for action in actions_of(site) if action.offer.verb in verbs]
    now, tree = datetime.now(UTC), site.with_replicas
    members = [_member(machine, actions, now) for machine in site.machines]
    _mark_versions(members)
    if len(aliases) == 1:
        context["database"] = _database(site.databases[0], members, now) | answers[1]
    else:
        context["databases"] = [_row(each, now) for each in site.databases]
        context["has_archive"] = any(each.status.get("archive") for each in site.databases)
    return context | {
        "cluster": site,
        "problems": [(problem, _remedies(problem, actions)) for problem in site.problems],
        "unresponsive": {member["id"] for member in members if member.get("is_unresponsive")},
        "members": members,
        "expected": [
            {"id": name, "address": address, "actions": _on(name, actions)}
            for name, address in site.expected.items()
        ],
        "replicas": tree and _replicas(tree.status["replicas"]) | {"alias": tree.alias},
        "actions": _on("", actions),
    }


def _activity(alias: str) -> dict[str, Any]:
    context = activity_context(alias)
    return {
        part: render_to_string(f"admin/raftdjango/_{part}.html", context)
        for part in ("plots", "slow_writes")
    }


def _database(overview: Overview, members: list[dict[str, Any]], now: datetime) -> dict[str, Any]:
    status = overview.status
    events = [
        {"event": event, "time": _moment(event.time)}
        for event in read_audit_trail(overview.alias)[:EVENTS_MAX]
    ]
    return {
        "source": overview.source,
        "status": status,
        "picture": draw(members),
        "is_replica": is_replica(get_settings().data_dir),
        "place": "replica" in status and describe_location(status),
        "last_backup": _last(status.get("last_backup"), now),
        "archive": (archive := status.get("archive")) and describe_archive(archive),
        "last_comparison": _last(status.get("last_comparison"), now),
        "events": events[:EVENTS_SHOWN],
        "older_events": events[EVENTS_SHOWN:],
    }


def _row(overview: Overview, now: datetime) -> dict[str, Any]:
    status = overview.status
    return {
        "alias": overview.alias,
        "state": status["health"]["state"],
        "state_label": STATES[status["health"]["state"]],
        "leader": status.get("leader"),
        "size": overview.size,
        "last_backup": _last(status.get("last_backup"), now),
        "archive_lag": (archive := status.get("archive")) and duration(archive["lag_s"]),
    }


def _remedies(problem: Problem, actions: Sequence[Action]) -> list[Action]:
    """Return the buttons that fix a problem, limited to the databases that it affects."""
    if not problem.machine_state:
        return []
    remedies = [
        action.within(problem.databases)
        for action in _on(problem.machine or "", actions)
        if action.offer.button.remedy_for == problem.machine_state
    ]
    return [action for action in remedies if action.aliases]


def _member(machine: Machine, actions: Sequence[Action], now: datetime) -> dict[str, Any]:
    row = machine.row
    since, uptime_s = _moment(row.get("since")), row.get("uptime_s")
    return {
        **dict.fromkeys(("round_trip_ms", "free_bytes")),
        **row,
        "state_label": gettext("not responding")
        if row.get("is_unresponsive")
        else STATES.get(row["state"], row["state"]),
        "scope": machine.scope,
        "leads": machine.leads,
        "is_here": row["id"] == get_settings().node_id,
        "since": since,
        "lasting": since and duration((now - since).total_seconds()),
        "uptime": None if uptime_s is None else duration(uptime_s),
        "actions": _on(row["id"], actions),
    }


def _replicas(replicas: ReplicasStatus) -> dict[str, Any]:
    """Return the tree of replicas as nested lists."""
    lists: list[list[dict[str, Any]]] = [[]]
    for row in replicas["tree"]:
        del lists[row["depth"] + 1 :]
        lists.append([])
        state = "behind" if row["problem"] else "up"
        is_here = row["id"] == get_settings().node_id
        lists[-2].append({**row, "state": state, "is_here": is_here, "branches": lists[-1]})
    return {"summary": describe_replicas(replicas), "branches": lists[0]}


def _on(node: str, actions: Sequence[Action]) -> list[Action]:
    return [action for action in actions if action.offer.node == node]


def _mark_versions(members: Sequence[dict[str, Any]]) -> None:
    """List each member's versions, and mark those that most of the members do not share."""
    known = [member.get("versions") or {} for member in members]
    having = Counter(name for versions in known for name in versions)
    sharing = Counter(pair for versions in known for pair in versions.items())
    for member, versions in zip(members, known, strict=True):
        member["versions"] = [
            {"name": name, "number": number, "differs": 2 * sharing[name, number] <= having[name]}
            for name, number in versions.items()
        ]


def _last(fact: EventStatus | None, now: datetime) -> dict[str, Any] | None:
    if not fact or (time := _moment(fact["time"])) is None:
        return None
    return {**fact, "time": time, "age": duration((now - time).total_seconds())}


def _moment(unix_time: float | None) -> datetime | None:
    if unix_time is None:
        return None
    return datetime.fromtimestamp(unix_time, timezone.get_current_timezone())


def duration(seconds: float) -> str:
    """Return a length of time in its largest unit that gives at least two, such as "90 min"."""
    seconds = max(seconds, 0)  # The machines' clocks may differ.
    if seconds < 120:
        return gettext("%d s") % seconds
    if seconds < 2 * 3600:
        return gettext("%d min") % (seconds / 60)
    if seconds < 2 * 86400:
        return gettext("%d h") % (seconds / 3600)
    return gettext("%d days") % (seconds / 86400)
