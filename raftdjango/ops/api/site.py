"""Build the site's health for the metrics and the status URL, from recorded results only."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.node.status.site_checks import reported_problems
from raftdjango.ops.health.overview import Overview
from raftdjango.ops.health.site_health import add_problems
from raftdjango.ops.health.site_view import build_site_view

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftdjango.formats.wire.status import Status
    from raftdjango.ops.health.site_view import SiteView


def recorded_site(groups: Mapping[str, Status]) -> SiteView | None:
    """Return the view of the site, or None if this node is a replica or has no open database."""
    if not any("checks" in status for status in groups.values()):
        return None
    overviews = [Overview(group, status, status["node"]) for group, status in groups.items()]
    problems = sorted(reported_problems(groups.values()), key=lambda problem: problem.kind.value)
    return add_problems(build_site_view(overviews), problems)
