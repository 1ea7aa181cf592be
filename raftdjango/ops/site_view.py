"""Makes one view of the site from the statuses of its databases, for `raftctl status` and the admin.

Each database is a cluster of its own, so a dead machine is a problem in each of them. The operator
gets one verdict, one alarm for each cause, and one row for each machine.
"""

from __future__ import annotations

import heapq
from collections import Counter
from typing import TYPE_CHECKING, NamedTuple

from django.utils.translation import gettext

from raftdjango.node.problems import Kind, manual_entry
from raftdjango.node.status.summary import LOST, Cause, gravity, listed
from raftdjango.ops.status import remarks
from raftdjango.wire.status import Health, MemberState

if TYPE_CHECKING:
    from collections.abc import Hashable, Iterable, Iterator, Sequence

    from raftdjango.ops.overview import Overview
    from raftdjango.wire.status import HealthStatus, MemberStatus

UNKNOWN: HealthStatus = {"state": "unknown", "survives": 0, "summary": "", "problems": []}
WORST_HEALTH: list[str] = [*reversed(Health), UNKNOWN["state"]]
WORST_STATE: list[str] = [
    *(MemberState.DIFFERS, MemberState.DOWN, MemberState.NOT_READY),
    *(MemberState.BEHIND, MemberState.UNKNOWN, MemberState.UP),
]
OF_NO_MACHINE = {
    kind.name.lower()
    for kind in (Kind.STUCK_ENTRY, Kind.ARCHIVE, Kind.ARCHIVE_IS_SHARED, Kind.ARCHIVE_HAS_THE_SITE)
}
"""These have one cause, whichever member reports them."""
ALIASES_NAMED = 3


class Alarm(NamedTuple):
    """One cause, in the words of the first database that it touches."""

    code: str
    """A `Cause`, or a `Kind` in lower case."""
    machine: str | None
    text: str
    next_step: str
    aliases: list[str]
    state: str = ""
    """The machine's state, if this is the reason for it and a remedy for that state is safe."""
    scope: str = ""
    """A sentence that names the databases, unless these words hold for all."""

    @property
    def manual(self) -> str:
        """The entry of the manual that explains it."""
        return manual_entry(self.code)


class Machine(NamedTuple):
    """One member of the site's databases."""

    row: MemberStatus
    """Its row in the database where it fares worst, with the lag and the sizes of all."""
    leads: int
    """How many databases it leads."""
    scope: str
    """In how many databases it is in that state, unless in all."""


class Site(NamedTuple):
    """The state of some databases, usually all of the project's."""

    state: str
    headline: str
    """The verdict, with the text of the first alarm if there is one."""
    alarms: list[Alarm]
    """The gravest comes first."""
    notes: list[Alarm]
    """What the operator should know, although it is no problem of the health."""
    machines: list[Machine]
    expected: dict[str, str]
    """The addresses of the machines that may join."""
    databases: list[Overview]
    """Those that need attention come first."""

    @property
    def with_replicas(self) -> Overview | None:
        """The database whose tree stands for the site's replicas: that in which most lag."""
        trees = [(tree, each) for each in self.databases if (tree := each.status.get("replicas"))]
        if not any(tree["count"] for tree, _ in trees):
            return None
        return max(trees, key=lambda pair: (pair[0]["behind"], pair[0]["count"]))[1]


def view_of(overviews: Sequence[Overview]) -> Site:
    """Return the view of one or more databases."""
    # Where no raftnode has answered, the members' states are only a guess.
    answered = [each for each in overviews if each.source]
    if answered and not any(each.is_local for each in overviews):
        # Other members had to answer for all. That some answers were late proves no outage.
        overviews = [
            each if each.source else each._replace(status={"members": [], "health": UNKNOWN})
            for each in overviews
        ]
    databases = sorted(overviews, key=_need_of_attention)
    # Merging keeps the order in which each raftnode has put its own problems.
    problems = heapq.merge(*map(_problems, databases), key=lambda pair: pair[0])
    alarms = _one_for_each_cause((alarm for _, alarm in problems), len(databases))
    health = databases[0].status["health"]
    return Site(
        state=health["state"],
        headline=f"{health['state'].capitalize()}: {alarms[0].text}"
        if alarms
        else health["summary"],
        alarms=alarms,
        notes=_one_for_each_cause((n for each in overviews for n in _notes(each)), len(databases)),
        machines=_machines(answered or overviews),
        expected={
            k: v for each in answered for k, v in (each.status.get("expected") or {}).items()
        },
        databases=databases,
    )


def scope_of(aliases: Sequence[str]) -> str:
    """Return a sentence that follows words about the first of these databases."""
    first, *others = aliases
    if not others:
        return gettext("In database %s.") % first
    names = listed(others)
    if len(others) > ALIASES_NAMED:
        names = gettext("%d others") % len(others)
    return gettext("In database %(first)s, and likewise in %(others)s.") % {
        "first": first,
        "others": names,
    }


def _need_of_attention(overview: Overview) -> tuple[int, int, int, int]:
    health = overview.status["health"]
    codes = [each.get("code", "") for each in health["problems"]]
    gravest = min(map(gravity, codes), default=0)
    return WORST_HEALTH.index(health["state"]), gravest, -len(codes), health["survives"]


def _problems(overview: Overview) -> Iterator[tuple[tuple[bool, int, int], Alarm]]:
    """Yield a database's problems, each after a key by which the graver sorts first."""
    alias, health = overview.alias, overview.status["health"]
    voters = {row["id"] for row in overview.status["members"] if row.get("voter")}
    states = {row["id"]: row["state"] for row in overview.members}
    verdict = health["state"]
    has_no_majority = any(each.get("code") == Cause.NO_MAJORITY for each in health["problems"])
    for problem in health["problems"]:
        code, member, next_step = problem.get("code", ""), problem["member"], problem["next_step"]
        if has_no_majority and code == Cause.DOWN and member in voters:
            continue  # That alarm names it.
        state = states.pop(member or "", "")
        alarm = Alarm(
            code, member, problem["text"], next_step, [alias], "" if code in LOST else state
        )
        yield (code not in LOST, WORST_HEALTH.index(verdict), gravity(code)), alarm
        verdict = Health.DEGRADED  # Only the first is the reason for a worse one.


def _notes(overview: Overview) -> Iterator[Alarm]:
    if overview.source is not None:  # Otherwise the health says what there is to say.
        for code, text in ({"local": overview.local_problem} | remarks(overview.status)).items():
            if text:
                yield Alarm(code, None, text, "", [overview.alias])


def _one_for_each_cause(alarms: Iterable[Alarm], databases: int) -> list[Alarm]:
    """Join the alarms of single databases by their codes: their texts have paths and figures."""
    causes: dict[Hashable, list[Alarm]] = {}
    seen: Counter[Hashable] = Counter()
    for alarm in alarms:
        cause = alarm.code or alarm.text, None if alarm.code in OF_NO_MACHINE else alarm.machine
        # One database may have several of a kind, such as a fault with each peer.
        seen[cause, alarm.aliases[0]] += 1
        causes.setdefault((cause, seen[cause, alarm.aliases[0]]), []).append(alarm)
    joined = []
    for alike in causes.values():
        aliases = [each.aliases[0] for each in alike]
        words = {(each.text, each.next_step) for each in alike}
        scope = "" if len(alike) == databases and len(words) == 1 else scope_of(aliases)
        joined.append(alike[0]._replace(aliases=aliases, scope=scope))
    return joined


def _machines(overviews: Sequence[Overview]) -> list[Machine]:
    rows: dict[tuple[str, int], list[MemberStatus]] = {}
    for overview in overviews:
        # A member that is leaving may share its name with its successor.
        seen: Counter[str] = Counter()
        for row in sorted(overview.status["members"], key=lambda r: r.get("wanted") == "leaving"):
            seen[row["id"]] += 1
            rows.setdefault((row["id"], seen[row["id"]]), []).append(row)
    leaders = Counter((each.status.get("leader"), 1) for each in overviews)
    return [_machine(rows[key], leaders[key], len(overviews)) for key in sorted(rows)]


def _machine(rows: Sequence[MemberStatus], leads: int, databases: int) -> Machine:
    row = min(rows, key=lambda each: WORST_STATE.index(each["state"])).copy()
    row["lag"] = max((lag for each in rows if (lag := each.get("lag")) is not None), default=None)
    row["database_bytes"] = _total([each.get("database_bytes") for each in rows])
    row["log_bytes"] = _total([each.get("log_bytes") for each in rows])
    count = sum(each["state"] == row["state"] for each in rows)
    scope = gettext("in %(count)d of %(all)d databases") % {"count": count, "all": databases}
    return Machine(row, leads, scope if count < databases else "")


def _total(sizes: Sequence[int | None]) -> int | None:
    known = [size for size in sizes if size is not None]
    return sum(known) if known else None
