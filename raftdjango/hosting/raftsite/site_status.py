"""Ask one machine for the site's health. That machine knows the results of all other machines."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from raftdjango.hosting.deploy.remote import commands
from raftdjango.hosting.deploy.remote.releases import parse_json
from raftdjango.hosting.deploy.remote.system import quote_output
from raftdjango.hosting.raftsite.relay import advice_variables
from raftdjango.node.problems import Problem, ProblemKind
from raftdjango.node.status.summary import down_health
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.overview import Overview
from raftdjango.ops.health.site_view import build_site_view
from raftdjango.ops.health.verdict import add_problems, to_json
from raftdjango.wire.status import Health, MemberState

if TYPE_CHECKING:
    from raftdjango.hosting.deploy.machine import Machine
    from raftdjango.hosting.deploy.remote.commands import Result

STATUS = ["raftctl", "status", "--json", "--check", "--skip-checks", "--timeout=10"]
LEGACY_NO_RAFTNODE = "The raftnode on this machine"
LEGACY_UNTAKEN_TASKS = "Degraded: No worker takes"
"""Release 0.6 reports this problem in the error of `--check`, but not in its JSON."""


class Answer(NamedTuple):
    """One machine's view of the site."""

    node: str | None
    summary: dict[str, Any]
    """The output of `raftctl status --summary --json`."""
    passes_check: bool = False
    """Whether `raftctl status --check` succeeded."""
    is_legacy: bool = False
    """Whether the machine runs release 0.6 or earlier, whose status omits most checks."""

    @property
    def raftnode_states(self) -> dict[str, str]:
        return {row["id"]: row["state"] for row in reversed(self.summary["machines"])}

    def problems_of(self, node: str) -> list[Problem]:
        problems = map(Problem.from_health_json, self.summary["problems"])
        return [problem for problem in problems if problem.machine == node]

    def reports_down(self, node: str) -> bool:
        """Return whether a problem in this answer says that a machine's raftnode is down."""
        if node == self.node and self.summary["state"] == Health.DOWN:
            return True
        return self.raftnode_states.get(node) == MemberState.DOWN


def ask(machine: Machine) -> Answer:
    """Return a machine's view of the site, or raise `OperationAborted`."""
    result = machine.call(commands.manage, [*STATUS, "--summary"], advice_variables(STATUS))
    is_legacy = "unrecognized arguments: --summary" in result["stderr"]
    if is_legacy:
        result = machine.call(commands.manage, [*STATUS, "--all"])
    summary = _summarize_legacy(machine.node, result) if is_legacy else _parse(result)
    return Answer(machine.node, summary, passes_check=result["status"] == 0, is_legacy=is_legacy)


def _parse(result: Result) -> dict[str, Any]:
    if parsed := parse_json(result["stdout"]):
        return parsed
    raise OperationAborted(
        f"'raftctl status' exited with status {result['status']}:\n{quote_output(result['stderr'])}"
    )


def _summarize_legacy(node: str, result: Result) -> dict[str, Any]:
    """Build the summary from the status of each database."""
    error = result["stderr"].rpartition("CommandError: ")[2].strip()
    if error.startswith(LEGACY_NO_RAFTNODE):
        overview = Overview("default", {"members": [], "health": down_health(error)}, source=None)
        return to_json(build_site_view([overview]))
    overviews = [Overview(alias, status, node) for alias, status in _parse(result).items()]
    note = (
        f"{node} runs an earlier release of raftdjango, so this status omits dead-lettered tasks, "
        "overdue backups and certificates."
    )
    findings = [Problem(code=ProblemKind.UNCHECKED.code, text=note)]
    if error.startswith(LEGACY_UNTAKEN_TASKS):
        text = error.removeprefix("Degraded: ")
        findings.append(Problem(code=ProblemKind.UNTAKEN_TASKS.code, text=text))
    return to_json(add_problems(build_site_view(overviews), findings))
