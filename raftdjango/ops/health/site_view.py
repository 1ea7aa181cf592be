"""Combines the statuses of all databases into one view, for `raftctl status` and the admin page.

Each database is a separate cluster, so a machine that is down is a problem in every one of them.
The operator sees one headline, one problem for each cause, and one row for each machine.

Problems that put data at risk come first. Next come the problems that explain an outage, and then
all others in the order of `Kind.rank`. The problems of one database always keep the order that its
raftnode gave them.
"""

from __future__ import annotations

import heapq
from collections import Counter
from dataclasses import replace
from operator import itemgetter
from typing import TYPE_CHECKING, NamedTuple

from django.utils.translation import gettext

from raftdjango.node.problems import Kind, Problem, Severity
from raftdjango.node.status.summary import join_names
from raftdjango.ops.health.status import notes_of
from raftdjango.wire.status import Health

if TYPE_CHECKING:
    from collections.abc import Hashable, Iterable, Iterator, Sequence

    from raftdjango.ops.health.overview import Overview
    from raftdjango.wire.status import HealthStatus, MemberStatus

    SortKey = tuple[bool, int, tuple[int, int]]

UNKNOWN: HealthStatus = {"state": "unknown", "survives": 0, "summary": "", "problems": []}
HEALTH_WORST_FIRST: list[str] = [*reversed(Health), UNKNOWN["state"]]
ALIASES_NAMED = 3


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
    """The site's health, with the text of the first problem if there is one."""
    problems: list[Problem]
    """One problem for each cause, the most urgent first."""
    notes: list[Problem]
    """What the operator should know, although it does not affect the health."""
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
    databases = sorted(overviews, key=_database_rank)
    # Unlike sorting, merging keeps the order that each raftnode gave its own problems.
    ranked = heapq.merge(*map(_ranked_problems, databases), key=itemgetter(0))
    problems = _combine((problem for _, problem in ranked), len(databases))
    notes = _combine((note for overview in overviews for note in _notes(overview)), len(databases))
    health = databases[0].status["health"]
    headline = health["summary"]
    if problems:
        headline = f"{health['state'].capitalize()}: {problems[0].text}"
    return Site(
        state=health["state"],
        headline=headline,
        problems=problems,
        notes=notes,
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
    names = join_names(others)
    if len(others) > ALIASES_NAMED:
        names = gettext("%d others") % len(others)
    return gettext("In database %(first)s, and likewise in %(others)s.") % {
        "first": first,
        "others": names,
    }


def _problems_of(overview: Overview) -> list[Problem]:
    listed_problems = overview.status["health"]["problems"]
    return [Problem.from_health_json(data, overview.alias) for data in listed_problems]


def _database_rank(overview: Overview) -> tuple[int, tuple[int, int], int, int]:
    """Return a sort key that puts the database which needs attention most urgently first."""
    health = overview.status["health"]
    problems = _problems_of(overview)
    most_urgent = min((problem.kind.rank for problem in problems), default=(0, 0))
    health_rank = HEALTH_WORST_FIRST.index(health["state"])
    return health_rank, most_urgent, -len(problems), health["survives"]


def _ranked_problems(overview: Overview) -> Iterator[tuple[SortKey, Problem]]:
    """Yield the problems of one database, each with its sort key."""
    problems = _problems_of(overview)
    if any(problem.kind is Kind.NO_MAJORITY for problem in problems):
        # That problem already names the voters that are down.
        voters = {row["id"] for row in overview.status["members"] if row.get("voter")}
        problems = [
            problem
            for problem in problems
            if problem.kind is not Kind.DOWN or problem.machine not in voters
        ]

    unexplained_states = {row["id"]: row["state"] for row in overview.members}
    health = overview.status["health"]["state"]
    for problem in problems:
        # The first problem of a machine explains its state. The remedy for that state, such as a
        # resync, is not safe while the machine may have the last copy of a write.
        state = unexplained_states.pop(problem.machine or "", "")
        is_data_safe = problem.severity is not Severity.DATA_AT_RISK
        key = (is_data_safe, HEALTH_WORST_FIRST.index(health), problem.kind.rank)
        yield key, replace(problem, machine_state=state if is_data_safe else "")
        health = Health.DEGRADED  # Only the first problem counts as the cause of an outage.


def _notes(overview: Overview) -> Iterator[Problem]:
    if overview.source is None:  # The health already says why there is no status.
        return
    if overview.local_problem:
        yield Problem.create(Kind.LOCAL, overview.local_problem, database=overview.alias)
    yield from notes_of(overview.status, overview.alias)


def _combine(problems: Iterable[Problem], database_count: int) -> list[Problem]:
    """Combine the problems that have the same cause in different databases.

    A cause is identified by its code and its machine, because the texts contain paths and figures
    that differ between databases. The combined problem has the wording of the first database.
    """
    groups: dict[Hashable, list[Problem]] = {}
    occurrences: Counter[Hashable] = Counter()
    for problem in problems:
        machine = None if problem.kind.row.is_cluster_wide else problem.machine
        cause = (problem.code or problem.text, machine)  # Release 0.3 sends no codes.
        # One database can have several problems of the same kind, such as one for each peer.
        occurrences[cause, problem.databases] += 1
        number = occurrences[cause, problem.databases]
        groups.setdefault((cause, number), []).append(problem)

    combined = []
    for group in groups.values():
        aliases = tuple(alias for problem in group for alias in problem.databases)
        wordings = {(problem.text, problem.next_step) for problem in group}
        applies_to_all = len(group) == database_count and len(wordings) == 1
        scope = "" if applies_to_all else scope_of(aliases)
        combined.append(replace(group[0], databases=aliases, scope=scope))
    return combined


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
    row = min(rows, key=lambda candidate: Severity.of_state(candidate["state"])).copy()
    row["lag"] = max((lag for each in rows if (lag := each.get("lag")) is not None), default=None)
    row["database_bytes"] = _total([each.get("database_bytes") for each in rows])
    row["log_bytes"] = _total([each.get("log_bytes") for each in rows])
    count = sum(each["state"] == row["state"] for each in rows)
    scope = gettext("in %(count)d of %(all)d databases") % {"count": count, "all": databases}
    return Machine(row, leads, scope if count < databases else "")


def _total(sizes: Sequence[int | None]) -> int | None:
    known = [size for size in sizes if size is not None]
    return sum(known) if known else None
