"""Repeat some checks with what an SSH login has shown. `checks.py` lists these functions.

A recorded result can be a minute old, and is missing if a machine has no alert service. A login
also shows what a machine's own checks ignore: a disabled unit, a web server that runs but does not
serve, and the other machines' releases. These functions run on the operator's computer, so they
work with every supported release on the machines.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.node.problems import Problem, ProblemKind
from raftdjango.ops.health.services import describe_maintenance, describe_stopped_unit
from raftdjango.wire.advice import site_command

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftdjango.hosting.deploy.remote.inspection import Report
    from raftdjango.hosting.deploy.remote.site import Site

OUT_OF_SERVICE_KINDS = {ProblemKind.MAINTENANCE, ProblemKind.CUTOVER, ProblemKind.OUTDATED_RELEASE}
NOT_SERVING_KINDS = {
    ProblemKind.WEB_SERVER,
    ProblemKind.UNRESPONSIVE_PROXY,
    ProblemKind.UNFIT_RELEASE,
}


class Login(NamedTuple):
    """One machine's report, and the problems that the site has already reported for it."""

    site: Site
    report: Report
    known_kinds: set[ProblemKind]
    """A finding is omitted if one of these problems explains it, so each cause appears once."""

    @property
    def should_serve(self) -> bool:
        """Whether the machine has neither a maintenance page nor an outdated release."""
        return self.report["maintenance"] is None and not self.report["has_missed_deploy"]


def check_web_servers(logins: Sequence[Login]) -> Iterator[Problem]:
    """Yield the reason why each web server serves no visitors."""
    for site, report, known_kinds in logins:
        advice = describe_stopped_unit(site.web_unit, site.node).next_step
        stopped = Problem.create(ProblemKind.WEB_SERVER, advice, machine=site.node)
        is_explained = (
            not report["is_raftnode_ready"]
            or site.proxy_unit in report["stopped_units"]
            or known_kinds & NOT_SERVING_KINDS
        )
        if report["maintenance"] is not None:
            yield describe_maintenance(report["maintenance"].strip(), site.node)
        elif report["has_missed_deploy"]:
            continue
        elif site.web_unit in report["stopped_units"]:
            yield stopped
        elif not report["is_in_service"] and not is_explained:
            yield replace(stopped, text=f"The web server on {site.node} is not serving visitors.")


def check_releases(logins: Sequence[Login]) -> Iterator[Problem]:
    """Yield a problem for each skipped machine, and one if the others run different releases."""
    deploy = site_command("deploy")
    for site, report, _ in logins:
        if report["has_missed_deploy"] and report["maintenance"] is None:
            advice = f"Run '{deploy}' without --skip."
            yield Problem.create(ProblemKind.OUTDATED_RELEASE, advice, machine=site.node)
    if len({login.report["release"] for login in logins if login.should_serve}) > 1:
        advice = f"Unless a deploy is in progress, run '{deploy}'."
        yield Problem.create(ProblemKind.DIFFERENT_RELEASES, advice)


def check_units(logins: Sequence[Login]) -> Iterator[Problem]:
    """Yield a problem for each stopped unit that no other problem accounts for."""
    for site, report, known_kinds in (login for login in logins if login.should_serve):
        is_reported = {
            site.web_unit: True,
            site.socket_unit: site.web_unit in report["stopped_units"],
            site.raftnode_unit: ProblemKind.DOWN in known_kinds,
            site.proxy_unit: ProblemKind.UNRESPONSIVE_PROXY in known_kinds,
            site.alerts_unit: ProblemKind.STALE_CHECKS in known_kinds,
        }
        for unit in report["stopped_units"]:
            if not is_reported.get(unit):
                yield describe_stopped_unit(unit, site.node)
