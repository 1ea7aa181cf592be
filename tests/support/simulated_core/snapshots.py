"""Takes snapshots, either at the core's request or at random times."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftcore import SnapshotMeta, TakeSnapshot
from raftcore.storage import SnapshotFailed
from tests.support.simulated_core.plan import MS
from tests.support.simulated_core.violation import Violation

if TYPE_CHECKING:
    from tests.support.simulated_core.machine import Machine


class Snapshots:
    """The snapshots that a machine takes during one boot."""

    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self.world = machine.world
        self.asked: int | None = None
        """The lowest index of the snapshot that the core has requested."""
        self.writing: tuple[SnapshotMeta, bytes] | None = None
        """The snapshot that is being written."""
        self._soon = False

    def begin(self) -> None:
        """At startup, report the newest snapshot to the core, or replace a missing one."""
        machine = self.machine
        core = self.machine.core
        known = machine.log.snapshot
        covered = known.index if known is not None else 0
        # A state machine that lost recent entries may be behind the newest snapshot.
        kept = [
            snapshot.meta
            for snapshot in machine.shelf.stored
            if snapshot.meta.index <= machine.state.index
        ]
        if kept and covered < kept[-1].index:
            self.world.coverage["snapshot told of at a start"] += 1
            core.snapshot_taken(kept[-1], machine.clock.local_ms())
        elif known is not None and machine.shelf.find(known) is None:
            self.take_soon()
        self._schedule_unrequested()

    def _schedule_unrequested(self) -> None:
        every_us = self.world.plan.snapshot_every_us
        if every_us:
            self.machine.later(1 + self.world.rng.randrange(2 * every_us), self._take_unrequested)

    def _take_unrequested(self, now_ms: int) -> None:
        self._schedule_unrequested()
        if self.asked is None:
            self._capture(now_ms)

    def take_soon(self) -> None:
        """Schedule a snapshot to replace one that is corrupt or missing."""
        if not self._soon:
            self._soon = True
            self.machine.later(self.world.rng.randrange(20 * MS), self._replace_lost)

    def _replace_lost(self, now_ms: int) -> None:
        self._soon = False
        if self.machine.shelf.lost:
            self._capture(now_ms)
            self.take_soon()

    def on_take(self, effect: TakeSnapshot) -> None:
        """Handle the core's request for a snapshot."""
        if self.asked is not None:
            raise Violation(f"{self.machine.id}: {effect} while one at {self.asked} is owed")
        self.world.coverage["snapshot asked for"] += 1
        self.asked = effect.index
        self.machine.later(self.world.rng.randrange(5 * MS), self._on_asked)

    def _on_asked(self, now_ms: int) -> None:
        if self.asked is None:
            return
        if self.writing is not None:
            self.machine.later(self.world.rng.randrange(1, 5 * MS), self._on_asked)
            return
        if self.machine.state.index < self.asked:
            raise Violation(f"{self.machine.id} is asked for a snapshot of what it has not applied")
        self._capture(now_ms)

    def _capture(self, now_ms: int) -> None:
        """Capture the current state, and write it in the background."""
        machine = self.machine
        if machine.witness or self.writing is not None or not machine.state.index:
            return
        content = machine.state.kv.snapshot() + b" " * self.world.plan.snapshot_padding
        meta = machine.core.snapshot_meta(machine.state.index, len(content))
        if meta is None:
            self.world.coverage["snapshot overtaken by an installed one"] += 1
            self._failed(now_ms)
            return
        self.world.oracle.snapshots.check_meta(machine, meta)
        self.writing = (meta, content)
        machine.on_disk(self._written)

    def _written(self, now_ms: int) -> None:
        assert self.writing is not None
        try:
            self.machine.shelf.put(*self.writing)
        except SnapshotFailed:
            self.world.coverage["snapshot could not be taken for want of a disk"] += 1
            self.writing = None
            self._failed(now_ms)
            return
        self.machine.come_through("a snapshot was taken", 0.05)
        self.machine.later(self.world.rng.randrange(2 * MS), self._tell)

    def _tell(self, now_ms: int) -> None:
        assert self.writing is not None
        meta, _ = self.writing
        self.writing = None
        self.asked = None
        self.world.coverage["snapshot taken"] += 1
        self.machine.core.snapshot_taken(meta, now_ms)

    def _failed(self, now_ms: int) -> None:
        if self.asked is not None:
            self.asked = None
            self.machine.core.snapshot_failed(now_ms)

    def crash(self) -> None:
        """Simulate a crash, which the snapshot being written may survive."""
        if self.writing is not None:
            self.world.coverage["crash while a snapshot was taken"] += 1
            self.machine.shelf.put_at_crash(self.world.rng, *self.writing)
