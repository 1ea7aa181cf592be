"""Decide when the site can spare a machine for a restart.

Another machine must serve the visitors meanwhile, and the other raftnodes must form a majority. A
site of one server has neither. Its requests wait in the web server's socket instead, which requires
the proxy.
"""

from __future__ import annotations

import math
import time
from typing import TYPE_CHECKING

from raftdjango.hosting.deploy import cluster
from raftdjango.hosting.deploy.console import errors_of, on_each
from raftdjango.hosting.deploy.remote import (
    activation,
    probes,
    visitors,
)
from raftdjango.hosting.deploy.rollout_context import RolloutContext, wait_until

if TYPE_CHECKING:
    from raftdjango.hosting.deploy.machine import Machine

_DOWNTIME_ADVICE = (
    "This machine was not restarted. Repair or replace the other machines first or, to accept a "
    "short outage, deploy with --allow-downtime."
)


def check_can_switch(context: RolloutContext) -> None:
    """Check the first restart in advance, so that a deploy that must stop migrates nothing."""
    pending = context.pending_machines()
    for machine in sorted(pending, key=lambda item: not context.changes[item.node].added):
        with errors_of(machine.node):
            if machine.call(activation.must_restart_raftnode, context.release_id):
                _check_keeps_majority(context, machine)
                return


def _check_keeps_majority(context: RolloutContext, machine: Machine) -> None:
    def find_problem() -> str | None:
        return cluster.restart_problem(context.statuses(machine), machine.node)

    if not context.request.allow_downtime:
        wait_until(find_problem, _DOWNTIME_ADVICE)


def prepare(context: RolloutContext, machine: Machine, release_id: str | None) -> bool:
    """Wait until the site can spare a machine, and return whether it must be drained."""
    _check_can_restart(context, machine)
    drain = machine.call(visitors.must_drain, release_id)
    while drain and (delay_s := _readmission_delay_s(context, machine)) > 0:
        machine.say(
            f"Waiting {delay_s} seconds before draining, because the load balancer may not "
            "have readmitted any other machine yet. If yours is faster, lower "
            "DEPLOY['READMIT_S']."
        )
        time.sleep(delay_s)
        _check_can_restart(context, machine)
    return drain


def _readmission_delay_s(context: RolloutContext, machine: Machine) -> int:
    """Return the time until the load balancer is sure to send visitors to another machine."""
    # A site without HTTPS may have a load balancer although BALANCER is empty.
    if context.request.allow_downtime or "balancer" not in context.config.ports:
        return 0
    times = on_each(context.machines, lambda item: item.call(visitors.time_in_service_s))
    if times.pop(machine.node) is None:
        return 0
    return math.ceil(context.config.readmit_s - max(filter(None, times.values()), default=0))


def _check_can_restart(context: RolloutContext, machine: Machine) -> None:
    if not context.request.allow_downtime:
        wait_until(lambda: _restart_problem(context, machine), _DOWNTIME_ADVICE)


def _restart_problem(context: RolloutContext, machine: Machine) -> str | None:
    others = [other for other in context.machines if other is not machine]
    if machine.call(probes.is_serving):
        is_serving = on_each(others, lambda other: other.call(probes.is_serving))
        if not any(is_serving.values()):
            return "No other machine would serve visitors while this one restarts."
    if machine.call(activation.must_restart_raftnode, context.release_id):
        return cluster.restart_problem(context.statuses(machine), machine.node)
    return None
