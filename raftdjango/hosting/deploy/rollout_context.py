"""The inputs that all steps of a rollout share, and the queries that they have in common."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from raftdjango.hosting.deploy.console import on_each
from raftdjango.hosting.deploy.remote import activation, databases, releases
from raftdjango.ops.errors import OperationAborted
from raftdjango.utils.advice import COMPUTER
from raftdjango.utils.manual import help_command
from raftdjango.utils.polling import polling

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from raftdjango.hosting.deploy.config import Config
    from raftdjango.hosting.deploy.console import Console
    from raftdjango.hosting.deploy.live_data import DataChanges
    from raftdjango.hosting.deploy.machine import Machine
    from raftdjango.hosting.deploy.remote.records import Release
    from raftdjango.hosting.deploy.remote.survey import MachineState
    from raftdjango.hosting.deploy.request import DeployRequest

RECOVERY_TIMEOUT_S = 30
"""How long to wait for an election, or for a restarted machine to be reported as in sync."""
POLL_INTERVAL_S = 1
OUTAGE_ADVICE = (
    "A deploy needs a cluster that accepts writes. If no raftnode has become ready since a crash, "
    "don't restore or replace anything before you have read "
    f"'{help_command('guides/upgrades/no-node-starts-after-a-crash')}'. If a majority of the "
    f"machines has lost its data, see '{help_command('guides/disaster-recovery')}'."
)


def wait_until(
    find_problem: Callable[[], str | None], advice: str, timeout_s: int = RECOVERY_TIMEOUT_S
) -> None:
    """Wait until `find_problem()` returns None, or raise `OperationAborted` with the advice."""
    for _ in polling(timeout_s, POLL_INTERVAL_S):
        if not (problem := find_problem()):
            return
    raise OperationAborted(f"{problem}\n{advice}")


@dataclass
class RolloutContext:
    """A release that has been built, and the machines that are to run it."""

    config: Config
    console: Console
    machines: Sequence[Machine]
    states: Mapping[str, MachineState]
    """The state of each machine before the deploy."""
    changes: Mapping[str, DataChanges]
    release_id: str
    release_by_node: Mapping[str, Release]
    request: DeployRequest

    def pending_machines(self) -> list[Machine]:
        """Return the machines that don't run the release yet, in the order of their restarts."""
        is_done = on_each(
            self.machines, lambda item: item.call(activation.runs_release, self.release_id)
        )
        pending = [machine for machine in self.machines if not is_done[machine.node]]
        return sorted(pending, key=self._switch_order)

    def _switch_order(self, machine: Machine) -> tuple[bool, bool]:
        state = self.states[machine.node]
        # A new machine does not have the static files that the previous release's pages refer to,
        # so it comes last if the others can cover for each other. Without a load balancer, it gets
        # no requests for static files until it opens port 443.
        serving_count = sum(other["is_serving"] for other in self.states.values())
        is_last = self.config.has_balancer and not state["has_web_server"] and serving_count > 1
        return is_last, state["is_serving"]

    def statuses(self, machine: Machine) -> dict[str, Any]:
        """Return the status of each database, or nothing if the raftnode does not respond."""
        statuses = machine.call(databases.get_statuses, self.release_by_node[machine.node])
        # A database that is being removed is expected to lose its majority.
        obsolete = self.changes[machine.node].obsolete
        return {alias: status for alias, status in statuses.items() if alias not in obsolete}

    def wait_for_statuses(self, machine: Machine) -> dict[str, Any]:
        """Return the statuses for a decision that must not take silence for an empty cluster."""
        statuses: dict[str, Any] = {}

        def find_problem() -> str | None:
            statuses.update(self.statuses(machine))
            return None if statuses else "The raftnode does not report its status."

        command = COMPUTER.command("raftctl", "status", node=machine.node)
        advice = f"To find out why, run '{command}'."
        wait_until(find_problem, advice)
        return statuses

    def manage(self, machine: Machine, *arguments: str) -> str:
        """Run a management command of the release, and return its output."""
        return machine.call(releases.manage, self.release_by_node[machine.node], list(arguments))
