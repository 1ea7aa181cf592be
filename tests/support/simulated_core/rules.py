"""The oracle's invariants for snapshots and compacted logs (paper §7).

The oracle tracks each node's log as if it had never been compacted. A snapshot must match the
committed entries that it covers.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftcore import Compact, EntryKind, InstallSnapshot, SendSnapshot, SnapshotMeta
from raftcore.codec import decode_membership
from tests.support.simulated_core.violation import Violation, same

if TYPE_CHECKING:
    from collections.abc import Mapping

    from tests.support.simulated_core.machine import Machine
    from tests.support.simulated_core.reference import Reference


class SnapshotRules:
    """Checks the nodes' handling of snapshots against the committed log."""

    def __init__(self, reference: Reference, leaders: Mapping[int, str]) -> None:
        self.reference = reference
        self._leaders = leaders

    def check_meta(self, machine: Machine, meta: SnapshotMeta) -> None:
        """Check that a snapshot's metadata, including its membership, matches the committed log."""
        if meta.index > len(self.reference.entries):
            raise Violation(f"{machine.id}: {meta} covers what is not committed")
        known = self.reference.meta(meta.index, meta.size)
        if meta != known:
            raise Violation(f"{machine.id}: {meta} should be {known}")

    def on_start(self, machine: Machine) -> None:
        """Check the log and membership of a node that has just started."""
        self._check_beginning(machine)
        self.check_membership(machine)

    def check_membership(self, machine: Machine) -> None:
        """Check that the node uses the last membership in its log, including compacted entries."""
        index = 0
        membership = machine.world.plan.membership
        for entry in reversed(machine.handed_out):
            if entry.kind is EntryKind.MEMBERSHIP:
                index = entry.index
                membership = decode_membership(entry.data)
                break
        core = machine.core
        if (core.membership_index, core.membership) != (index, membership):
            raise Violation(
                f"{machine.id} goes by {core.membership} of {core.membership_index}, and its log "
                f"says {membership} at {index}"
            )

    def on_compact(self, machine: Machine, effect: Compact) -> None:
        """Check that a stored snapshot covers the entries that a compaction drops."""
        meta = effect.meta
        coverage = machine.world.coverage
        self.check_meta(machine, meta)
        if effect.through > meta.index:
            raise Violation(f"{machine.id} drops entries that no snapshot covers: {effect}")
        self._check_kept(machine, meta)
        if effect.through < machine.durable.first_index:
            return
        coverage["log compacted"] += 1
        if effect.through < meta.index:
            coverage["entries kept before a snapshot"] += 1
        members = sorted(machine.core.membership.members - {machine.id})
        behind = [
            name
            for name in members
            if name in machine.world.machines
            and machine.world.machines[name].durable.last_index < effect.through
        ]
        if machine.leads and behind:
            coverage["compaction leaves a follower behind"] += 1

    def on_install(self, machine: Machine, effect: InstallSnapshot) -> None:
        """Check a snapshot install, which replaces a node's log."""
        meta = effect.meta
        log = machine.handed_out
        committed = self.reference.entries
        if effect.ticket != machine.last_ticket + 1:
            raise Violation(f"{machine.id}: ticket {effect.ticket} after {machine.last_ticket}")
        machine.last_ticket = effect.ticket
        self.check_meta(machine, meta)
        self._check_kept(machine, meta)
        if meta.term > machine.written_term:
            raise Violation(f"{machine.id} replaces its log by {meta} before it writes the term")
        if machine.leads:
            raise Violation(f"{machine.id} leads, and replaces its log by {meta}")
        if meta.index <= machine.seen_commit:
            raise Violation(f"{machine.id} falls back to {meta} from {machine.seen_commit}")
        if effect.skipped_from != machine.apply_released + 1:
            raise Violation(f"{machine.id} was handed {machine.apply_released}, then: {effect}")
        last = committed[meta.index - 1]
        if len(log) >= meta.index and same(log[meta.index - 1], last, witness=machine.witness):
            # "If existing log entry has same index and term as snapshot's last included entry,
            # retain log entries following it" (Figure 13).
            raise Violation(f"{machine.id} throws away what follows {meta}")
        self._count_install(machine, meta)
        log[:] = committed[: meta.index]
        machine.apply_released = meta.index

    def _count_install(self, machine: Machine, meta: SnapshotMeta) -> None:
        coverage = machine.world.coverage
        committed = self.reference.entries
        tail = machine.handed_out[machine.seen_commit :]
        if tail:
            coverage["install over a longer log"] += 1
        if not all(
            same(entry, committed[entry.index - 1], witness=machine.witness)
            for entry in tail
            if entry.index <= meta.index
        ):
            coverage["install over a conflicting log"] += 1
        if machine.world.quiet:
            coverage["caught up by a snapshot after all faults"] += 1
        if machine.witness:
            coverage["snapshot installed by a witness"] += 1

    def on_election(self, machine: Machine) -> None:
        """Check that a new leader is not in the middle of installing a snapshot."""
        if machine.state.installing:
            raise Violation(f"{machine.id} leads with a snapshot half installed")

    def on_send(self, machine: Machine, effect: SendSnapshot) -> None:
        """Check a snapshot that a leader sends."""
        message = effect.message
        if self._leaders.get(message.term) != machine.id or message.leader != machine.id:
            raise Violation(f"{machine.id} sends a snapshot without leading: {message}")
        if message.term > machine.durable.hard_state.current_term:
            raise Violation(f"{machine.id} sends {message} before its term is on disk")
        self.check_meta(machine, message.meta)
        receiver = machine.world.machines[effect.to]
        if receiver.witness:
            raise Violation(f"{machine.id} sends data to the witness {receiver.id}")
        if not receiver.durable.last_index:
            machine.world.coverage["snapshot sent to a new member"] += 1

    def after_sync(self, machine: Machine) -> None:
        """Check a node's durable log after a sync."""
        self._check_beginning(machine)

    def _check_beginning(self, machine: Machine) -> None:
        """Check that a durable snapshot covers everything before the log's first entry."""
        log = machine.durable
        if log.snapshot is not None:
            self.check_meta(machine, log.snapshot)
            self._check_kept(machine, log.snapshot)
        elif log.first_index > 1:
            raise Violation(f"{machine.id}'s log begins at {log.first_index} behind nothing")

    def _check_kept(self, machine: Machine, meta: SnapshotMeta) -> None:
        shelf = machine.shelf
        newest = shelf.newest
        kept = newest is not None and newest.index >= meta.index
        if not (machine.witness or kept or shelf.lost):
            raise Violation(f"{machine.id} has no snapshot for {meta}")
