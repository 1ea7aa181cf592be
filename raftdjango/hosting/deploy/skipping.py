"""Pause the machines that a deploy skips, until a later deploy includes them.

The record is in the database (see `backends/node_client/retirement.py`), so it reaches a machine
that is down as soon as that machine returns.
"""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING

from raftdjango.hosting.deploy.cutover import other_releases
from raftdjango.hosting.deploy.remote import cutover_command, probes
from raftdjango.ops.errors import OperationAborted

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftdjango.hosting.deploy.machine import Machine
    from raftdjango.hosting.deploy.rollout_context import RolloutContext


@contextmanager
def pausing_skipped(rollout: RolloutContext) -> Iterator[None]:
    """Pause the skipped machines around a block that switches the other machines.

    The pause should begin before the new code sends its first task. But if fewer than two other
    machines are serving, the site may need the skipped machines until the block has succeeded.
    """
    if not rollout.request.skipped_nodes:
        yield
        return
    serving = [machine for machine in rollout.machines if machine.call(probes.is_serving)]
    if len(serving) > 1:
        _pause(rollout, serving[0])
        yield
    else:
        yield
        _pause(rollout, rollout.machines[0])


def _pause(rollout: RolloutContext, machine: Machine) -> None:
    nodes = sorted(rollout.request.skipped_nodes)
    outdated = other_releases(rollout.machines, rollout.release_id)
    try:
        machine.call(cutover_command.record_skipped, rollout.release_id, nodes, outdated)
    except OperationAborted as error:
        # This must not block a hotfix.
        rollout.console.warn(
            f"{machine.node}: {error}\nThe earlier code may keep running on {', '.join(nodes)}, so "
            "deploy there soon."
        )
    else:
        rollout.console.say(
            f"Any other release on {', '.join(nodes)} will leave its visitors and tasks to the "
            "remaining machines."
        )
