"""Auto-increment keys for rows of `atomic()` blocks, whose code has to know them before the commit.

A lease is a range that the applier reserved, on every node alike, when it met the KeyLease command: no
other row is ever given a key of it.  The node has one for each table and gives its keys to its workers
in the order in which they ask, so that rows of one machine's blocks follow each other.  Single rows, whose keys
the applier chooses, lie behind all leases: where one has come since, a new lease is made for the next
block, and what was left is lost: keys are unique and never reused, not dense.  Sizes adapt: a lease
that is used up quickly is followed by a larger one.  Between requests the next keys lie in the table's pipe,
where workers take them by themselves (`client/key_pipes.py`).

Statements may reset the sequence of a table, or make another table of the same name: then the same
keys are leased once more, perhaps to another node.  So a lease is void behind the next entry with
statements, and a worker says which was the last that its database shows.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from raftdjango.client import proposal_ids
from raftdjango.node.limits import (
    KEY_BLOCK_COUNT_MAX,
    KEY_LEASE_COUNT_MAX,
    KEY_LEASE_COUNT_MIN,
    KEY_TABLES_MAX,
)
from raftdjango.node.writes.proposals import Reason, Refusal
from raftdjango.writeset import Command, KeyLease, VerdictKind, encode_command
from raftdjango.writeset.chosen_keys import with_remedy

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftdjango.applier import Applied
    from raftdjango.client.key_pipes import KeyPipes
    from raftdjango.node.writes.proposals import Proposals
    from raftdjango.writeset import Verdict

FAST_S = 2.0
"""A lease used up sooner is followed by one of twice the size."""
SLOW_S = 60.0
"""A lease that lasts longer is followed by one of half the size."""

Given = Callable[["range | Refusal"], None]


@dataclass(frozen=True, slots=True)
class _Waiter:
    count: int
    after: int
    above: int
    exact: bool
    deadline: float
    given: Given


@dataclass(slots=True)
class _Table:
    name: str
    keys: range = range(0)
    """What is left of the lease, behind the keys that were offered."""
    offered: int = 0
    """How many were put into the pipe."""
    index: int = 0
    """Of its entry; 0: no more of it is given."""
    overtaken_by: int = 0
    """The last entry with rows whose keys lie behind all that was leased before it."""
    lease_count: int = KEY_LEASE_COUNT_MIN
    leased_at: float = 0.0
    """0: nothing is known of how quickly the last lease was used up."""
    asking: bool = False
    waiters: list[_Waiter] = field(default_factory=list)

    def cut(self, count: int, after: int, above: int) -> range | None:
        """The next `count` keys behind `above`, of a lease made behind entry `after`."""
        keys = self.keys[max(0, above + 1 - self.keys.start) :]
        if self.index <= after or len(keys) < count:
            return None
        self.keys = keys[count:]
        return keys[:count]

    def adapt(self, now: float) -> None:
        """Size the next lease by how long the last one lasted."""
        lasted = now - self.leased_at
        if self.leased_at and lasted < FAST_S:
            self.lease_count = min(self.lease_count * 2, KEY_LEASE_COUNT_MAX)
        elif self.leased_at and lasted > SLOW_S:
            self.lease_count = max(self.lease_count // 2, KEY_LEASE_COUNT_MIN)


class Leases:
    """The node's leases of one group.  Lives on the loop."""

    def __init__(
        self,
        proposals: Proposals,
        *,
        cluster_time_ms: Callable[[], int],
        now: Callable[[], float],
        pipes: KeyPipes | None = None,
    ) -> None:
        self._pipes = pipes
        self._proposals = proposals
        self._cluster_time_ms = cluster_time_ms
        self._now = now
        self._tables: dict[str, _Table] = {}

    def lease(
        self,
        name: str,
        count: int,
        *,
        deadline: float,
        given: Given,
        after: int = 0,
        above: int = 0,
        exact: bool = False,
    ) -> None:
        """`count` keys that follow each other, from the log if need be; `exact`: and none for later.

        Of a lease made behind entry `after`, and larger than `above` if the table has such a key: a
        worker that has not yet committed one may get others, and sees that.
        """
        table = self._tables.get(name)
        # A lease for no name is a command that no node could apply.
        if table is None and name and len(self._tables) < KEY_TABLES_MAX:
            table = self._tables[name] = _Table(name)
        if table is None or not 0 < count <= KEY_BLOCK_COUNT_MAX:
            given(Refusal(Reason.BUSY, f"{count} keys of {name!r}: out of bounds"))
            return
        self._take_back(table)
        if (keys := table.cut(count, after, above)) is not None:
            given(keys)
        else:
            table.waiters.append(_Waiter(count, after, above, exact, deadline, given))
            self._ask(table)
        self._offer(table)

    def overtaken(self, by: Mapping[str, int]) -> None:
        """By table: an entry with rows whose keys lie behind all that was leased before it.

        Call it before that entry's worker is answered: the worker's next block would take lower keys.
        """
        for name, index in by.items():
            if (table := self._tables.get(name)) is not None:
                table.overtaken_by = index
                if table.index < index:
                    self._take_back(table)
                    table.index = 0

    def _offer(self, table: _Table) -> None:
        if self._pipes and table.index and table.keys and not (table.offered or table.waiters):
            table.offered = self._pipes.offer(table.name, table.keys, table.index)
            table.keys = table.keys[table.offered :]

    def _take_back(self, table: _Table) -> None:
        if self._pipes and table.offered:
            left, table.offered = min(self._pipes.take_back(table.name), table.offered), 0
            table.keys = range(table.keys.start - left, table.keys.stop)

    def _ask(self, table: _Table) -> None:
        """Propose a lease, unless one is under way; workers that came meanwhile share the next."""
        if table.asking:
            return
        table.asking = True
        now = self._now()
        wanted, waiting = sum(waiter.count for waiter in table.waiters), len(table.waiters)
        spare = KEY_LEASE_COUNT_MIN
        if len(table.keys) < wanted:
            table.adapt(now)
            spare = table.lease_count
        # Else others have used larger keys, and may again.
        size = wanted if all(waiter.exact for waiter in table.waiters) else wanted + spare
        deadline = max(waiter.deadline for waiter in table.waiters)
        expires_at_ms = self._cluster_time_ms() + 2 * (int((deadline - now) * 1000) + 1000)
        proposal_id = proposal_ids.next()
        command = Command(proposal_id, expires_at_ms, KeyLease(table.name, size))
        self._proposals.submit(
            proposal_id,
            encode_command(command),
            deadline=deadline,
            settled=lambda end: self._leased(table, size, waiting, end),
        )

    def _leased(self, table: _Table, size: int, waiting: int, end: Applied | Refusal) -> None:
        """A lease of so many keys, which so many were waiting for when it was asked for, has ended."""
        table.asking = False
        self._take_back(table)
        refusal = _why_not(table.name, end)
        if refusal is None:
            assert not isinstance(end, Refusal)
            assert end.verdict is not None
            first = end.verdict.first_key
            table.keys = range(first, first + (end.verdict.row_count or size))
            table.index, table.leased_at = end.index, self._now()
        waiters, table.waiters = table.waiters, []
        now = self._now()
        for position, waiter in enumerate(waiters):
            keys = table.cut(waiter.count, waiter.after, waiter.above)
            if keys is None and refusal is None and position < waiting:
                # A new lease lies above all keys in use: a worker that wants more than that waits in vain.
                keys = table.cut(waiter.count, waiter.after, 0)
            if keys is not None:
                waiter.given(keys)
            elif refusal is not None or waiter.deadline <= now:
                late = Refusal(Reason.UNAVAILABLE, "No keys could be leased in time.")
                waiter.given(refusal or late)
            else:
                table.waiters.append(waiter)
        if table.index < table.overtaken_by:
            table.index = 0
        if table.waiters:
            self._ask(table)
        self._offer(table)


def _why_not(name: str, end: Applied | Refusal) -> Refusal | None:
    if isinstance(end, Refusal):
        if end.reason is Reason.UNCERTAIN:
            # A lease made all the same is a gap in the keys, nothing worse.
            return Refusal(Reason.UNAVAILABLE, f"No keys of {name!r} could be leased in time.")
        return end
    if end.verdict is None or end.verdict.kind is not VerdictKind.APPLIED:
        return _never(name, end.verdict)
    return None


def _never(name: str, verdict: Verdict | None) -> Refusal:
    """The database has refused: asking again would not help."""
    why = verdict.message if verdict else "no verdict"
    if verdict is None or verdict.kind is not VerdictKind.OPERATIONAL_ERROR:
        return Refusal(Reason.UNAVAILABLE, f"No keys of {name!r} could be leased: {why}")
    return Refusal(Reason.NOT_POSSIBLE, with_remedy(why))
