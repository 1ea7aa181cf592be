"""Encodes the names of locked rows, and finds out which locked rows a command writes.

The leader keeps row locks without reading the database, so a lock names its row by the values that
a write-set would contain. Workers name rows by their primary key. Legacy workers also name them by
the columns of unique constraints.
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
    from collections.abc import Collection, Iterable, Mapping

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
    columns: tuple[str, ...]
    """The columns of a unique constraint in its order, or () for the primary key."""
    values: Row
    """The storage values of those columns."""


class Wanted(Enum):
    """What a request for row locks does about rows that another transaction has locked."""

    WAIT = 0
    NOWAIT = 1
    """Lock none of the rows if one of them is locked."""
    SKIP = 2
    """Lock only the rows that are free."""


PackedRowName = tuple[str, tuple[str, ...], bytes]
"""A `LockedRow` in the form that the leader compares, with its values packed by `pack_row()`."""


def pack_row_name(row: LockedRow) -> PackedRowName:
    """Pack the values of a row to lock."""
    return row.table, row.columns, pack_row(row.values)


def encode_locked_rows(rows: Iterable[LockedRow]) -> bytes:
    """Encode rows as MessagePack, grouping neighbours that have the same table and columns."""
    groups = groupby(map(pack_row_name, rows), key=itemgetter(0, 1))
    packed: bytes = msgpack.packb([[*by, [name[2] for name in names]] for by, names in groups])
    return packed


def decode_locked_rows(data: bytes) -> list[PackedRowName]:
    """Decode the result of `encode_locked_rows()`, in order, or raise `MalformedCommand`."""
    names: list[PackedRowName] = []
    try:
        for table, columns, values in msgpack.unpackb(data, use_list=False, max_map_len=0):
            if set(map(type, (table, *columns))) != {str} or set(map(type, values)) != {bytes}:
                raise TypeError("names are text, and rows are bytes")
            names += [(table, columns, each) for each in values]
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise MalformedCommand(
            f"These {len(data)} bytes are not a list of locked rows: {error!r}."
        ) from None
    return names


def is_write(command: bytes) -> bool:
    """Return whether a command must wait while another transaction holds the write lock.

    That applies to commands that change users' rows or lease keys. Only the first bytes are read:
    the proposal id, the expiry time if there is one, and the tag of the body.
    """
    try:
        at = 2 + command[1]
        if command[at] >> 3 == pb.Command.EXPIRES_AT_MS_FIELD_NUMBER:
            at += 1
            while command[at] & 0x80:
                at += 1
            at += 1
        return command[at] >> 3 in _WRITES
    except IndexError:
        return True


def written(
    command: bytes, locked: Mapping[str, Collection[tuple[str, ...]]]
) -> list[PackedRowName] | None:
    """Return the names of the rows that a command writes, in the tables that have row locks.

    `locked` maps each such table to the tuples of columns by which its rows are locked. Return None
    if the command changes one of these tables by a condition.

    The result lacks the rows that a `Statement` writes. It also lacks the new unique values in a
    run of operations, and in an update that sets only some columns of the constraint.
    """
    try:
        write_set = pb.Command.FromString(command).write_set  # It is empty for other commands.
        tables = [_LockedTable(table, locked.get(table.name, ())) for table in write_set.tables]
        if not any(table.locked for table in tables):
            return []
        names: list[PackedRowName] = []
        for operation in write_set.operations:
            if operation.kind != STATEMENT and (table := tables[operation.table]).locked:
                if operation.kind == CHANGE_WHERE:
                    return None
                table.add_written(operation, names)
    except (DecodeError, MalformedCommand, IndexError):
        return []  # The applier will report the malformed command.
    return names


class _LockedTable:
    """A table of a write-set, with the positions of the columns by which its rows are locked."""

    def __init__(self, table: pb.Table, locked: Collection[tuple[str, ...]]) -> None:
        self.name, self.width, self.key_width = table.name, len(table.columns), len(table.key)
        self.locked: list[tuple[tuple[str, ...], list[int]]] = []
        """Pairs of column names, which are () for the primary key, and the columns' positions."""
        if locked:
            at = {name: position for position, name in enumerate(table.columns)}
            self.locked = [
                (columns, [at[name] for name in columns] or list(table.key))
                for columns in locked
                if at.keys() >= set(columns)
            ]

    def add_written(self, operation: pb.Operation, names: list[PackedRowName]) -> None:
        kind, new = operation.kind, operation.new
        if not new and kind in READS:
            return
        if key := operation.key:
            if kind in BY_KEYS or operation.rows:
                keys = unpack_rows(key, self.key_width)
                names.extend([(self.name, (), pack_row(each)) for each in keys])
            else:
                names.append((self.name, (), key))
        if not new or operation.rows:
            return
        assigned = list(operation.columns) or range(self.width)
        row: Row = ()
        for columns, positions in self.locked:
            if all(at in assigned for at in positions):
                row = row or unpack_row(new, self.width)
                names.append(
                    (self.name, columns, pack_row([row[assigned.index(at)] for at in positions]))
                )
