"""Large inserts travel in pieces, ahead of their write-set, so that other writes get in between.

Each piece is an entry that stages rows on every node (`applier/staging.py`).  The write-set then names the
pieces, and SQLite copies their rows into the table: all or none, as ever.  Afterwards the worker has the
pieces deleted, again one by one.
"""

from __future__ import annotations

import secrets
from contextlib import suppress
from dataclasses import replace
from itertools import groupby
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
)
from raftdjango.writeset.parts import STAGED_BYTES_MAX, STAGED_COLUMNS_MAX, STAGED_LEVEL

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftdjango.backends.sqlite3.replication import Replication
    from raftdjango.client import NodeClient
    from raftdjango.writeset import Operation, Table, Verdict, WriteSet

PIECE_BYTES, PIECE_ROWS = 1024 * 1024, 5_000
"""A piece has about so many bytes, or so many rows."""
PIECES_MIN = 4
"""A write-set that would make fewer travels whole: staging writes each row twice."""
UNSTAGE_S = 2.0
"""How long a worker waits for a piece to be deleted.  The applier prunes what is left."""


def split(replication: Replication, write_set: WriteSet, size: int) -> tuple[list[Stage], WriteSet]:
    """The pieces of a write-set of `size` bytes, if it is worth any, and the rest of it."""
    total = len(write_set.operations)
    step = max(1, min(PIECE_ROWS, total * PIECE_BYTES // size))
    if total < PIECES_MIN * step or size > STAGED_BYTES_MAX or not _may_stage(replication):
        return [], write_set
    pieces: list[Stage] = []
    rest: list[Operation] = []
    first = secrets.randbits(62)
    for table, group in groupby(write_set.operations, _inserted_into):
        run = list(group)
        if table is None or len(run) < step or len(table.columns) > STAGED_COLUMNS_MAX:
            rest += run
            continue
        rows = tuple([each.row for each in run if isinstance(each, Insert)])
        for start in range(0, len(rows), step):
            piece = Stage(first + start, rows[start : start + step])
            pieces.append(piece)
            rest.append(InsertStaged(table, piece.first, len(piece.rows)))
        first += len(rows)
    return pieces, replace(write_set, operations=tuple(rest))


def _may_stage(replication: Replication) -> bool:
    # The leader may hold pieces back behind the block's own claims, and a migration lock may run out.
    has_locks = replication.turn or replication.claims.proposal_id or replication.fence
    return (
        not (has_locks or replication.nested.active) and replication.client.level() >= STAGED_LEVEL
    )


def _inserted_into(operation: Operation) -> Table | None:
    return operation.table if isinstance(operation, Insert) else None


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
    """Have the pieces deleted.  The transaction has its verdict, which no error here may hide."""
    with suppress(DatabaseError):
        for piece in pieces:
            _propose(client, Unstage(piece.first, len(piece.rows)), UNSTAGE_S)


def _propose(client: NodeClient, body: Stage | Unstage, timeout_s: float) -> Verdict:
    """Unlike `commit.propose_body`, this does not count as a write of the request."""
    command = Command(proposal_ids.next(), client.cluster_time_ms() + int(timeout_s * 2000), body)
    return client.propose(command.proposal_id, encode_command(command), timeout_s=timeout_s).verdict
