"""Checks `RaftCore.is_read_index`, which lets a grant of the write lock prove that data is current.

A grant has the leader's last index. It is *stale* if an entry after that index is already committed,
because a transaction that began just before the grant would miss a write that may have returned.

No grant is sent here. Instead, every node that considers itself the leader is assumed to grant the
lock at every moment, and every stale grant is shown to every node for the rest of the run. That
covers all delays, losses and restarts at once, and does not change the events of a seed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftcore import Role
from tests.support.simulated_core.violation import Violation

if TYPE_CHECKING:
    from collections import Counter
    from collections.abc import Iterable

    from tests.support.simulated_core.machine import Machine


class StaleGrants:
    """The stale grants that replaced leaders could have sent."""

    def __init__(self, coverage: Counter[str]) -> None:
        self._coverage = coverage
        self._indexes: dict[tuple[str, int], tuple[int, int]] = {}
        """The lowest and the highest index of the stale grants, by leader and term."""

    def collect(self, machines: Iterable[Machine], committed_index: int) -> None:
        """Record the grants that would be stale now."""
        for machine in machines:
            if not machine.up or machine.core.role is not Role.LEADER:
                continue
            index = machine.core.last_index
            if index < committed_index:
                self._coverage["a replaced leader could grant the lock"] += 1
                key = machine.id, machine.core.current_term
                lowest, _ = self._indexes.get(key, (index, index))
                self._indexes[key] = lowest, index

    def check(self, machine: Machine) -> None:
        """Check that a node takes no stale grant for a proof."""
        for (leader, term), indexes in self._indexes.items():
            for index in set(indexes):
                if machine.core.is_read_index(leader, index):
                    raise Violation(
                        f"{machine.id} takes the stale index {index} of {leader}, the leader of "
                        f"term {term}, for a read index"
                    )
