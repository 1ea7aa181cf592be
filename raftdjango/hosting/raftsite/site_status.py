"""Ask one machine for the site's health. That machine knows the results of all other machines."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from raftdjango.hosting.deploy.remote import commands
from raftdjango.hosting.deploy.remote.system import parse_json, quote_output
from raftdjango.hosting.raftsite.relay import advice_variables
from raftdjango.node.problems import Problem
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.checks import CHECKS, Scope
from raftdjango.wire.status import Health, MemberState

if TYPE_CHECKING:
    from raftdjango.hosting.deploy.machine import Machine

STATUS = ["raftctl", "status", "--summary", "--json", "--skip-checks", "--timeout=10"]
OWN_KINDS = {kind for check in CHECKS if check.scope is Scope.THIS_MACHINE for kind in check.alerts}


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
