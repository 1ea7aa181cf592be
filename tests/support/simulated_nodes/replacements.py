"""The steps of replacing a machine, a fault that interrupts a replacement, and a safety check."""

from __future__ import annotations

from enum import IntEnum

from raftcore import RaftCore
from raftcore.quorum import majority
from raftdjango.formats.data_dir import layout
from raftdjango.formats.data_dir.identity import open_identity
from raftdjango.formats.entries import member_id, member_name
from tests.support.simulated_nodes.clockwork import Violation, sleep
from tests.support.simulated_nodes.machine import GROUP, Machine

_change_membership = RaftCore.change_membership


class Step(IntEnum):
    """The steps that a new machine goes through."""

    ADMITTED = 1
    LEARNER = 2
    READY = 3
    PROMOTION_LOGGED = 4
    PROMOTION_COMMITTED = 5


class Newcomer:
    """Observes a machine that is about to start and to join under a new member id.

    A status request takes simulated time and could miss a step, so this class reads the members'
    state directly.
    """

    def __init__(self, machine: Machine, group: str = GROUP) -> None:
        self._machine = machine
        self._group = group
        self._known_ids = {member for state in self._states() for member in state.roster.rows}
        successor_dir = machine.settings.group_dir(group) / layout.SUCCESSOR_DIR
        if (successor_dir / layout.IDENTITY).exists():
            # An interrupted rejoin resumes under the id of the earlier attempt.
            name = machine.settings.node_id
            identity = open_identity(successor_dir, group=group, node_id=name)
            self._known_ids.discard(member_id(name, identity.incarnation))

    def has_reached(self, step: Step) -> bool:
        """Return whether any other member has seen the machine reach a step."""
        if step is Step.READY:
            return self._machine.is_announced
        return any(self._step_seen_by(state) >= step for state in self._states())

    def _states(self):
        cluster = self._machine.cluster
        others = [cluster[name] for name in cluster.names if name != self._machine.name]
        return [group.state for machine in others if (group := machine.group(self._group))]

    def _step_seen_by(self, state) -> int:
        row = state.roster.members.get(self._machine.settings.node_id)
        if row is None or row.node_id in self._known_ids:
            return 0
        membership = state.core.membership
        if row.node_id in membership.voters:
            is_pending = state.core.status(0).membership_pending
            return Step.PROMOTION_LOGGED if is_pending else Step.PROMOTION_COMMITTED
        return Step.LEARNER if row.node_id in membership.learners else Step.ADMITTED


def interrupt_a_replacement(world, machine: Machine) -> None:
    """Replace a machine several times in a row. Each new machine is lost at a random step."""
    if len(world.machines) < 3 or not world.are_settled():
        return
    # No other fault may destroy a second machine's data in the meantime.
    world.is_corrupt = True
    for step in world.rng.choices(list(Step), k=3):
        machine.kill()
        machine.wipe()
        machine.joins = True
        newcomer = Newcomer(machine)
        machine.start()
        deadline_s = world.now + 10
        while not newcomer.has_reached(step) and world.now < deadline_s:
            sleep(0.005)
    machine.kill()
    machine.start()
    world.is_corrupt = False
    world.coverage["a replacement was interrupted"] += 1


def checked_change_membership(core: RaftCore, changes, now_ms: int):
    """Replace `RaftCore.change_membership`, and check that each promotion is safe."""
    before = core.status(now_ms)
    position = _change_membership(core, changes, now_ms)
    voters = core.membership.voters
    if voters > before.membership.voters:
        if len(set(map(member_name, voters))) < len(voters):
            raise Violation(f"a machine and its replacement are both voters: {sorted(voters)}")
        in_contact = [member.id for member in before.members if member.voter and _is_heard(member)]
        if len(voters) > 2 and len(in_contact) < majority(len(voters)):
            raise Violation(f"{in_contact} are no longer a majority of {sorted(voters)}")
    return position


def _is_heard(member) -> bool:
    return member.last_contact_ms is not None and member.last_contact_ms < 1000
