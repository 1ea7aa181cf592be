"""Checks `RaftCore.is_read_index`, which lets a grant of the write lock prove that data is current.

A grant has the leader's last index. It is *stale* if a later leader has already committed an entry
after that index, because a transaction that began just before the grant would miss that write.

No grant is sent here. Instead, every replaced leader is assumed to grant the lock until it learns of
a later term, as if its clock never made it step down, and with or without its uncommitted entries.
Each of these grants is shown to every node for the rest of the run. That covers all delays, losses
and restarts at once, and does not change the events of a seed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from tests.support.simulated_core.violation import Violation

if TYPE_CHECKING:
    from collections import Counter
    from collections.abc import Iterable, Mapping

    from raftcore import Entry
    from tests.support.simulated_core.machine import Machine


class StaleGrants:
    """The stale grants that replaced leaders could have sent."""

    def __init__(self, coverage: Counter[str], leaders: Mapping[int, str]) -> None:
        self._leaders = leaders
        self._coverage = coverage
        self._indexes: dict[tuple[str, int], tuple[int, int]] = {}
        """The lowest and the highest index of the stale grants, by leader and term."""

    def collect(self, machines: Iterable[Machine], last_committed: Entry) -> None:
        """Record the grants that would be stale now."""
        for machine in machines:
            if not machine.up:
                continue
            core = machine.core
            term = core.current_term
            if term < last_committed.term and self._leaders.get(term) == machine.id:
                self._coverage["a replaced leader could grant the lock"] += 1
                highest = min(core.last_index, last_committed.index - 1)
                self._indexes[machine.id, term] = core.commit_index, highest

    def check(self, machine: Machine) -> None:
        """Check that a node takes no stale grant for a proof."""
        for (leader, term), indexes in self._indexes.items():
            for index in indexes:
                if machine.core.is_read_index(leader, index):
                    raise Violation(
                        f"{machine.id} takes the stale index {index} of {leader}, the leader of "
                        f"term {term}, for a read index"
                    )
