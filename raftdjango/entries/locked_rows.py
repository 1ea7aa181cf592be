"""Encodes the names of locked rows, and finds out which locked rows a command writes.

The leader keeps row locks without reading the database, so a lock names its row by its primary key,
in the values that a write-set would contain.
"""

from __future__ import annotations

from enum import Enum
from itertools import groupby
from operator import itemgetter
from typing import TYPE_CHECKING, NamedTuple

import msgpack  # type: ignore[import-untyped]
from google.protobuf.message import DecodeError

from raftdjango.entries import entry_pb2 as pb
from raftdjango.entries.errors import MalformedCommand
from raftdjango.entries.rows import pack_row, unpack_row, unpack_rows

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator

    from raftdjango.sql.values import Row

_WRITES = frozenset(
    {
        pb.Command.WRITE_SET_FIELD_NUMBER,
        pb.Command.KEY_LEASE_FIELD_NUMBER,
        pb.Command.RESTORE_FIELD_NUMBER,
    }
)
CHANGE_WHERE, STATEMENT = pb.Operation.CHANGE_WHERE, pb.Operation.STATEMENT
BY_KEYS = (pb.Operation.BLIND_UPDATE, pb.Operation.BLIND_DELETE)
READS = (pb.Operation.READ, pb.Operation.UPDATE)
"""The kinds of operations that change nothing if they have no new values."""


class LockedRow(NamedTuple):
    """A row to lock, which need not exist yet."""

    table: str
    """The name of the table, spelled as `Table.name` in write-sets."""
    key: Row
    """The storage values of the primary key."""


class Wanted(Enum):
    """What a request for row locks does about rows that another transaction has locked."""

    WAIT = 0
    NOWAIT = 1
    """Lock none of the rows if one of them is locked."""
    SKIP = 2
    """Lock only the rows that are free."""


PackedRowName = tuple[str, bytes]
"""A `LockedRow` in the form that the leader compares, with its key packed by `pack_row()`."""


def pack_row_name(row: LockedRow) -> PackedRowName:
    """Pack the key of a row to lock."""
    return row.table, pack_row(row.key)


def encode_locked_rows(rows: Iterable[LockedRow]) -> bytes:
    """Encode rows as MessagePack: `[table, [], keys]` for each run of rows of one table."""
    groups = groupby(map(pack_row_name, rows), key=itemgetter(0))
    packed: bytes = msgpack.packb([[table, [], [key for _, key in run]] for table, run in groups])
    return packed


def decode_locked_rows(data: bytes) -> list[PackedRowName]:
    """Decode the result of `encode_locked_rows()`, in order, or raise `MalformedCommand`."""
    names: list[PackedRowName] = []
    try:
        for table, reserved, keys in msgpack.unpackb(data, use_list=False, max_map_len=0):
            if type(table) is not str or reserved != () or set(map(type, keys)) != {bytes}:
                raise TypeError("expected a table's name, an empty list and keys as bytes")
            names += [(table, key) for key in keys]
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise MalformedCommand(
            f"These {len(data)} bytes are not a list of locked rows: {error!r}."
        ) from None
    return names


def is_write(command: bytes) -> bool:
    """Return whether a command must wait while another transaction holds the write lock.

    That applies to commands that change users' rows or lease keys.
    """
    body = body_field(command)
    return body is None or body in _WRITES


def body_field(command: bytes) -> int | None:
    """Return the number of the field that holds a command's body, or None if it is too short.

    Only the first bytes are read: the proposal id, the expiry time if there is one, and the tag.
    """
    try:
        at = 2 + command[1]
        if command[at] >> 3 == pb.Command.EXPIRES_AT_MS_FIELD_NUMBER:
            at += 1
            while command[at] & 0x80:
                at += 1
            at += 1
        return command[at] >> 3
    except IndexError:
        return None


def written(command: bytes, locked: Collection[str]) -> list[PackedRowName] | None:
    """Return the names of the rows that a command writes in the tables in `locked`.

    Return None if the command changes one of these tables by a condition. The result lacks the rows
    that a `Statement` writes. It also lacks the new keys in a run of operations, and in an update
    that sets only some columns of the key.
    """
    try:
        write_set = pb.Command.FromString(command).write_set  # It is empty for other commands.
        tables = [table if table.name in locked else None for table in write_set.tables]
        if not any(tables):
            return []
        names: list[PackedRowName] = []
        for operation in write_set.operations:
            if operation.kind != STATEMENT and (table := tables[operation.table]):
                if operation.kind == CHANGE_WHERE:
                    return None
                names += [(table.name, key) for key in _written_keys(table, operation)]
    except (DecodeError, MalformedCommand, IndexError):
        return []  # The applier will report the malformed command.
    return names


def _written_keys(table: pb.Table, operation: pb.Operation) -> Iterator[bytes]:
    kind, key, new = operation.kind, operation.key, operation.new
    if not new and kind in READS:
        return
    if key and (kind in BY_KEYS or operation.rows):
        yield from map(pack_row, unpack_rows(key, len(table.key)))
    elif key:
        yield key
    if new and not operation.rows:
        assigned = list(operation.columns) or range(len(table.columns))
        if all(at in assigned for at in table.key):
            row = unpack_row(new, len(table.columns))
            yield pack_row([row[assigned.index(at)] for at in table.key])
