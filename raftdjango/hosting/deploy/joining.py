"""Start the raftnodes that are not running, and let new machines join the cluster.

Machines that already belong to the site come first. New machines start only when those respond,
because two new machines that reach nobody would form a second, empty cluster. For the same reason,
a machine whose data has been set aside starts after the machines that have data.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftcore.quorum import majority
from raftdjango.hosting.deploy import cluster
from raftdjango.hosting.deploy.console import errors_of, on_each
from raftdjango.hosting.deploy.remote import activation, lifecycle, survey
from raftdjango.hosting.deploy.rollout_context import OUTAGE_ADVICE, RolloutContext, wait_until
from raftdjango.ops.errors import OperationAborted
from raftdjango.utils.advice import COMPUTER

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftdjango.hosting.deploy.machine import Machine


def start_raftnodes(context: RolloutContext) -> None:
    """Start all raftnodes, and wait until the new machines have joined the cluster."""
    existing = [item for item in context.machines if context.states[item.node]["has_raftnode"]]
    new = [machine for machine in context.machines if machine not in existing]
    _start_existing(context, existing)
    if not new:
        return
    member = _find_member(context, existing)
    if member is None:
        _form_cluster(context, new)
        return
    with errors_of(member.node):
        wait_until(lambda: cluster.outage(context.statuses(member)), OUTAGE_ADVICE)
    on_each(existing, lambda machine: _wait_until_joined(context, machine))
    for machine in new:
        _admit(context, machine, member)


def _start_existing(context: RolloutContext, machines: Sequence[Machine]) -> None:
    down = [item for item in machines if not context.states[item.node]["is_raftnode_running"]]
    has_data = on_each(down, lambda machine: machine.call(lifecycle.has_data))
    empty = [machine for machine in down if not has_data[machine.node]]
    others = [machine for machine in machines if machine not in empty]
    if not others and len(empty) >= majority(len(context.config.nodes)):
        _check_skips_no_machine(context)
    for group in (others, empty):
        on_each(group, lambda machine: _start_raftnode(context, machine))


def _start_raftnode(context: RolloutContext, machine: Machine) -> None:
    if not machine.call(survey.is_raftnode_running):
        machine.call(activation.start_raftnode, context.release_id)


def _find_member(context: RolloutContext, existing: Sequence[Machine]) -> Machine | None:
    """Return a machine that belongs to a cluster, or None if no cluster has been formed."""
    statuses = on_each(existing, context.statuses)
    if not any(map(cluster.databases_in_service, statuses.values())):
        # A raftnode that has not responded may be the only one that has the data.
        statuses = on_each(existing, context.wait_for_statuses)
    members = [item for item in existing if cluster.databases_in_service(statuses[item.node])]
    if members:
        return min(members, key=lambda item: bool(cluster.outage(statuses[item.node])))
    # An interrupted first deploy leaves raftnodes that wait for the others. But a machine that
    # has ever served visitors holds data, whatever its raftnode says now.
    for machine in existing:
        if context.states[machine.node]["has_web_server"]:
            command = COMPUTER.command("raftctl", "status", node=machine.node)
            raise OperationAborted(
                f"{machine.node}: This machine has run the site before, but its raftnode is "
                "not part of a cluster now. No new machine was started, because it might have "
                f"formed a second cluster. To find out why, run '{command}'."
            )
    return None


def _wait_until_joined(context: RolloutContext, machine: Machine) -> None:
    # An empty raftnode that an earlier deploy has started could form a cluster with a new machine.
    if not context.states[machine.node]["has_web_server"]:
        machine.call(activation.wait_for_new_raftnode)


def _check_skips_no_machine(context: RolloutContext) -> None:
    if len(context.machines) < len(context.config.nodes):
        raise OperationAborted(
            "None of these machines has the site's data, so they would form a new, empty "
            "cluster. If that is what you want, deploy to all machines, without --skip."
        )


def _form_cluster(context: RolloutContext, new: Sequence[Machine]) -> None:
    _check_skips_no_machine(context)
    context.console.say("Forming a new cluster.")
    on_each(new, lambda machine: _start_raftnode(context, machine))
    on_each(context.machines, lambda machine: machine.call(activation.wait_for_raftnode))


def _admit(context: RolloutContext, machine: Machine, member: Machine) -> None:
    """Let a new machine join the cluster, in addition to its members or in place of one."""
    node = machine.node
    with errors_of(member.node):
        statuses = context.wait_for_statuses(member)
        address = cluster.former_address(statuses, node, machine.site.node_url)
        if address is not None:
            context.console.confirm(
                f"Replace the former {node}, at {address}, with the empty machine at "
                f"{machine.site.node_url}? The former machine will not be able to rejoin."
            )
            context.manage(member, "raftctl", "replace", node)
    with errors_of(node):
        _start_raftnode(context, machine)
        machine.call(activation.wait_for_new_raftnode)
    machine.say("Joined the cluster.")
