"""Add the results of the site's checks to the view of the cluster, and convert it to JSON.

The raftnode uses this module, so it must not import the checks or read settings.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from raftdjango.formats.wire.status import Health
from raftdjango.node.problems import Problem, ProblemKind
from raftdjango.node.status.site_checks import checked_machines
from raftdjango.ops.health.site_view import SiteView

if TYPE_CHECKING:
    from collections.abc import Sequence

NOTE_KINDS = (ProblemKind.HELD_TASKS, ProblemKind.IGNORED_FILES, ProblemKind.UNCHECKED)
"""Findings that result from an operator's choice. They are shown, but leave the site healthy."""


def add_problems(site: SiteView, findings: Sequence[Problem]) -> SiteView:
    """Return a view that lists the findings after its own problems and notes."""
    notes = [note for note in findings if note.kind in NOTE_KINDS]
    problems = [problem for problem in findings if problem.kind not in NOTE_KINDS]
    if problems and site.state == Health.HEALTHY:
        site = site._replace(
            state=Health.DEGRADED.value,
            headline=f"Degraded: {problems[0].text}",
            # The healthy headline says which failures the cluster survives, which is still true.
            impact=f"The databases are working. {site.headline.removeprefix('Healthy: ')}",
        )
    return site._replace(problems=[*site.problems, *problems], notes=[*site.notes, *notes])


def to_json(site: SiteView) -> dict[str, Any]:
    """Return the output of `raftctl status --summary --json`."""
    checked = checked_machines(site.statuses)
    return {
        "state": site.state,
        "headline": site.headline,
        "impact": site.impact,
        "survives": min((status["health"]["survives"] for status in site.statuses), default=0),
        "problems": _problems_to_json(site.problems),
        "notes": _problems_to_json(site.notes),
        "machines": [
            {"id": row["id"], "state": row["state"], "checked": row["id"] in checked}
            for row, _, _ in site.machines
        ],
    }


def from_json(data: dict[str, Any]) -> SiteView:
    """Rebuild a view from the result of `to_json()`, without its machines and databases."""
    return SiteView(
        state=data["state"],
        headline=data["headline"],
        impact=data["impact"],
        problems=_problems_from_json(data["problems"]),
        notes=_problems_from_json(data["notes"]),
        machines=[],
        expected={},
        databases=[],
    )


def _problems_to_json(problems: list[Problem]) -> list[dict[str, Any]]:
    return [{**problem.to_health_json(), "scope": problem.scope} for problem in problems]


def _problems_from_json(items: list[Any]) -> list[Problem]:
    return [replace(Problem.from_health_json(item), scope=item["scope"]) for item in items]
