"""Gathers and words what the cluster page shows. It judges nothing: the raftnodes do that."""

from __future__ import annotations

import itertools
from collections import Counter
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from django.db import connections
from django.template.loader import render_to_string
from django.utils import timezone, translation
from django.utils.translation import gettext
from django.utils.translation import gettext_lazy as _

from raftdjango.admin.activity import activity_context
from raftdjango.admin.picture import draw
from raftdjango.client.replica_marker import is_replica
from raftdjango.conf import get_settings, replicated_aliases
from raftdjango.consistency import local
from raftdjango.ops.archive_status import describe_archive
from raftdjango.ops.audit_trail import read_audit_trail
from raftdjango.ops.local_node import node_client
from raftdjango.ops.overview import get_overview
from raftdjango.ops.parallel import map_in_threads
from raftdjango.ops.replicas import describe_place, describe_replicas
from raftdjango.ops.status import remarks
from raftdjango.ops.verbs import OPERATIONS

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Sequence

    from raftdjango.ops.overview import Overview
    from raftdjango.ops.verbs.operation import Offer
    from raftdjango.wire.status import (
        EventStatus,
        HealthStatus,
        MemberStatus,
        ReplicasStatus,
        Status,
    )

    Question = tuple[str, Callable[[str], Any]]

STATES = {
    "up": _("up"),
    "behind": _("behind"),
    "not-ready": _("not ready"),
    "differs": _("differs"),
    "down": _("down"),
    "unknown": _("unknown"),
}
EVENTS_SHOWN, EVENTS_MAX = 6, 100


def page_context(verbs: Collection[str]) -> dict[str, Any]:
    """Return the context of the page for a user who may carry out these verbs."""
    # A raftnode that hangs costs the page one timeout, not one for each question.
    answers = _side_by_side(itertools.product(replicated_aliases(), (get_overview, _activity)))
    return {
        "databases": [
            _database(overview, verbs) | activity
            for overview, activity in zip(answers[::2], answers[1::2], strict=True)
        ],
        "machine": get_settings().node_id,
        "now": timezone.now(),
    }


def offered(overview: Overview) -> list[Offer]:
    """Return the buttons that can work from this machine now."""
    offers = [offer for operation in OPERATIONS for offer in operation.offers(overview)]
    return sorted(offers, key=lambda offer: offer.button.position)


def _side_by_side(questions: Iterable[Question]) -> list[Any]:
    """Call each function with its alias, in a thread of its own."""
    language, zone = translation.get_language(), timezone.get_current_timezone()

    def answer(question: Question) -> Any:
        alias, ask = question
        try:
            with local(), translation.override(language), timezone.override(zone):
                return ask(alias)
        finally:
            connections.close_all()
            # Django skips a connection that has made no query, although it has a socket.
            node_client(alias).close()

    return map_in_threads(answer, questions)


def _activity(alias: str) -> dict[str, Any]:
    context = activity_context(alias)
    return {
        part: render_to_string(f"admin/raftdjango/_{part}.html", context)
        for part in ("plots", "slow_writes")
    }


def _database(overview: Overview, verbs: Collection[str]) -> dict[str, Any]:
    status, now = overview.status, datetime.now(UTC)
    actions = [action for action in offered(overview) if action.verb in verbs]
    members = [_member(row, status, actions, now) for row in status["members"]]
    _mark_versions(members)
    events = [
        {"event": event, "time": _moment(event.time)}
        for event in read_audit_trail(overview.alias)[:EVENTS_MAX]
    ]
    return {
        "alias": overview.alias,
        "source": overview.source,
        "notes": _notes(overview),
        "status": status,
        "health": _health(status["health"], members),
        "members": members,
        "picture": draw(members),
        "expected": [
            {"id": name, "address": address, "actions": _on(name, actions)}
            for name, address in (status.get("expected") or {}).items()
        ],
        "replicas": _replicas(status.get("replicas")),
        "is_replica": is_replica(get_settings().data_dir),
        "place": "replica" in status and describe_place(status),
        "actions": _on("", actions),
        "last_backup": _last(status.get("last_backup"), now),
        "archive": (archive := status.get("archive")) and describe_archive(archive),
        "last_comparison": _last(status.get("last_comparison"), now),
        "events": events[:EVENTS_SHOWN],
        "older_events": events[EVENTS_SHOWN:],
    }


def _health(health: HealthStatus, members: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Return the first problem as a headline, and the others, each with its remedy."""
    remedies = {
        member["id"]: [a for a in member["actions"] if a.button.remedy_for == member["state"]]
        for member in members
    }
    problems: list[dict[str, Any]] = [
        {**problem, "actions": remedies.pop(problem["member"], [])}
        for problem in health["problems"]
    ]
    if not problems:
        return {"state": health["state"], "headline": health["summary"], "problems": []}
    first, *others = problems
    return {
        "state": health["state"],
        "headline": f"{health['state'].capitalize()}: {first['text']}",
        "next_step": first["next_step"],
        "actions": first["actions"],
        "problems": others,
    }


def _notes(overview: Overview) -> list[str]:
    """Return what the operator should know besides the health."""
    if overview.source is None:  # The health says why.
        return []
    own = [overview.local_problem] if overview.local_problem else []
    return own + remarks(overview.status)


def _member(
    row: MemberStatus, status: Status, actions: Sequence[Offer], now: datetime
) -> dict[str, Any]:
    since, uptime_s = _moment(row.get("since")), row.get("uptime_s")
    return {
        **dict.fromkeys(("lag", "round_trip_ms", "database_bytes", "log_bytes", "free_bytes")),
        **row,
        "state_label": STATES.get(row["state"], row["state"]),
        "leads": row["id"] == status.get("leader"),
        "is_here": row["id"] == get_settings().node_id,
        "since": since,
        "lasting": since and duration((now - since).total_seconds()),
        "uptime": None if uptime_s is None else duration(uptime_s),
        "actions": _on(row["id"], actions),
    }


def _replicas(replicas: ReplicasStatus | None) -> dict[str, Any] | None:
    """Return the tree of replicas as nested lists, or None if there are none."""
    if not replicas or not replicas["count"]:
        return None
    lists: list[list[dict[str, Any]]] = [[]]
    for row in replicas["tree"]:
        del lists[row["depth"] + 1 :]
        lists.append([])
        state = "behind" if row["problem"] else "up"
        is_here = row["id"] == get_settings().node_id
        lists[-2].append({**row, "state": state, "is_here": is_here, "branches": lists[-1]})
    return {"summary": describe_replicas(replicas), "branches": lists[0]}


def _on(node: str, actions: Sequence[Offer]) -> list[Offer]:
    return [action for action in actions if action.node == node]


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
