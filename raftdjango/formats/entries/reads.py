"""Encode and decode `Reads`, which the applier validates before it applies a write-set."""

from __future__ import annotations

from raftdjango.formats.entries import entry_pb2 as pb
from raftdjango.formats.entries.commands import Query, Reads
from raftdjango.formats.entries.errors import MalformedCommand
from raftdjango.formats.entries.rows import (
    COLUMNS_MAX,
    DIGEST_BYTES,
    PARAMETERS_MAX,
    pack_row,
    unpack_row,
)
from raftdjango.formats.sql.determinism import is_deterministic_query
from raftdjango.formats.sql.values import INTEGER_MAX


def encode(reads: Reads, message: pb.Reads) -> None:
    """Write `reads` into `message`."""
    message.SetInParent()
    message.log_index = reads.log_index
    message.tables.extend(reads.tables)
    for query in reads.queries:
        message.queries.add(
            sql=query.sql,
            parameters=pack_row(query.parameters),
            columns=query.columns,
            row_count=query.row_count,
            digest=query.digest,
            tables=query.tables,
        )


def decode(message: pb.Reads) -> Reads:
    """Return the reads in `message`, or raise `MalformedCommand`."""
    if message.log_index > INTEGER_MAX:
        raise MalformedCommand("The log index of the transaction's snapshot is out of range.")
    queries = tuple([_decode_query(query) for query in message.queries])
    return Reads(message.log_index, tuple(message.tables), queries)


def _decode_query(message: pb.Query) -> Query:
    if not is_deterministic_query(message.sql):
        # Such a query could return different results on different nodes.
        raise MalformedCommand(
            "A serializable transaction contains a query that this release of raftdjango cannot "
            "re-execute. The entry may have been written by a newer release. Upgrade this node."
        )
    if not 0 < message.columns <= COLUMNS_MAX:
        raise MalformedCommand(f"A query has an invalid number of columns: {message.columns}.")
    if message.row_count > INTEGER_MAX or len(message.digest) != DIGEST_BYTES:
        raise MalformedCommand("A query has an invalid row count or result digest.")
    tables = tuple(message.tables)
    if not tables or "" in tables:
        raise MalformedCommand("A query does not list the tables that it reads.")
    return Query(
        message.sql,
        unpack_row(message.parameters, PARAMETERS_MAX),
        message.columns,
        message.row_count,
        message.digest,
        tables,
    )
