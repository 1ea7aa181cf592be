"""Replays the nodes' traces to check that the core is deterministic (`raftcore.trace`)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftcore.trace import TraceWriter, replay
from tests.support.simulated_core.violation import Violation

if TYPE_CHECKING:
    from tests.support.simulated_core.machine import Machine


class Tapes:
    """The trace of each recorded node's current process."""

    def __init__(self, recorded: frozenset[str]) -> None:
        self._recorded = recorded
        self._tapes: dict[str, list[str]] = {}

    def begin(self, machine: Machine) -> TraceWriter | None:
        """Return a trace writer for a new process, or None if its node is not recorded."""
        if machine.id not in self._recorded:
            return None
        tape = self._tapes[machine.id] = []
        return TraceWriter(tape.append, machine.id)

    def end(self, machine: Machine) -> None:
        """Replay the trace of a process that has ended, and compare the final status."""
        tape = self._tapes.pop(machine.id, None)
        if tape is None:
            return
        now_ms = machine.clock.local_ms()
        machine.world.coverage["trace run again"] += 1
        again = replay(tape).status(now_ms)
        was = machine.core.status(now_ms)
        if again != was:
            raise Violation(f"{machine.id}'s trace leads to {again} instead of {was}")
