"""Show the site's health and its releases on the operator's computer."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from raftdjango.hosting.deploy.remote import inspection
from raftdjango.hosting.raftsite.site_status import Answer, ask
from raftdjango.messages.advice import COMPUTER
from raftdjango.node.problems import Problem, ProblemKind
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.overview import Overview
from raftdjango.ops.health.services import describe_maintenance, describe_stopped_unit
from raftdjango.ops.health.site_view import UNKNOWN_HEALTH, build_site_view
from raftdjango.ops.health.verdict import add_problems, from_json, to_json
from raftdjango.ops.subcommands.formatting import UNKNOWN, format_table
from raftdjango.ops.subcommands.status_text import STATE_LABELS, format_health
from raftdjango.wire.status import Health

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raftdjango.hosting.deploy.machine import Machine
    from raftdjango.hosting.deploy.remote.inspection import Report
    from raftdjango.hosting.deploy.remote.site import Site
    from raftdjango.hosting.raftsite.session import Session
    from raftdjango.ops.dialog import Dialog
    from raftdjango.ops.health.site_view import SiteView
    from raftdjango.wire.status import HealthStatus

NO_ANSWER_TEXT = "No machine returned the site's status."
FREE_TEXT_KEYS = {"headline", "text", "next_step", "error", "description"}
"""The keys of the JSON output whose values may quote a machine's output."""


def show_status(session: Session, dialog: Dialog) -> bool:
    """Show the site's health, its problems and its machines. Return whether it is healthy."""
    session.warns_of_failures = False
    reports: dict[str, Report] = {}
    answer = _no_answer()
    unreported: list[Problem] = []
    # The session raises an error if every machine has failed, but it records each failure.
    with session.console.working("Checking the site"), suppress(OperationAborted):
        reports = session.ask_all(lambda machine: machine.call(inspection.get_report))
        answer = _ask_best_machine(session, reports)
        for machine in session.machines():
            unreported += _find_unreported(machine, reports[machine.node], answer)
    site = _combine(session, reports, answer, unreported)
    result = to_json(site) | {
        "survives": answer.summary["survives"],
        "reported_by": answer.node,
        "machines": [
            _describe_machine(node, answer, reports.get(node), session.failures.get(node))
            for node in session.nodes
        ],
    }
    # The console would escape the colors, so the secrets are removed before formatting.
    result = _redact(result, session.console.redact)
    dialog.report(result, indent=2)
    dialog.say("\n".join(format_health(from_json(result), dialog.style)))
    session.console.say(_format_machines(result))
    return site.state == Health.HEALTHY


def _ask_best_machine(session: Session, reports: dict[str, Report]) -> Answer:
    def rank(machine: Machine) -> tuple[bool, bool, bool]:
        report = reports[machine.node]
        has_raftnode = machine.site.raftnode_unit not in report["stopped_units"]
        return report["is_raftnode_ready"], has_raftnode, report["is_in_service"]

    for machine in sorted(session.machines(), key=rank, reverse=True):
        with session.tolerating_failure(machine.node):
            return ask(machine)
    return _no_answer()


def _no_answer() -> Answer:
    """Describe a site that may well be working, for example if this computer is offline."""
    problem = replace(Problem.create(ProblemKind.UNAVAILABLE_MACHINE), text=NO_ANSWER_TEXT)
    health: HealthStatus = {**UNKNOWN_HEALTH, "problems": [problem.to_health_json()]}
    overview = Overview("default", {"members": [], "health": health}, source=None)
    return Answer(node=None, summary=to_json(build_site_view([overview])))


def _find_unreported(machine: Machine, report: Report, answer: Answer) -> list[Problem]:
    """Return the problems of a machine that is not working, as far as the answer omits them.

    The answer has the other machines' recorded results, which can be a minute old, so the machine
    runs its checks now.
    """
    node = machine.node
    if _is_working(report) or answer.reports_down(node):
        return []
    known = answer.findings_of(node)
    current = known
    if node != answer.node:
        with suppress(OperationAborted):
            current = ask(machine).findings_of(node) or known
    texts = {problem.text for problem in known}
    found = current or _describe_report(machine.site, report)
    return [problem for problem in found if problem.text not in texts]


def _describe_report(site: Site, report: Report) -> list[Problem]:
    """Say what is not working if the checks have failed, or ignore it, as with a disabled unit."""
    if report["maintenance"] is not None:
        return [describe_maintenance(report["maintenance"].strip(), site.node)]
    if report["has_missed_deploy"]:
        advice = f"Run '{COMPUTER.command('deploy')}' without --skip."
        return [Problem.create(ProblemKind.OUTDATED_RELEASE, advice, machine=site.node)]
    # The state of the cluster explains a raftnode that is not ready.
    if report["stopped_units"] or not report["is_raftnode_ready"]:
        return [describe_stopped_unit(unit, site.node) for unit in report["stopped_units"]]
    problem = describe_stopped_unit(site.web_unit, site.node)
    text = f"The web server on {site.node} is not serving visitors."
    return [replace(problem, code=ProblemKind.WEB_SERVER.code, text=text)]


def _combine(
    session: Session, reports: dict[str, Report], answer: Answer, unreported: list[Problem]
) -> SiteView:
    problems = [
        Problem.create(ProblemKind.UNAVAILABLE_MACHINE, machine=node)
        for node in session.failures
        if answer.node and not answer.reports_down(node)
    ]
    problems += unreported
    if _has_mixed_releases(reports):
        advice = f"Unless a deploy is in progress, run '{COMPUTER.command('deploy')}'."
        problems.append(Problem.create(ProblemKind.DIFFERENT_RELEASES, advice))
    return add_problems(from_json(answer.summary), problems)


def _should_serve(report: Report) -> bool:
    return report["maintenance"] is None and not report["has_missed_deploy"]


def _is_working(report: Report) -> bool:
    return _should_serve(report) and report["is_in_service"] and not report["stopped_units"]


def _has_mixed_releases(reports: dict[str, Report]) -> bool:
    return len({report["release"] for report in reports.values() if _should_serve(report)}) > 1


def _describe_machine(
    node: str, answer: Answer, report: Report | None, error: str | None
) -> dict[str, Any]:
    fields = (
        "is_in_service",
        "is_stopped",
        "release",
        "description",
        "stopped_units",
        "failed_runs",
    )
    return {
        "id": node,
        "state": answer.raftnode_states.get(node),
        **{field: report.get(field) if report else None for field in fields},
        "error": error,
    }


def _redact(value: Any, redact: Callable[[str], str], key: str = "") -> Any:
    if isinstance(value, dict):
        return {name: _redact(item, redact, name) for name, item in value.items()}
    if isinstance(value, list):
        return [_redact(item, redact) for item in value]
    return redact(value) if value and key in FREE_TEXT_KEYS else value


def _format_machines(result: dict[str, Any]) -> str:
    machines = result["machines"]
    headings = ["machine", "raftnode", "web server", "release"]
    lines = ["", format_table(headings, [_machine_cells(machine) for machine in machines])]
    # A problem's text may refer to "this machine", and a partitioned machine has its own view.
    if result["reported_by"] and result["state"] != Health.HEALTHY:
        lines.append(f"\nThis is the view from machine {result['reported_by']}.")
    for machine in machines:
        remarks = _machine_remarks(machine, has_problems=bool(result["problems"]))
        lines += [f"\n{machine['id']}: {remark}" for remark in remarks]
    return "\n".join(lines)


def _machine_remarks(machine: dict[str, Any], *, has_problems: bool) -> Iterator[str]:
    if machine["is_stopped"]:
        yield (
            "This machine was stopped on purpose, and stays stopped after a reboot. To start it, "
            f"{COMPUTER.instruction('start', node=machine['id'])}. A deploy also starts it."
        )
    elif machine["stopped_units"]:
        yield f"These units are not running: {', '.join(machine['stopped_units'])}."
    if machine["failed_runs"] and not has_problems:
        yield f"The last run of these units failed: {', '.join(machine['failed_runs'])}."
    if machine["error"]:
        yield machine["error"]


def _machine_cells(machine: dict[str, Any]) -> list[str]:
    state = machine["state"] or UNKNOWN
    web_server = {True: "serving", False: "not serving", None: UNKNOWN}[machine["is_in_service"]]
    if machine["is_stopped"]:
        web_server = "stopped"
    release = machine["release"] or UNKNOWN
    if machine["description"]:
        release += f" ({machine['description']})"
    return [machine["id"], STATE_LABELS.get(state, state), web_server, release]


def show_releases(session: Session) -> None:
    """List the retained releases, with the machines that run or have each of them."""
    retained = session.ask_all(lambda machine: machine.call(inspection.list_releases))
    current = session.ask_all(lambda machine: machine.call(inspection.current_release))
    descriptions: dict[str, str] = {}
    for releases in retained.values():
        # A machine that missed a deploy does not know the latest release.
        if descriptions.keys().isdisjoint(list(releases)[:1]):
            descriptions = releases | descriptions
        else:
            descriptions |= releases
    if not descriptions:
        session.console.say("No release has been started yet.")
    for release_id, description in descriptions.items():
        nodes_by_state: dict[str, list[str]] = {}
        for node, releases in retained.items():
            if release_id in releases:
                state = "current" if current.get(node) == release_id else "retained"
                nodes_by_state.setdefault(state, []).append(node)
        states = [f"{state} on {', '.join(nodes)}" for state, nodes in nodes_by_state.items()]
        session.console.say(f"{release_id}  {'; '.join(states)}  {description}".rstrip())
