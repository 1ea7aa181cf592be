"""Rows that a block has to itself until it commits: it waits for them, and others wait for it.

The leader keeps the claims, in memory.  They decide nothing but which block waits: what a block has read and
changed is checked at its place in the log, claimed or not.  So a claim that does not come, or that ends
too early, changes nothing but the chances.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import TYPE_CHECKING, Any

from raftdjango.backends.sqlite3.capture.triggers import DELETED, INSERTED, NEW, OLD, STATEMENT
from raftdjango.client import proposal_ids
from raftdjango.conf import get_settings
from raftdjango.writeset import (
    BlindDelete,
    BlindUpdate,
    Claim,
    Claimed,
    Delete,
    Update,
    ValidatedRead,
    Wanted,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from raftdjango.backends.sqlite3.capture.tables import TableSpec
    from raftdjango.backends.sqlite3.capture.triggers import Capture
    from raftdjango.backends.sqlite3.replication import Replication
    from raftdjango.writeset import Row, WriteSet

ROWS_MAX = 500
"""Of one statement.  One that changes more is run side by side with others, and again if it was beaten."""


class Claims:
    """Those of one connection's block."""

    def __init__(self, replication: Replication) -> None:
        self._replication = replication
        self.proposal_id: bytes | None = None
        """Of the proposal that the block will end in, once it has claimed anything."""
        self._held: set[Claim] = set()

    def take(
        self,
        rows: Iterable[Claim],
        *,
        seen: int,
        wanted: Wanted = Wanted.WAIT,
        timeout_s: float | None = None,
    ) -> Claimed:
        """Have rows to itself; answers at once where the block has them already.

        `seen`: the entry that its view is of.  If `Claimed.index` is larger, the rows may be different now.
        """
        replication = self._replication
        new = [row for row in dict.fromkeys(rows) if row not in self._held]
        if not new or replication.nested.active or replication.turn is not None:
            return Claimed(granted=True)
        self.proposal_id = self.proposal_id or proposal_ids.next()
        claimed = replication.client.claim(
            self.proposal_id,
            new,
            timeout_s=timeout_s or get_settings().commit_timeout_s,
            wanted=wanted,
            until_applied=not replication.transaction.has_lock,
            seen=seen,
        )
        if claimed.granted:
            self._held.update(set(new).difference(claimed.taken))
        return claimed

    def use(self) -> bytes | None:
        """The id for the block's proposal, which ends all claims."""
        proposal_id, self.proposal_id = self.proposal_id, None
        self._held.clear()
        return proposal_id

    def give_back(self) -> None:
        """The block is over without a proposal."""
        if (proposal_id := self.use()) is not None:
            self._replication.client.end_turn(proposal_id)


def of_query(sql: str, params: Any) -> Claim:
    """A claim of a query itself: it keeps out only blocks that ask by the same words."""
    named = repr((sql, params)).encode("utf-8", "surrogatepass")
    return Claim("", (), (blake2b(named, digest_size=16).digest(),))


def by_key(table: str, keys: Iterable[Row]) -> Iterator[Claim]:
    """Claims of rows by their primary keys."""
    return (Claim(table, (), key) for key in keys)


def of_changes(capture: Capture, after: int, *, new: bool, leased: bool) -> Sequence[Claim]:
    """Claims of what the journal holds behind a place; empty if that is too much.

    `new`: of the unique values that were written; else of the rows that were changed or deleted.
    `leased`: see `of_unique_values`.
    """
    if capture.length() - after > 2 * ROWS_MAX:
        return ()
    claims: list[Claim] = []
    for number, op, values in capture.entries(after=after):
        if number is None or op == STATEMENT:
            return ()
        spec = capture.specs[number]
        row = values[: len(spec.table.columns)]
        if new and op in {INSERTED, NEW}:
            claims.extend(of_unique_values(spec, row, leased=leased))
        elif not new and op in {OLD, DELETED}:
            claims.append(Claim(spec.name, (), spec.table.key_of(row)))
    return claims


def of_write_set(write_set: WriteSet) -> Sequence[Claim]:
    """Claims of the rows that it needs to be as they were."""
    claims = [
        Claim(operation.table.name, (), key)
        for operation in write_set.operations
        if isinstance(operation, (Update, Delete, ValidatedRead, BlindUpdate, BlindDelete))
        for key in (
            operation.keys
            if isinstance(operation, (BlindUpdate, BlindDelete))
            else (operation.key,)
        )
    ]
    return claims if len(claims) <= ROWS_MAX else ()


def of_unique_values(spec: TableSpec, row: Row, *, leased: bool) -> Iterator[Claim]:
    """Claims of the values that no other row may have; not of a `leased` key, which no other block has."""
    if not leased:
        yield Claim(spec.name, (), spec.table.key_of(row))
    for places in spec.unique:
        values = tuple(row[place] for place in places)
        if None not in values:
            yield Claim(spec.name, tuple(spec.table.columns[place] for place in places), values)
