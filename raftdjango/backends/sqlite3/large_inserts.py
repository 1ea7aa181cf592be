"""Sends the rows of a large insert in pieces, so that other writes get in between.

Each piece is an entry that stages rows on every node (`applier/staging.py`). The write-set then
names the pieces, and SQLite copies all their rows into the table, or none. Afterwards the worker
has the pieces deleted.

Only a transaction that has read nothing and only inserts is sent this way, since constraints alone
decide whether it may commit. It reserves its keys and gives the write lock back before it sends the
first piece.
"""

from __future__ import annotations

import secrets
from contextlib import contextmanager, suppress
from itertools import groupby
from operator import attrgetter
from typing import TYPE_CHECKING, NamedTuple, cast

from django.db import DatabaseError

from raftdjango.backends.sqlite3.blind.by_key import read_insert
from raftdjango.backends.sqlite3.capture.triggers import RAW_TEXT
from raftdjango.client import proposal_ids
from raftdjango.conf import get_settings
from raftdjango.entries import (
    ApplyResultKind,
    Insert,
    InsertStaged,
    Stage,
    Unstage,
    WriteSet,
    pack_row,
)
from raftdjango.entries.commands import STAGED_BYTES_MAX, STAGED_COLUMNS_MAX, STAGED_FORMAT_VERSION
from raftdjango.entries.packed import collect_operations
from raftdjango.entries.rows import COLUMNS_MAX, iterate_rows, unpack_rows
from raftdjango.exceptions import ClusterUnavailable, CommitUncertain, TransactionConflict
from raftdjango.sql.classify import Kind
from raftdjango.sql.values import size_of

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from raftdjango.backends.sqlite3.capture.triggers import Journal
    from raftdjango.backends.sqlite3.cursor import UserStatement
    from raftdjango.backends.sqlite3.history import HistoryStep
    from raftdjango.backends.sqlite3.local_transaction import LocalTransaction
    from raftdjango.backends.sqlite3.proposer import Proposer
    from raftdjango.entries import Operation, Row

PIECE_BYTES, PIECE_ROWS = 2 * 1024 * 1024, 10_000
"""A piece ends with the row that reaches this many bytes, or this many rows."""
PIECES_MIN = 3
"""Rows that would fill fewer pieces stay in the write-set, since staging writes each row twice."""
UNSTAGED_AT_ONCE = 3
"""One entry deletes so many pieces, since deleting is quicker than storing."""
UNSTAGE_S = 5.0
"""How long a worker waits for its pieces to be deleted. The applier prunes any that are left."""


def is_large(rows: int, size: int) -> bool:
    """Return whether so many rows, of `size` bytes together, may fill enough pieces."""
    return rows >= PIECES_MIN and max(rows / PIECE_ROWS, size / PIECE_BYTES) > PIECES_MIN - 1


def fits(
    local: LocalTransaction,
    proposer: Proposer,
    statements: Sequence[UserStatement | HistoryStep],
    journal: Journal,
) -> bool:
    """Return whether the transaction is large, has read nothing, and only inserts."""
    rows = journal.length
    if rows < PIECES_MIN or proposer.fence:
        return False  # A migration's lock may run out between the pieces.
    size = 0
    for each in statements:
        if each.kind in {Kind.SAVEPOINT, Kind.RELEASE}:
            continue
        insert = read_insert(each.sql) if type(each.params) is tuple else None
        spec = None if insert is None else local.spec(insert.table)
        if insert is None or spec is None or spec.resolves_conflicts:
            return False
        if spec.name.lower() in local.capture.project.tables:
            return False
        rows, size = rows - insert.rows, size + size_of(each.params)
    return (
        not rows  # A failed INSERT is a read: it has shown that a row is in the way.
        and is_large(journal.length, size)
        and (None, RAW_TEXT) not in journal.origins()
        and size < STAGED_BYTES_MAX
        and local.capture.foreign_keys_enabled()
        and proposer.client.format_version() >= STAGED_FORMAT_VERSION
    )


class InsertChunk(NamedTuple):
    """The rows of one `Stage`. They stay encoded until it is sent, which takes less memory."""

    first: int
    length: int
    data: bytes


@contextmanager
def staged(proposer: Proposer, inserts: Sequence[Operation]) -> Iterator[Sequence[Operation]]:
    """Keep the rows staged on every node, and yield the operations that insert them."""
    # TRANSACTION_BYTES_MAX limits all rows together, so this raises before a piece is sent.
    proposer.encode(WriteSet(0, inserts), proposal_ids.next())
    pieces: list[InsertChunk] = []
    rest = collect_operations(
        _split(cast("Sequence[Insert]", inserts), pieces), proposer.client.format_version()
    )
    try:
        stage(proposer, pieces)
        yield rest
    finally:
        unstage(proposer, pieces)


def _split(inserts: Sequence[Insert], pieces: list[InsertChunk]) -> Iterator[Operation]:
    """Fill `pieces`, and yield the operations of the write-set that names them."""
    first = secrets.randbits(62)
    for table, run in groupby(inserts, attrgetter("table")):
        cut = list(_cut((each.row for each in run), first))
        if len(cut) < PIECES_MIN or len(table.columns) > STAGED_COLUMNS_MAX:
            for piece in cut:
                yield from (Insert(table, row) for row in iterate_rows(piece.data, COLUMNS_MAX))
        else:
            pieces += cut
            count = sum(piece.length for piece in cut)
            # One statement copies all pieces. With one each, SQLite would journal the index pages
            # each time.
            yield InsertStaged(table, first, count)
            first += count


def _cut(rows: Iterable[Row], first: int) -> Iterator[InsertChunk]:
    data, length = bytearray(), 0
    for row in rows:
        data += pack_row(row)
        length += 1
        if len(data) >= PIECE_BYTES or length == PIECE_ROWS:
            yield InsertChunk(first, length, bytes(data))
            data, first, length = bytearray(), first + length, 0
    if length:
        yield InsertChunk(first, length, bytes(data))


def stage(proposer: Proposer, pieces: Sequence[InsertChunk]) -> None:
    """Have every node store the pieces. If this raises, the transaction has written nothing."""
    for number, piece in enumerate(pieces, 1):
        body = Stage(piece.first, unpack_rows(piece.data, STAGED_COLUMNS_MAX))
        try:
            verdict = proposer.propose_aside(body, get_settings().commit_timeout_s)
        except CommitUncertain as error:
            raise ClusterUnavailable(
                f"Nothing was written: the cluster did not confirm piece {number} of {len(pieces)} of a "
                "large transaction in time. Check `manage.py raftctl status`, then run it again."
            ) from error
        if verdict.kind is not ApplyResultKind.APPLIED:
            raise TransactionConflict(verdict.message)


def unstage(proposer: Proposer, pieces: Sequence[InsertChunk]) -> None:
    """Have the pieces deleted. Errors are ignored, so that none hides the commit's own outcome."""
    with suppress(DatabaseError):
        for at in range(0, len(pieces), UNSTAGED_AT_ONCE):
            count = sum(piece.length for piece in pieces[at : at + UNSTAGED_AT_ONCE])
            proposer.propose_aside(Unstage(pieces[at].first, count), UNSTAGE_S)
