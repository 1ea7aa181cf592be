"""Large inserts travel in pieces, ahead of their write-set, so that other writes get in between.

Each piece is an entry that stages rows on every node (`applier/staging.py`).  The write-set then names the
pieces, and SQLite copies their rows into the table: all or none, as ever.  Afterwards the worker has the
pieces deleted.

Only a transaction that does nothing but insert travels so.  Another one could lose a row to a faster
transaction meanwhile.
"""

from __future__ import annotations

import secrets
from contextlib import suppress
from dataclasses import replace
from itertools import groupby
from operator import attrgetter
from typing import TYPE_CHECKING

from django.db import DatabaseError

from raftdjango.client import proposal_ids
from raftdjango.conf import get_settings
from raftdjango.exceptions import ClusterUnavailable, CommitUncertain, TransactionConflict
from raftdjango.writeset import (
    Command,
    Insert,
    InsertStaged,
    Stage,
    Unstage,
    VerdictKind,
    encode_command,
    pack_row,
)
from raftdjango.writeset.parts import STAGED_BYTES_MAX, STAGED_COLUMNS_MAX, STAGED_LEVEL

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftdjango.backends.sqlite3.replication import Replication
    from raftdjango.client import NodeClient
    from raftdjango.writeset import Operation, Row, Verdict, WriteSet

PIECE_BYTES, PIECE_ROWS = 2 * 1024 * 1024, 10_000
"""A piece ends with the row that reaches one of these."""
PIECES_MIN = 3
"""Rows that would make fewer travel in the write-set: staging writes each row twice."""
UNSTAGED_AT_ONCE = 3
"""Pieces.  Deleting them is quicker than storing them."""
UNSTAGE_S = 5.0
"""How long a worker waits for them to be deleted.  The applier prunes what is left."""


def is_large(rows: int, size: int) -> bool:
    """Whether so many rows, of `size` bytes together, may make enough pieces."""
    return rows >= PIECES_MIN and max(rows / PIECE_ROWS, size / PIECE_BYTES) > PIECES_MIN - 1


def split(replication: Replication, write_set: WriteSet, size: int) -> tuple[list[Stage], WriteSet]:
    """The pieces of a write-set of `size` bytes, if it is worth any, and the rest of it."""
    operations = write_set.operations
    if (
        not is_large(len(operations), size)
        or size > STAGED_BYTES_MAX
        or not _may_stage(replication)
    ):
        return [], write_set
    inserts = [each for each in operations if isinstance(each, Insert)]
    if len(inserts) < len(operations) or write_set.reads is not None:
        return [], write_set
    pieces: list[Stage] = []
    rest: list[Operation] = []
    first = secrets.randbits(62)
    for table, group in groupby(inserts, attrgetter("table")):
        run = list(group)
        cut = list(_cut(tuple([each.row for each in run]), first))
        if len(cut) < PIECES_MIN or len(table.columns) > STAGED_COLUMNS_MAX:
            rest += run
        else:
            pieces += cut
            # One statement for all: each would journal the pages of the table's indexes anew.
            rest.append(InsertStaged(table, first, len(run)))
            first += len(run)
    return pieces, replace(write_set, operations=tuple(rest))


def _cut(rows: tuple[Row, ...], first: int) -> Iterator[Stage]:
    start = size = 0
    for end, row in enumerate(rows, 1):
        size += len(pack_row(row))
        if size >= PIECE_BYTES or end - start == PIECE_ROWS or end == len(rows):
            yield Stage(first + start, rows[start:end])
            start, size = end, 0


def _may_stage(replication: Replication) -> bool:
    # The leader may hold pieces back behind the block's own claims, and a migration lock may run out.
    has_locks = replication.turn or replication.claims.proposal_id or replication.fence
    return (
        not (has_locks or replication.nested.active) and replication.client.level() >= STAGED_LEVEL
    )


def stage(client: NodeClient, pieces: Sequence[Stage]) -> None:
    """Have every node store the pieces.  After an error the transaction has written nothing."""
    for number, piece in enumerate(pieces, 1):
        try:
            verdict = _propose(client, piece, get_settings().commit_timeout_s)
        except CommitUncertain as doubt:
            raise ClusterUnavailable(
                f"Nothing was written: the cluster did not confirm piece {number} of {len(pieces)} of a "
                "large transaction in time. Check `manage.py raftctl status`, then run it again."
            ) from doubt
        if verdict.kind is not VerdictKind.APPLIED:
            raise TransactionConflict(verdict.message)


def unstage(client: NodeClient, pieces: Sequence[Stage]) -> None:
    """Have the pieces deleted.  No error here may hide what became of the transaction."""
    with suppress(DatabaseError):
        for at in range(0, len(pieces), UNSTAGED_AT_ONCE):
            count = sum(len(piece.rows) for piece in pieces[at : at + UNSTAGED_AT_ONCE])
            _propose(client, Unstage(pieces[at].first, count), UNSTAGE_S)


def _propose(client: NodeClient, body: Stage | Unstage, timeout_s: float) -> Verdict:
    """Unlike `commit.propose_body`, this does not count as a write of the request."""
    command = Command(proposal_ids.next(), client.cluster_time_ms() + int(timeout_s * 2000), body)
    return client.propose(command.proposal_id, encode_command(command), timeout_s=timeout_s).verdict
