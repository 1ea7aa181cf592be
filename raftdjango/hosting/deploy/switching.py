"""Switch one machine at a time to the release, and stop at the first failure.

Most task queues discard a task that the worker does not know. So no worker of the previous release
may take tasks once any new code can send them, and that includes a new worker:

1. The first machine finishes its tasks, and starts and checks the new web server. The other
   machines take its visitors and keep running tasks.
2. The other machines' workers are paused. Nothing waits for their running tasks at this point.
3. The first machine starts its workers, and then takes its visitors back. Tasks wait in the queue
   only while those workers start.
4. Each other machine replaces its paused workers when it is switched.

The paused workers resume even if the deploy fails or is interrupted (see `remote/pausing.py`).
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from raftdjango.hosting.deploy import restarts
from raftdjango.hosting.deploy.console import errors_of, on_each
from raftdjango.hosting.deploy.remote import activation, crashes, pausing, probes, workers
from raftdjango.hosting.deploy.remote.activation import WorkerStart
from raftdjango.ops.errors import OperationAborted
from raftdjango.utils.advice import COMPUTER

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
    try:
        _switch_all(context)
    except OperationAborted:
        # This is not a `finally` clause, because no further call is possible after Ctrl-C.
        _resume_workers(context.machines)
        raise
    _resume_workers(context.machines)


def _switch_all(context: RolloutContext) -> None:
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


def _switch(
    context: RolloutContext, pending: Sequence[Machine], *, applications_only: bool
) -> None:
    for position, machine in enumerate(pending):
        check_for_crashes(pending[:position], pending[position:])
        try:
            worker_start = _prepare_workers(context, pending, position)
            with errors_of(machine.node):
                _activate(context, machine, worker_start, applications_only=applications_only)
        except OperationAborted as error:
            rest = _describe_rest(context, pending, position)
            raise OperationAborted(f"{error}\n{rest}") from None
        machine.say(f"Running release {context.release_id}.")


def check_for_crashes(machines: Sequence[Machine], remaining: Sequence[Machine] = ()) -> None:
    """Raise `OperationAborted` if a service has crashed on a machine that has been switched."""
    try:
        on_each(machines, lambda machine: machine.call(crashes.check_services))
    except OperationAborted as error:
        advice = f"Fix the cause and deploy again, or run '{COMPUTER.command('rollback')}'."
        if remaining:
            nodes = ", ".join(machine.node for machine in remaining)
            advice = f"It was not started on {nodes}. Deploy a fix or the previous commit."
        raise OperationAborted(f"{error}\nThe new release remains in service. {advice}") from None


def _prepare_workers(
    context: RolloutContext, pending: Sequence[Machine], position: int
) -> WorkerStart:
    """Arrange for the previous workers to pause, and return when a machine starts its workers."""
    if position > 0:
        return WorkerStart.AT_ONCE
    first, *others = pending
    setting = context.config.pause_workers
    outdated = on_each(
        pending,
        lambda item: item.call(workers.find_outdated, context.release_id, processes=setting),
    )

    def pause(machines: Sequence[Machine]) -> None:
        on_each(
            machines, lambda item: item.call(pausing.pause_without_waiting, outdated[item.node])
        )

    if _switched_earlier(context, pending):
        pause(pending)
        return WorkerStart.AT_ONCE
    if not any(outdated[machine.node] for machine in others):
        return WorkerStart.AFTER_CHECK
    first.event_handlers = {
        activation.PAUSE_EVENT: lambda: pause(others),
        activation.RESUME_EVENT: lambda: _resume_workers(others),
    }
    return WorkerStart.AFTER_PAUSE


def _switched_earlier(context: RolloutContext, pending: Sequence[Machine]) -> list[Machine]:
    """Return the machines whose application processes run the release already."""
    # While a database is being removed, a new machine is neither pending nor switched.
    return [
        machine
        for machine in context.machines
        if machine not in pending and context.states[machine.node]["has_web_server"]
    ]


def _resume_workers(machines: Sequence[Machine]) -> None:
    # A machine that has lost its connection resumes its workers by itself.
    connected = [machine for machine in machines if machine.is_connected]
    with suppress(OperationAborted):
        on_each(connected, lambda machine: machine.call(pausing.resume_workers))


def _activate(
    context: RolloutContext, machine: Machine, worker_start: WorkerStart, *, applications_only: bool
) -> None:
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
        worker_start=worker_start,
    )
    changes.imports = {}


def _describe_rest(context: RolloutContext, pending: Sequence[Machine], position: int) -> str:
    sentences = []
    switched = [*_switched_earlier(context, pending), *pending[:position]]
    done = [machine.node for machine in context.machines if machine in switched]
    if done:
        sentences.append(f"The new release is running on {', '.join(done)}.")
    if untouched := [machine.node for machine in pending[position + 1 :]]:
        sentences.append(f"It was not started on {', '.join(untouched)}.")
    if done:
        sentences.append(
            "Any workers of the previous release may discard tasks that they don't know."
        )
    sentences.append("Migrations remain applied. Fix the cause, and deploy again.")
    return " ".join(sentences)
