"""Replicate a large insert in chunks, so that other writes can be committed in between.

Each chunk is a log entry that stages rows on every node (`node/applier/staging.py`). The final
write-set references the chunks, and SQLite copies all of their rows into the table atomically. The
application process then proposes deleting the staged chunks.

Only a transaction that inserts rows without reading anything is replicated this way, because
constraints alone determine whether it can commit. The transaction reserves its primary keys and
releases the write lock before it sends the first chunk.
"""

from __future__ import annotations

import secrets
from contextlib import contextmanager, suppress
from itertools import groupby
from operator import attrgetter
from typing import TYPE_CHECKING, NamedTuple, cast

from django.db import DatabaseError

from raftdjango.backends.node_client import proposal_ids
from raftdjango.backends.sqlite3.blind.by_key import parse_insert
from raftdjango.backends.sqlite3.capture.triggers import NEEDS_SQL
from raftdjango.conf import get_settings
from raftdjango.exceptions import ClusterUnavailable, CommitUncertain, TransactionConflict
from raftdjango.formats.entries import (
    ApplyResultKind,
    Insert,
    InsertStaged,
    Stage,
    Unstage,
    WriteSet,
    pack_row,
)
from raftdjango.formats.entries.commands import (
    STAGED_BYTES_MAX,
    STAGED_COLUMNS_MAX,
    STAGED_FORMAT_VERSION,
)
from raftdjango.formats.entries.packed import collect_operations
from raftdjango.formats.entries.rows import COLUMNS_MAX, iterate_rows, unpack_rows
from raftdjango.formats.sql.classify import StatementKind
from raftdjango.formats.sql.values import size_of
from raftdjango.utils.advice import command

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from raftdjango.backends.sqlite3.capture.triggers import Journal
    from raftdjango.backends.sqlite3.cursor import UserStatement
    from raftdjango.backends.sqlite3.history import HistoryStep
    from raftdjango.backends.sqlite3.local_transaction import LocalTransaction
    from raftdjango.backends.sqlite3.proposer import Proposer
    from raftdjango.formats.entries import Operation, Row

CHUNK_BYTES = 2 * 1024 * 1024
"""Target size of a chunk. A chunk may exceed this size by up to one row."""
CHUNK_ROWS = 10_000
"""Maximum number of rows in a chunk."""
CHUNKS_MIN = 3
"""Minimum number of chunks that makes staging worthwhile. Staging writes each row twice."""
UNSTAGE_BATCH_CHUNKS = 3
"""Number of chunks to delete per log entry. Deleting a chunk is faster than storing it."""
UNSTAGE_TIMEOUT_S = 5.0
"""Timeout for deleting staged chunks. The applier eventually prunes any chunks that remain."""


def is_large(row_count: int, size: int) -> bool:
    """Return whether `row_count` rows totaling `size` bytes may fill `CHUNKS_MIN` chunks."""
    if row_count < CHUNKS_MIN:
        return False
    return max(row_count / CHUNK_ROWS, size / CHUNK_BYTES) > CHUNKS_MIN - 1


def should_stage(
    local: LocalTransaction,
    proposer: Proposer,
    statements: Sequence[UserStatement | HistoryStep],
    journal: Journal,
) -> bool:
    """Return whether the transaction is large, only inserts rows, and has not read anything."""
    if journal.length < CHUNKS_MIN:
        return False
    if proposer.fence:
        return False  # The migration lock could expire between two chunks.
    totals = _measure_inserts(local, statements)
    if totals is None:
        return False
    row_count, size = totals
    if row_count != journal.length:
        return False  # A failed INSERT counts as a read, because it reveals a conflicting row.
    return (
        is_large(row_count, size)
        and (None, NEEDS_SQL) not in journal.origins()
        and size < STAGED_BYTES_MAX
        and local.capture.foreign_keys_enabled()
        and proposer.client.format_version() >= STAGED_FORMAT_VERSION
    )


def _measure_inserts(
    local: LocalTransaction, statements: Sequence[UserStatement | HistoryStep]
) -> tuple[int, int] | None:
    """Return the total row count and size of the INSERTs, or None if they cannot all be staged."""
    row_count = 0
    size = 0
    for statement in statements:
        if statement.kind in {StatementKind.SAVEPOINT, StatementKind.RELEASE}:
            continue
        insert = parse_insert(statement.sql) if type(statement.params) is tuple else None
        if insert is None:
            return None
        spec = local.spec(insert.table)
        if spec is None or spec.resolves_conflicts:
            return None
        if spec.name.lower() in local.capture.project.tables:
            return None
        row_count += insert.row_count
        size += size_of(statement.params)
    return row_count, size


class InsertChunk(NamedTuple):
    """The rows of one `Stage` command. To save memory, they stay encoded until they are sent."""

    first_row_id: int
    """The id under which the first row is staged. The other rows have consecutive ids."""
    row_count: int
    data: bytes


@contextmanager
def staged(proposer: Proposer, inserts: Sequence[Operation]) -> Iterator[Sequence[Operation]]:
    """Stage the rows on every node, yield the operations that insert them, and then clean up."""
    # TRANSACTION_BYTES_MAX applies to the whole transaction. Encode all rows to enforce that limit
    # before any chunk is sent.
    proposer.encode(WriteSet(0, inserts), proposal_ids.next())
    chunks: list[InsertChunk] = []
    operations = collect_operations(
        _split(cast("Sequence[Insert]", inserts), chunks), proposer.client.format_version()
    )
    try:
        stage(proposer, chunks)
        yield operations
    finally:
        unstage(proposer, chunks)


def _split(inserts: Sequence[Insert], chunks: list[InsertChunk]) -> Iterator[Operation]:
    """Append the chunks to be staged to `chunks`, and yield the final write-set's operations."""
    first_row_id = secrets.randbits(62)
    for table, table_inserts in groupby(inserts, attrgetter("table")):
        table_chunks = list(_make_chunks((insert.row for insert in table_inserts), first_row_id))
        if len(table_chunks) < CHUNKS_MIN or len(table.columns) > STAGED_COLUMNS_MAX:
            for chunk in table_chunks:
                yield from (Insert(table, row) for row in iterate_rows(chunk.data, COLUMNS_MAX))
        else:
            chunks += table_chunks
            row_count = sum(chunk.row_count for chunk in table_chunks)
            # Copy all chunks with a single statement. With one statement per chunk, SQLite would
            # journal the index pages again for each chunk.
            yield InsertStaged(table, first_row_id, row_count)
            first_row_id += row_count


def _make_chunks(rows: Iterable[Row], first_row_id: int) -> Iterator[InsertChunk]:
    data = bytearray()
    row_count = 0
    for row in rows:
        data += pack_row(row)
        row_count += 1
        if len(data) >= CHUNK_BYTES or row_count == CHUNK_ROWS:
            yield InsertChunk(first_row_id, row_count, bytes(data))
            first_row_id += row_count
            data = bytearray()
            row_count = 0
    if row_count:
        yield InsertChunk(first_row_id, row_count, bytes(data))


def stage(proposer: Proposer, chunks: Sequence[InsertChunk]) -> None:
    """Stage the chunks on every node. If this fails, the transaction has not written anything."""
    for number, chunk in enumerate(chunks, 1):
        body = Stage(chunk.first_row_id, unpack_rows(chunk.data, STAGED_COLUMNS_MAX))
        try:
            result = proposer.propose_auxiliary(body, get_settings().commit_timeout_s)
        except CommitUncertain as error:
            raise ClusterUnavailable(
                f"Nothing was written: The cluster did not confirm chunk {number} of "
                f"{len(chunks)} of a large transaction before the timeout. Run "
                f"'{command('status')}' to check the cluster, then retry the transaction."
            ) from error
        if result.kind is not ApplyResultKind.APPLIED:
            raise TransactionConflict(result.message)


def unstage(proposer: Proposer, chunks: Sequence[InsertChunk]) -> None:
    """Delete the staged chunks. Errors are ignored so that they don't mask the commit's outcome."""
    with suppress(DatabaseError):
        for start in range(0, len(chunks), UNSTAGE_BATCH_CHUNKS):
            batch = chunks[start : start + UNSTAGE_BATCH_CHUNKS]
            row_count = sum(chunk.row_count for chunk in batch)
            proposer.propose_auxiliary(Unstage(batch[0].first_row_id, row_count), UNSTAGE_TIMEOUT_S)
