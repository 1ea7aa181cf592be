"""Switch one machine at a time to the release, and stop at the first failure."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.hosting.deploy import (
    cutover,
    restarts,
)
from raftdjango.hosting.deploy.console import errors_of
from raftdjango.hosting.deploy.remote import (
    activation,
    probes,
)
from raftdjango.ops.errors import OperationAborted

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftdjango.hosting.deploy.machine import Machine
    from raftdjango.hosting.deploy.rollout_context import RolloutContext


def switch_raftnodes(context: RolloutContext, machines: Sequence[Machine]) -> None:
    """Switch one raftnode at a time to the release, but not the application processes."""
    for machine in sorted(machines, key=lambda item: context.states[item.node]["is_serving"]):
        with errors_of(machine.node):
            if machine.call(activation.must_restart_raftnode, context.release_id):
                drain = restarts.prepare(context, machine, None)
                machine.call(
                    activation.switch_raftnode,
                    context.release_id,
                    drain=drain,
                    is_alone=restarts.can_queue_requests(context, machine),
                )


def switch_machines(context: RolloutContext) -> None:
    """Put the release into service on each machine that does not run it yet."""
    removing = [item for item in context.machines if context.changes[item.node].removed]
    if removing:
        aliases = ", ".join(context.changes[removing[0].node].removed)
        context.console.say(
            f"Restarting the raftnodes last, to remove these databases: {aliases}. Their "
            "files stay on the machines."
        )
        removing.sort(key=lambda machine: context.states[machine.node]["is_serving"])
        _switch(context, removing, applications_only=True)
    _switch(context, context.pending_machines(), applications_only=False)
    cutover.record_upgrade(context.machines)


def _switch(
    context: RolloutContext, pending: Sequence[Machine], *, applications_only: bool
) -> None:
    for position, machine in enumerate(pending):
        try:
            with errors_of(machine.node):
                _activate(context, machine, applications_only=applications_only)
        except OperationAborted as error:
            raise OperationAborted(
                f"{error}\n{_describe_rest(context, pending, position)}"
            ) from None
        machine.say(f"Running release {context.release_id}.")


def _activate(context: RolloutContext, machine: Machine, *, applications_only: bool) -> None:
    drain = restarts.prepare(context, machine, context.release_id)
    changes = context.changes[machine.node]
    # A raftnode cannot become ready if the others have removed one of its databases already.
    if applications_only and machine.call(probes.raftnode_problem):
        applications_only = False
    machine.call(
        activation.activate,
        context.release_by_node[machine.node],
        changes.imports,
        drain=drain,
        applications_only=applications_only,
    )
    changes.imports = {}


def _describe_rest(context: RolloutContext, pending: Sequence[Machine], position: int) -> str:
    sentences = []
    done = [machine.node for machine in context.machines if machine not in pending[position:]]
    if done:
        sentences.append(f"The new release is running on {', '.join(done)}.")
    if untouched := [machine.node for machine in pending[position + 1 :]]:
        sentences.append(f"It was not started on {', '.join(untouched)}.")
    sentences.append("Migrations remain applied. Fix the cause, and deploy again.")
    return " ".join(sentences)
