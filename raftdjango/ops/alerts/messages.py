"""Compose the alert and recovery emails from the site's problem records."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from raftdjango.conf import get_settings
from raftdjango.formats.wire.status import Health
from raftdjango.utils.advice import command

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from raftdjango.node.problems import Problem
    from raftdjango.ops.health.site_view import SiteView

SUBJECTS: dict[str, str] = {
    Health.HEALTHY: "The cluster has recovered",
    Health.DEGRADED: "The cluster is degraded",
    Health.READ_ONLY: "The cluster is unavailable",
    Health.DOWN: "The cluster is down",
}
IMPACTS: dict[str, str] = {
    Health.HEALTHY: "The cluster is healthy. Reads and writes work.",
    Health.DEGRADED: "The cluster is degraded. Reads and writes still work.",
    Health.READ_ONLY: "Writes fail, and so do the pages that need current data.",
    Health.DOWN: "No raftnode is available, so writes and most pages fail.",
}
UNKNOWN_IMPACT = "The state of some databases is unknown, because no raftnode reported it in time."


class Email(NamedTuple):
    subject: str
    body: str


def compose_cluster_email(site: SiteView, check_problems: list[Problem]) -> Email:
    """Compose an email that says what is wrong, what still works and what to do next."""
    subject = SUBJECTS.get(site.state, "The state of the cluster is unknown")
    return Email(subject, _format_body(site, check_problems))


def compose_check_email(subject: str, problems_by_target: Mapping[str, list[Problem]]) -> Email:
    """Compose an email about the targets for which a check has found the same state."""
    problems = [problem for found in problems_by_target.values() for problem in found]
    paragraphs = list(_describe_problems(problems)) or ["The problem is resolved."]
    paragraphs.append(f"This is the view from machine {get_settings().node_id}.")
    return Email(subject.format(", ".join(problems_by_target)), "\n\n".join(paragraphs) + "\n")


def _format_body(site: SiteView, check_problems: list[Problem]) -> str:
    paragraphs = [IMPACTS.get(site.state, UNKNOWN_IMPACT)]
    if len({overview.status["health"]["state"] for overview in site.databases}) > 1:
        lines = [f"  {item.alias}: {item.status['health']['state']}" for item in site.databases]
        paragraphs.append("\n".join(["Not all databases are affected equally:", *lines]))
    paragraphs.extend(_describe_problems([*site.problems, *check_problems]))
    paragraphs.append(
        f"This is the view from machine {get_settings().node_id}. Machines that cannot reach each "
        "other send separate emails, and their views may differ. For the current state, run: "
        f"{command('status')}"
    )
    return "\n\n".join(paragraphs) + "\n"


def _describe_problems(problems: Iterable[Problem]) -> Iterator[str]:
    """Yield a paragraph for each problem."""
    for problem in problems:
        lines = [f"Problem: {problem.text} {problem.scope}".rstrip()]
        if problem.next_step:
            lines.append(f"Next step: {problem.next_step}")
        lines.append(f"Documentation: {problem.help_command}")
        yield "\n".join(lines)
