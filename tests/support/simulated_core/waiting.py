"""Tracks the pending commands and reads of one simulated process."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from raftcore import Entry, ReadReady, ReadRefused, Role
from tests.support.simulated_core.violation import Violation

if TYPE_CHECKING:
    from tests.support.simulated_core.machine import Machine

Told = Callable[[bool | None, object], None]
"""A callback whose arguments are whether the operation ran (None if unknown) and its result."""


class Waiting:
    """The clients that wait on a machine during one boot."""

    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self._commands: dict[int, list[tuple[int, Told]]] = {}
        """The term and result callback of each pending command, by index."""
        self._reads: dict[int, tuple[str, Told, int]] = {}
        """The pending reads by id.

        Each has a key, a callback, and the highest commit index at the time when the read began.
        """

    @property
    def has_reads(self) -> bool:
        return bool(self._reads)

    def for_command(self, place: tuple[int, int], told: Told) -> None:
        """Call `told` with the outcome of the command at this index and term."""
        index, term = place
        self._commands.setdefault(index, []).append((term, told))

    def applied(self, entry: Entry, result: object) -> None:
        """Pass the result of an applied entry to its clients.

        Clients that proposed a different entry at this index learn that their entry will never be
        applied.
        """
        for term, told in self._commands.pop(entry.index, ()):
            if term == entry.term:
                self.machine.world.clients.acknowledged.append((entry.index, term))
            told(term == entry.term, result)

    def forget(self, index: int) -> None:
        """Report an unknown outcome for the commands that an installed snapshot covers."""
        for place in sorted(place for place in self._commands if place <= index):
            for _, told in self._commands.pop(place):
                self.machine.world.coverage["waiter swallowed by a snapshot"] += 1
                told(None, None)

    def for_read(self, key: str, now_ms: int, told: Told) -> None:
        """Read a key once the state machine reflects all previously acknowledged writes."""
        machine = self.machine
        committed = len(machine.world.oracle.committed)
        if machine.leads and committed > machine.core.commit_index:
            machine.world.coverage["read on a leader that is behind"] += 1
        self._reads[machine.core.read_index(now_ms)] = (key, told, committed)

    def on_read(self, effect: ReadReady | ReadRefused) -> None:
        """Answer a read that is ready, or report that it was rejected."""
        machine = self.machine
        coverage = self.machine.world.coverage
        key, told, committed = self._reads.pop(effect.read_id)
        if isinstance(effect, ReadRefused):
            coverage[f"read rejected: {effect.reason}"] += 1
            told(False, None)
            return
        applied = machine.state.index
        if applied < effect.index:
            raise Violation(f"{machine.id}: {effect}, but only {applied} are applied")
        if effect.index < committed:
            raise Violation(f"{machine.id}: {effect}, but {committed} was committed before it")
        leads = machine.core.role is Role.LEADER
        coverage[f"read served by {'the leader' if leads else 'a follower'}"] += 1
        told(True, machine.state.kv.get(key))
