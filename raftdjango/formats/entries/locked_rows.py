"""Encode the identifiers of locked rows, and determine which locked rows a command writes.

The leader manages row locks without reading the database. A lock therefore identifies its row by
table name and primary key, using the same values as a write-set.
"""

from __future__ import annotations

from enum import Enum
from itertools import groupby, repeat
from operator import itemgetter
from typing import TYPE_CHECKING, NamedTuple

import msgpack  # type: ignore[import-untyped]
from google.protobuf.message import DecodeError

from raftdjango.formats.entries import entry_pb2 as pb
from raftdjango.formats.entries.errors import MalformedCommand
from raftdjango.formats.entries.rows import pack_row, unpack_row, unpack_rows

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator

    from raftdjango.formats.sql.values import Row

_WRITE_FIELDS = frozenset(
    {
        pb.Command.WRITE_SET_FIELD_NUMBER,
        pb.Command.KEY_LEASE_FIELD_NUMBER,
        pb.Command.RESTORE_FIELD_NUMBER,
    }
)
CHANGE_WHERE = pb.Operation.CHANGE_WHERE
STATEMENT = pb.Operation.STATEMENT
_MULTI_KEY_KINDS = (pb.Operation.BLIND_UPDATE, pb.Operation.BLIND_DELETE)
_READ_KINDS = (pb.Operation.READ, pb.Operation.UPDATE)
"""An operation of one of these kinds is read-only if it contains no new values."""


class LockedRow(NamedTuple):
    """A row to be locked. The row does not have to exist yet."""

    table: str
    """The table name, spelled exactly like `Table.name` in write-sets."""
    key: Row
    """The storage values of the primary key."""


class WaitPolicy(Enum):
    """How a lock request handles rows that another transaction has already locked."""

    WAIT = 0
    NOWAIT = 1
    """Lock no rows at all if any of the requested rows is already locked."""
    SKIP = 2
    """Lock only the rows that are not already locked."""


PackedRowId = tuple[str, bytes]
"""A `LockedRow` with its key encoded by `pack_row()`. The leader compares rows in this form."""


def pack_row_id(row: LockedRow) -> PackedRowId:
    """Convert a row to the form in which the leader compares locked rows."""
    return row.table, pack_row(row.key)


def encode_locked_rows(rows: Iterable[LockedRow]) -> bytes:
    """Encode rows as MessagePack, grouping consecutive rows of a table as `[table, [], keys]`."""
    groups = groupby(map(pack_row_id, rows), key=itemgetter(0))
    packed: bytes = msgpack.packb([[table, [], [key for _, key in run]] for table, run in groups])
    return packed


def decode_locked_rows(data: bytes) -> list[PackedRowId]:
    """Decode the result of `encode_locked_rows()`, preserving the order of the rows.

    Raise `MalformedCommand` if the data is invalid.
    """
    row_ids: list[PackedRowId] = []
    try:
        for table, reserved, keys in msgpack.unpackb(data, use_list=False, max_map_len=0):
            if type(table) is not str or reserved != () or set(map(type, keys)) != {bytes}:
                raise TypeError("Expected a table name, an empty list and a list of encoded keys.")
            row_ids += [(table, key) for key in keys]
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise MalformedCommand(
            f"Could not decode {len(data)} bytes as a list of locked rows: {error!r}."
        ) from None
    return row_ids


def is_write(command: bytes) -> bool:
    """Return whether a command must wait while another transaction holds the write lock.

    This applies to key leases and to commands that change the project's rows.
    """
    body = body_field(command)
    return body is None or body in _WRITE_FIELDS


def body_field(command: bytes) -> int | None:
    """Return the field number of an encoded command's body, or None if the data is truncated.

    Only the beginning of the command is parsed: the proposal id, the optional expiry time and the
    tag of the body.
    """
    try:
        offset = 2 + command[1]
        if command[offset] >> 3 == pb.Command.EXPIRES_AT_MS_FIELD_NUMBER:
            offset += 1
            while command[offset] & 0x80:
                offset += 1
            offset += 1
        return command[offset] >> 3
    except IndexError:
        return None


def written_rows(command: bytes, locked_tables: Collection[str]) -> list[PackedRowId] | None:
    """Return the identifiers of the rows that a command writes to any table in `locked_tables`.

    Return None if the command contains a `ChangeWhere` on any of these tables, because the affected
    rows are then unknown. The result omits rows written by a `Statement`. It also omits new keys
    that are assigned in a run of operations, or by an update that sets only part of a composite
    key.
    """
    try:
        # For other kinds of command, protobuf returns an empty write-set.
        write_set = pb.Command.FromString(command).write_set
        tables = [table if table.name in locked_tables else None for table in write_set.tables]
        if not any(tables):
            return []
        row_ids: list[PackedRowId] = []
        for operation in write_set.operations:
            if operation.kind != STATEMENT and (table := tables[operation.table]):
                if operation.kind == CHANGE_WHERE:
                    return None
                row_ids += zip(repeat(table.name), _written_keys(table, operation))
    except (DecodeError, MalformedCommand, IndexError):
        return []  # The applier will report the malformed command.
    return row_ids


def _written_keys(table: pb.Table, operation: pb.Operation) -> Iterator[bytes]:
    """Yield the encoded primary keys of the rows that an operation writes."""
    kind = operation.kind
    key = operation.key
    new_values = operation.new
    if not new_values and kind in _READ_KINDS:
        return
    if key:
        if kind in _MULTI_KEY_KINDS or operation.rows:
            yield from map(pack_row, unpack_rows(key, len(table.key)))
        else:
            yield key
    if new_values and not operation.rows:
        new_key = _assigned_key(table, operation.columns, new_values)
        if new_key is not None:
            yield new_key


def _assigned_key(table: pb.Table, columns: Iterable[int], values: bytes) -> bytes | None:
    """Return the encoded primary key in `values`, or None if a key column is not assigned."""
    assigned_positions = list(columns) or range(len(table.columns))
    if not all(position in assigned_positions for position in table.key):
        return None
    row = unpack_row(values, len(table.columns))
    return pack_row([row[assigned_positions.index(position)] for position in table.key])
