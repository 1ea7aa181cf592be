"""One machine's state machine, which applies entries asynchronously.

A crash loses some recent entries, or everything if the plan keeps the state in memory.
"""

from __future__ import annotations

import random
from collections import deque
from typing import TYPE_CHECKING

from raftcore import Apply, Entry, InstallSnapshot
from tests.support.simulated_core.kv import KeyValues
from tests.support.simulated_core.violation import Violation

if TYPE_CHECKING:
    from tests.support.simulated_core.machine import Machine


class StateMachine:
    """A state machine that is durable up to `saved_index`. On a witness it holds no data."""

    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self.index = 0
        self.saved_index = 0
        self.kv = KeyValues()
        self.queue: deque[Entry | InstallSnapshot] = deque()
        self._busy = 0
        """The number of queued items that are being applied."""

    def crash(self, rng: random.Random) -> None:
        """Roll back to `saved_index` or a later index, or to 0 if the state is in memory."""
        world = self.machine.world
        if not world.plan.state_on_disk and not self.machine.witness:
            remembered = 0
        elif rng.random() < 0.5:
            remembered = rng.randint(self.saved_index, self.index)
            if remembered < self.index:
                world.coverage["state machine fell back"] += 1
        else:
            remembered = self.index
        # The reference state can be used, because `check` has compared it after every batch.
        self.restore(remembered, world.oracle.reference.state(remembered))

    def restore(self, index: int, content: bytes) -> None:
        """Durably replace the state with a snapshot's contents."""
        self.index = self.saved_index = index
        if not self.machine.witness:
            self.kv = KeyValues.restored(content)

    @property
    def installing(self) -> bool:
        """Whether a snapshot is queued for installation."""
        return any(isinstance(item, InstallSnapshot) for item in self.queue)

    def boot(self) -> None:
        """Clear the queue for a new process."""
        self.queue.clear()
        self._busy = 0
        self.check()

    def take(self, effect: Apply | InstallSnapshot) -> None:
        """Queue entries or a snapshot install."""
        if isinstance(effect, Apply):
            self.queue.extend(effect.entries)
        else:
            self.queue.append(effect)
        self.resume()

    def resume(self) -> None:
        """Start applying some or all of the queue, unless busy or waiting for the disk."""
        if self._busy or not self.queue:
            return
        machine = self.machine
        world = self.machine.world
        first = self.queue[0]
        if isinstance(first, InstallSnapshot):
            if first.ticket > machine.writer.durable_ticket:
                return
            self._busy = 1
        else:
            entries = [item for item in self.queue if isinstance(item, Entry)]
            installs = [n for n, item in enumerate(self.queue) if isinstance(item, InstallSnapshot)]
            self._busy = installs[0] if installs else len(entries)
            if world.rng.random() < 0.2:
                self._busy = world.rng.randint(1, self._busy)
        delay_us = world.rng.randrange(world.plan.apply_max_us) if world.plan.apply_max_us else 0
        machine.later(delay_us, self._finish)

    def _finish(self, _now_ms: int) -> None:
        machine = self.machine
        done = [self.queue.popleft() for _ in range(self._busy)]
        self._busy = 0
        self.resume()
        for item in done:
            if isinstance(item, InstallSnapshot):
                self._install(item)
            else:
                self.index = item.index
                machine.waiting.applied(item, self.kv.apply(item))
        self.check()
        if machine.world.rng.random() < 0.1:
            self.saved_index = self.index
        machine.core.applied(self.index)

    def _install(self, effect: InstallSnapshot) -> None:
        machine = self.machine
        content = b""
        if not machine.witness:
            stored = machine.shelf.find(effect.meta)
            if stored is None:
                if self.installing:
                    # A newer snapshot has already arrived and will be installed.
                    return
                raise Violation(f"{machine.id}: {effect} is to be installed and is not there")
            content = stored.read()
        self.restore(effect.meta.index, content)
        machine.world.coverage["snapshot installed"] += 1
        machine.come_through("a snapshot was installed")
        machine.waiting.forget(self.index)

    def check(self) -> None:
        """Check that the state matches the committed log (Figure 3, State Machine Safety)."""
        machine = self.machine
        if machine.witness:
            return
        known = machine.world.oracle.reference.state(self.index)
        if self.kv.snapshot() != known:
            raise Violation(
                f"State Machine Safety: {machine.id} is at {self.index} "
                f"{self.kv.snapshot().decode()}, which should be {known.decode()}"
            )
