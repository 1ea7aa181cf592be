"""Find the problems that an SSH login reveals, but that the site's own checks have not reported.

A machine may have no alert service or may run an earlier release, and its recorded results can be
a minute old. A finding is omitted if another problem explains it, so each cause appears once.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from raftdjango.node.problems import Problem, ProblemKind
from raftdjango.ops.health.services import describe_maintenance, describe_stopped_unit
from raftdjango.wire.advice import site_command

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftdjango.hosting.deploy.remote.inspection import Report
    from raftdjango.hosting.deploy.remote.site import Site
    from raftdjango.hosting.raftsite.site_status import Answer

OUT_OF_SERVICE_KINDS = {ProblemKind.MAINTENANCE, ProblemKind.CUTOVER, ProblemKind.OUTDATED_RELEASE}
NOT_SERVING_KINDS = {
    ProblemKind.WEB_SERVER,
    ProblemKind.UNRESPONSIVE_PROXY,
    ProblemKind.UNFIT_RELEASE,
}


def find_machine_problems(site: Site, report: Report, answer: Answer) -> list[Problem]:
    """Return the problems of one machine that are missing from the answer."""
    known = answer.problems_of(site.node)
    kinds = {problem.kind for problem in known}
    if kinds & OUT_OF_SERVICE_KINDS:
        return []
    if report["maintenance"] is not None:
        return [describe_maintenance(report["maintenance"].strip(), site.node)]
    if report["has_missed_deploy"]:
        advice = f"Run '{site_command('deploy')}' without --skip."
        return [Problem.create(ProblemKind.OUTDATED_RELEASE, advice, machine=site.node)]
    found = [
        *_check_web_server(site, report, kinds),
        *_check_units(site, report, kinds, answer),
        *_check_scheduled_runs(site, report, answer),
    ]
    known_texts = {problem.text for problem in known}
    return [problem for problem in found if problem.text not in known_texts]


def _check_web_server(site: Site, report: Report, kinds: set[ProblemKind]) -> Iterator[Problem]:
    advice = describe_stopped_unit(site.web_unit, site.node).next_step
    problem = Problem.create(ProblemKind.WEB_SERVER, advice, machine=site.node)
    stopped = report["stopped_units"]
    is_explained = (
        not report["is_raftnode_ready"] or site.proxy_unit in stopped or kinds & NOT_SERVING_KINDS
    )
    if site.web_unit in stopped:
        yield problem
    elif not report["is_in_service"] and not is_explained:
        yield replace(problem, text=f"The web server on {site.node} is not serving visitors.")


def _check_units(
    site: Site, report: Report, kinds: set[ProblemKind], answer: Answer
) -> Iterator[Problem]:
    is_reported = {
        site.web_unit: True,
        site.socket_unit: site.web_unit in report["stopped_units"],
        site.raftnode_unit: answer.reports_down(site.node),
        site.proxy_unit: ProblemKind.UNRESPONSIVE_PROXY in kinds,
        site.alerts_unit: ProblemKind.STALE_CHECKS in kinds,
    }
    for unit in report["stopped_units"]:
        if not is_reported.get(unit):
            yield describe_stopped_unit(unit, site.node)


def _check_scheduled_runs(site: Site, report: Report, answer: Answer) -> Iterator[Problem]:
    # The site's checks are more accurate, because another machine may have succeeded since.
    if not answer.is_legacy:
        return
    for unit in report["failed_runs"]:
        yield Problem(
            code=ProblemKind.FAILED_JOB.code,
            text=f"The last run of {unit} on {site.node} failed.",
            next_step=f"To see the reason, run 'sudo journalctl -u {unit}' on {site.node}.",
            machine=site.node,
        )


def find_mixed_releases(reports: dict[str, Report]) -> list[Problem]:
    """Return a problem if the machines that should serve visitors run different releases."""
    releases = {
        report["release"]
        for report in reports.values()
        if report["maintenance"] is None and not report["has_missed_deploy"]
    }
    if len(releases) <= 1:
        return []
    advice = f"Unless a deploy is in progress, run '{site_command('deploy')}'."
    return [Problem.create(ProblemKind.DIFFERENT_RELEASES, advice)]
