"""Combine the statuses of all databases into one view for `raftctl status` and the admin page.

Each database has its own Raft group, so a machine that is down causes a problem in every database.
The view merges these reports into one headline, one problem per cause and one row per machine.

Problems that put data at risk come first, followed by the problems that explain an outage, and then
by all other problems in the order of `ProblemKind.rank`. The problems of a single database always
stay in the order in which its raftnode reported them.
"""

from __future__ import annotations

import heapq
from collections import Counter
from dataclasses import replace
from operator import itemgetter
from typing import TYPE_CHECKING, NamedTuple

from django.utils.translation import gettext

from raftdjango.formats.wire.status import Health, health_label
from raftdjango.node.problems import Problem, ProblemKind, Severity
from raftdjango.node.status.summary import SILENT_STATES, join_names
from raftdjango.ops.health.status import collect_notes

if TYPE_CHECKING:
    from collections.abc import Hashable, Iterable, Iterator, Sequence

    from raftdjango.formats.wire.status import HealthStatus, MemberStatus, Status
    from raftdjango.ops.health.overview import Overview

    SortKey = tuple[bool, int, tuple[int, int]]

UNKNOWN_HEALTH: HealthStatus = {"state": "unknown", "survives": 0, "summary": "", "problems": []}
HEALTH_WORST_FIRST: list[str] = [*reversed(Health), UNKNOWN_HEALTH["state"]]
OTHER_ALIASES_MAX = 3
"""Maximum number of additional databases that `describe_scope()` lists by name."""


class Machine(NamedTuple):
    """The state of one member across all databases."""

    row: MemberStatus
    """The member's row from the database in which its state is worst. The lag is the maximum over
    all databases, and the sizes are totals."""
    leads: int
    """Number of databases for which this member is the leader."""
    scope: str
    """A phrase such as "in 2 of 5 databases", or "" if the state applies to all databases."""


class SiteView(NamedTuple):
    """The combined state of several databases, usually all databases of the project."""

    state: str
    headline: str
    """The site's health, followed by the text of the most urgent problem, if any."""
    impact: str
    """If the site is degraded but accepts writes, a sentence that says so and describes what the
    next failure would do. Otherwise, an empty string."""
    problems: list[Problem]
    """One problem per cause, with the most urgent problem first."""
    notes: list[Problem]
    """Information for the operator that does not affect the site's health."""
    machines: list[Machine]
    expected: dict[str, str]
    """The addresses of the machines that are allowed to join, by node id."""
    databases: list[Overview]
    """The overview of each database. Databases that need attention come first."""

    @property
    def statuses(self) -> list[Status]:
        return [overview.status for overview in self.databases]

    @property
    def running_machines(self) -> set[str]:
        return {row["id"] for row, _, _ in self.machines if row["state"] not in SILENT_STATES}

    @property
    def replica_tree_database(self) -> Overview | None:
        """The database whose replica tree is displayed, or None if there are no replicas.

        The database with the most lagging replicas is chosen.
        """
        trees = [
            (tree, overview)
            for overview in self.databases
            if (tree := overview.status.get("replicas"))
        ]
        if not any(tree["count"] for tree, _ in trees):
            return None
        _, database = max(trees, key=lambda pair: (pair[0]["behind"], pair[0]["count"]))
        return database


def build_site_view(overviews: Sequence[Overview]) -> SiteView:
    """Return the combined view of one or more databases."""
    # If no raftnode responded for a database, the states of its members are only a guess.
    reported_overviews = [overview for overview in overviews if overview.source]
    if reported_overviews and not any(overview.is_local for overview in overviews):
        # The other members were queried for all databases at once, so some responses may simply
        # have been too slow. A missing response does not prove an outage.
        overviews = [_unknown_if_unreported(overview) for overview in overviews]
    databases = sorted(overviews, key=_database_rank)
    problems = _site_problems(databases)
    notes = _site_notes(overviews)
    health = databases[0].status["health"]
    headline = health["summary"]
    if problems:
        headline = f"{health_label(health['state'])}: {problems[0].text}"
    return SiteView(
        state=health["state"],
        headline=headline,
        impact=_site_impact(databases),
        problems=problems,
        notes=notes,
        machines=_machines(reported_overviews or overviews),
        expected=_expected_machines(reported_overviews),
        databases=databases,
    )


def describe_scope(aliases: Sequence[str]) -> str:
    """Return a sentence that names the affected databases.

    The sentence is meant to follow a message that was written for the first database.
    """
    first, *others = aliases
    if not others:
        return gettext("This applies to database %s.") % first
    names = join_names(others)
    if len(others) > OTHER_ALIASES_MAX:
        names = gettext("%d others") % len(others)
    return gettext("This applies to database %(first)s. Similar problems affect %(others)s.") % {
        "first": first,
        "others": names,
    }


def _unknown_if_unreported(overview: Overview) -> Overview:
    if overview.source:
        return overview
    return overview._replace(status={"members": [], "health": UNKNOWN_HEALTH})


def _site_impact(databases: Sequence[Overview]) -> str:
    """Return the impact for the least fault-tolerant database, if all databases accept writes."""
    healths = [overview.status["health"] for overview in databases]
    if not all(health["state"] == Health.HEALTHY or "impact" in health for health in healths):
        return ""
    return min(healths, key=itemgetter("survives")).get("impact", "")


def _site_problems(databases: Sequence[Overview]) -> list[Problem]:
    # Merge instead of sorting, to preserve the order in which each raftnode reported its problems.
    ranked_problems = heapq.merge(*map(_ranked_problems, databases), key=itemgetter(0))
    return _combine((problem for _, problem in ranked_problems), len(databases))


def _site_notes(overviews: Sequence[Overview]) -> list[Problem]:
    notes = (note for overview in overviews for note in _database_notes(overview))
    return _combine(notes, len(overviews))


def _expected_machines(overviews: Sequence[Overview]) -> dict[str, str]:
    addresses: dict[str, str] = {}
    for overview in overviews:
        addresses.update(overview.status.get("expected") or {})
    return addresses


def _database_problems(overview: Overview) -> list[Problem]:
    listed_problems = overview.status["health"]["problems"]
    return [Problem.from_health_json(data, overview.alias) for data in listed_problems]


def _database_rank(overview: Overview) -> tuple[int, tuple[int, int], int, int]:
    """Return a sort key that orders databases by how urgently they need attention."""
    health = overview.status["health"]
    problems = _database_problems(overview)
    most_urgent_rank = min((problem.kind.rank for problem in problems), default=(0, 0))
    health_rank = HEALTH_WORST_FIRST.index(health["state"])
    return health_rank, most_urgent_rank, -len(problems), health["survives"]


def _distinct_problems(overview: Overview) -> list[Problem]:
    """Return a database's problems, without the `DOWN` problems that `NO_MAJORITY` covers."""
    problems = _database_problems(overview)
    if not any(problem.kind is ProblemKind.NO_MAJORITY for problem in problems):
        return problems
    voters = {row["id"] for row in overview.status["members"] if row.get("voter")}
    return [
        problem
        for problem in problems
        if problem.kind is not ProblemKind.DOWN or problem.machine not in voters
    ]


def _ranked_problems(overview: Overview) -> Iterator[tuple[SortKey, Problem]]:
    """Yield the problems of one database, each with its sort key."""
    problems = _distinct_problems(overview)
    unexplained_states = {row["id"]: row["state"] for row in overview.members}
    health = overview.status["health"]["state"]
    for problem in problems:
        # A machine's first problem explains its state. The usual remedy for that state, such as a
        # resync, is unsafe if the machine may have the last copy of a write.
        state = unexplained_states.pop(problem.machine or "", "")
        is_data_safe = problem.severity is not Severity.DATA_AT_RISK
        key = (is_data_safe, HEALTH_WORST_FIRST.index(health), problem.kind.rank)
        yield key, replace(problem, machine_state=state if is_data_safe else "")
        health = Health.DEGRADED  # Only the first problem counts as the cause of an outage.


def _database_notes(overview: Overview) -> Iterator[Problem]:
    if overview.source is None:  # The `health` section already explains why there is no status.
        return
    if overview.local_problem:
        yield Problem.create(ProblemKind.LOCAL, overview.local_problem, database=overview.alias)
    yield from collect_notes(overview.status, overview.alias)


def _combine(problems: Iterable[Problem], database_count: int) -> list[Problem]:
    """Combine the problems that have the same cause in different databases.

    A cause is identified by its code and its machine, because the texts contain paths and numbers
    that differ between databases. The combined problem uses the text from the first database.
    """
    groups: dict[Hashable, list[Problem]] = {}
    occurrences: Counter[Hashable] = Counter()
    for problem in problems:
        machine = None if problem.kind.row.is_cluster_wide else problem.machine
        cause = (problem.code, machine)
        # One database can have several problems of the same kind, such as one for each peer.
        occurrences[cause, problem.databases] += 1
        number = occurrences[cause, problem.databases]
        groups.setdefault((cause, number), []).append(problem)

    combined = []
    for group in groups.values():
        aliases = tuple(alias for problem in group for alias in problem.databases)
        wordings = {(problem.text, problem.next_step) for problem in group}
        applies_to_all = len(group) == database_count and len(wordings) == 1
        scope = "" if applies_to_all else describe_scope(aliases)
        combined.append(replace(group[0], databases=aliases, scope=scope))
    return combined


def _machines(overviews: Sequence[Overview]) -> list[Machine]:
    # A member that is leaving may have the same name as its replacement, so the rows are keyed by
    # name and occurrence. The leaving member is sorted last.
    rows_by_member: dict[tuple[str, int], list[MemberStatus]] = {}
    for overview in overviews:
        occurrences: Counter[str] = Counter()
        rows = sorted(overview.status["members"], key=lambda row: row.get("wanted") == "leaving")
        for row in rows:
            name = row["id"]
            occurrences[name] += 1
            rows_by_member.setdefault((name, occurrences[name]), []).append(row)
    leader_counts = Counter((overview.status.get("leader"), 1) for overview in overviews)
    return [
        _combine_rows(rows_by_member[key], leader_counts[key], len(overviews))
        for key in sorted(rows_by_member)
    ]


def _combine_rows(rows: Sequence[MemberStatus], leads: int, database_count: int) -> Machine:
    """Combine the status rows of one member from all databases."""
    combined = min(rows, key=lambda row: Severity.of_state(row["state"])).copy()
    lags = [row.get("lag") for row in rows]
    combined["lag"] = max((lag for lag in lags if lag is not None), default=None)
    combined["database_bytes"] = _total_size([row.get("database_bytes") for row in rows])
    combined["log_bytes"] = _total_size([row.get("log_bytes") for row in rows])
    count = sum(row["state"] == combined["state"] for row in rows)
    scope = ""
    if count < database_count:
        scope = gettext("in %(count)d of %(all)d databases") % {
            "count": count,
            "all": database_count,
        }
    return Machine(row=combined, leads=leads, scope=scope)


def _total_size(sizes: Sequence[int | None]) -> int | None:
    known_sizes = [size for size in sizes if size is not None]
    return sum(known_sizes) if known_sizes else None
