"""`raftdjango status`.

A node reports the cluster as it sees it, including the recorded checks of the other machines. The
developer's computer asks the best machine for that report, and adds what only a login can show.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple

from raftdjango.cli.arguments import Argument
from raftdjango.cli.operation import (
    ALL_BY_DEFAULT,
    NOTHING_CHANGED,
    Operation,
)
from raftdjango.cli.text.status import (
    STATE_LABELS,
    format_health,
    format_site,
    health_lines,
)
from raftdjango.formats.wire.status import Health, MemberState
from raftdjango.hosting.deploy.remote import commands, inspection
from raftdjango.hosting.deploy.remote.system import parse_json, quote_output
from raftdjango.hosting.over_ssh.relay import advice_variables
from raftdjango.node.problems import Problem, ProblemKind
from raftdjango.ops.errors import EXIT_FAILED, OperationAborted
from raftdjango.ops.health import site_health
from raftdjango.ops.health.checks import (
    CHECKS,
    Cost,
    Results,
    Scope,
    check_site,
    list_checks,
    run_checks,
)
from raftdjango.ops.health.overview import Overview, get_command_overview, run_concurrently
from raftdjango.ops.health.replicas import replica_problem
from raftdjango.ops.health.services import describe_maintenance, describe_stopped_unit
from raftdjango.ops.health.site_view import UNKNOWN_HEALTH, build_site_view
from raftdjango.ops.health.status import Unreachable
from raftdjango.ops.text.tables import UNKNOWN, format_table
from raftdjango.shards.databases import all_shards
from raftdjango.utils.advice import COMPUTER

if TYPE_CHECKING:
    from argparse import Namespace
    from collections.abc import Callable, Iterator

    from raftdjango.cli.context import Context
    from raftdjango.formats.wire.status import HealthStatus
    from raftdjango.hosting.deploy.machine import Machine
    from raftdjango.hosting.deploy.remote.inspection import Report
    from raftdjango.hosting.deploy.remote.site import Site
    from raftdjango.hosting.over_ssh.session import Session
    from raftdjango.ops.dialog import Dialog
    from raftdjango.ops.health.overview import Overview
    from raftdjango.ops.health.site_view import SiteView


OTHER_DATABASES_TIMEOUT_S = 2.0
"""A script that reads one database's status must not wait long for the other databases."""
STATUS = ["raftctl", "status", "--summary", "--json", "--skip-checks", "--timeout=10"]
OWN_KINDS = {kind for check in CHECKS if check.scope is Scope.THIS_MACHINE for kind in check.alerts}
NO_ANSWER_TEXT = "No machine returned the site's status."
FREE_TEXT_KEYS = {"headline", "text", "next_step", "error", "description"}
"""The keys of the JSON output whose values may quote a machine's output."""


class Status(Operation):
    name = "status"
    examples = ("raftdjango status", "raftdjango status --json")
    description = (
        "Shows whether the site is healthy, and each problem with its next step. The exit status "
        "is 0 only if the site is healthy.\n\n"
        "From your computer, it also shows each machine's release and services. With --node, "
        "--database, --all, --check or --summary, it shows one node's view instead."
    )
    works_with_previous_release = True
    default_databases = ALL_BY_DEFAULT
    arguments = (
        Argument(
            "--check",
            action="store_true",
            help="Fail only if a database is unhealthy, or if the node's web server or the Celery "
            "workers are not working. With --database, check only that database.",
        ),
        Argument(
            "--all",
            action="store_true",
            help="List every replicated database instead of truncating a long list. With --json, "
            "output the status of every database.",
        ),
        Argument(
            "--summary",
            action="store_true",
            help="Show only the site's health and problems, even if the local raftnode is down.",
        ),
    )
    works_on_replica = True
    interrupt_message = NOTHING_CHANGED

    @classmethod
    def run_on_site(cls, options: Namespace, context: Context) -> None:
        if any([options.machine, options.database, options.all, options.check, options.summary]):
            context.run_on_machine()
        elif not show_status(context.session, context.terminal):
            sys.exit(EXIT_FAILED)

    def run(self) -> None:
        overviews = self._fetch_overviews()
        unreachable_reason = self._find_unreachable_reason(overviews)
        cluster = build_site_view(list(overviews.values()))
        site = cluster
        results: Results = {}
        if self._runs_checks:
            results = run_checks(cluster, Cost.SLOW)
            site = check_site(cluster, results)
        if self.options.summary:
            self.dialog.report(site_health.to_json(site), indent=2)
            self.dialog.say("\n".join(format_health(site, self.dialog.style)))
            if not self._fails_if_unhealthy:
                return
        else:
            self._report_json(overviews, site, is_reachable=unreachable_reason is None)
            self._print_site(site, is_reachable=unreachable_reason is None)
        if unreachable_reason is not None:
            raise Unreachable(unreachable_reason)
        if self._fails_if_unhealthy:
            _check_healthy(cluster if self.options.check else site, results)

    @property
    def _fails_if_unhealthy(self) -> bool:
        # Deploys, and probes that were installed by hand, ask `raftctl` whether a raftnode is up.
        # If they failed on a degraded site, they would take its remaining machines down too.
        return bool(self.options.check or not self.options.is_raftctl)

    @property
    def _prints_raftnode_status(self) -> bool:
        return bool(self.options.json and not self.options.summary)

    @property
    def _needs_all_databases(self) -> bool:
        return bool(
            self.options.all or self._fails_if_unhealthy or not self._prints_raftnode_status
        )

    @property
    def _runs_checks(self) -> bool:
        # Deploys poll `--all --json`, whose keys are aliases, so it has no place for the results.
        is_unused = (
            self._prints_raftnode_status and self.options.all and not self._fails_if_unhealthy
        )
        return not self.options.database and not is_unused

    def _fetch_overviews(self) -> dict[str, Overview]:
        """Fetch the overviews of the relevant databases concurrently, and return them by alias."""
        overviews = run_concurrently((self._fetch_overview, alias) for alias in self.aliases)
        return dict(zip(self.aliases, overviews, strict=True))

    def _fetch_overview(self, alias: str) -> Overview:
        timeout_s = self.options.timeout
        if alias != self.alias and not self._needs_all_databases:
            timeout_s = min(timeout_s, OTHER_DATABASES_TIMEOUT_S)
        query_peers = not self._prints_raftnode_status
        return get_command_overview(alias, timeout_s=timeout_s, query_peers=query_peers)

    def _find_unreachable_reason(self, overviews: dict[str, Overview]) -> str | None:
        """Return an error message if the local raftnode gave no status for a required database.

        The exit status depends only on the selected database, unless `--all` is given, the health
        decides the exit status, or the project has shards.
        """
        required = [overviews[self.alias]]
        has_shards = all_shards() and not self.options.json
        if self.options.all or self._fails_if_unhealthy or has_shards:
            required.extend(overviews.values())
        for overview in required:
            if overview.local_problem:
                return overview.local_problem
        return None

    def _report_json(
        self, overviews: dict[str, Overview], site: SiteView, *, is_reachable: bool
    ) -> None:
        if self.options.all:
            if is_reachable:
                statuses = {alias: overview.status for alias, overview in overviews.items()}
                self.dialog.report(statuses, indent=2)
            return
        overview = overviews[self.alias]
        result: dict[str, Any] = dict(overview.status) if overview.is_local else {}
        if self._runs_checks:
            summary = site_health.to_json(site)
            result |= {**summary, "site": summary}
        if result:
            self.dialog.report(result, indent=2)

    def _print_site(self, site: SiteView, *, is_reachable: bool) -> None:
        if not is_reachable:
            # Omit the notes that would duplicate the `Unreachable` error raised by `run()`.
            site = site._replace(
                notes=[note for note in site.notes if note.kind is not ProblemKind.LOCAL]
            )
        if any(overview.source for overview in site.databases):
            self.dialog.say(format_site(site, self.dialog.style, show_all=self.options.all))


def _check_healthy(site: SiteView, results: Results) -> None:
    """Raise `OperationAborted` if a script that restarts this machine should keep waiting.

    Recorded results never count, because they may be out of date or about another machine.
    """
    for check in list_checks():
        if check.affects_exit_status:
            site = site_health.add_problems(site, results.get(check.key, []))
    if site.state != Health.HEALTHY:
        raise OperationAborted(health_lines(site)[0])
    for overview in site.databases:
        if problem := replica_problem(overview.status):
            raise OperationAborted(problem)


# -- On the developer's computer -------------------------------------------------------------------


class Answer(NamedTuple):
    """One machine's view of the site."""

    node: str | None
    summary: dict[str, Any]
    """The output of `raftctl status --summary --json`."""

    @property
    def raftnode_states(self) -> dict[str, str]:
        return {row["id"]: row["state"] for row in reversed(self.summary["machines"])}

    def findings_of(self, node: str) -> list[Problem]:
        """Return what a machine's checks of its own services have found."""
        problems = map(Problem.from_health_json, self.summary["problems"])
        return [item for item in problems if item.machine == node and item.kind in OWN_KINDS]

    def reports_down(self, node: str) -> bool:
        """Return whether a problem in this answer says that a machine's raftnode is down."""
        if node == self.node and self.summary["state"] == Health.DOWN:
            return True
        return self.raftnode_states.get(node) == MemberState.DOWN


def ask(machine: Machine) -> Answer:
    """Return a machine's view of the site, or raise `OperationAborted`."""
    result = machine.call(commands.manage, STATUS, advice_variables(STATUS))
    if summary := parse_json(result["stdout"]):
        return Answer(machine.node, summary)
    raise OperationAborted(
        f"'raftctl status' exited with status {result['status']}:\n{quote_output(result['stderr'])}"
    )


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
    result = site_health.to_json(site) | {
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
    dialog.say("\n".join(format_health(site_health.from_json(result), dialog.style)))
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
    return Answer(node=None, summary=site_health.to_json(build_site_view([overview])))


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
    return site_health.add_problems(site_health.from_json(answer.summary), problems)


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
