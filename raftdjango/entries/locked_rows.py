"""Names of locked rows as they travel, and which of these rows a command writes.

The leader keeps row locks without reading the database, so a claim names a row by the values in a write-set.
This release names rows by their primary key.  Workers of earlier ones also name unique columns.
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
"""Without new values they change nothing."""


class LockedRow(NamedTuple):
    """One row, or the place of one that is not there yet."""

    table: str
    """As `Table.name` in write-sets."""
    columns: tuple[str, ...]
    """() for the primary key, else the columns of a unique constraint, in its order."""
    values: Row
    """Storage values, as write-sets have them."""


class Wanted(Enum):
    """What to do about rows that others have."""

    WAIT = 0
    NOWAIT = 1
    """None of the rows, if one is taken."""
    SKIP = 2
    """Those that are free."""


Place = tuple[str, tuple[str, ...], bytes]
"""A claim as it travels and is compared: its values are a MessagePack array."""


def place_of(claim: LockedRow) -> Place:
    """The claim's place."""
    return claim.table, claim.columns, pack_row(claim.values)


def encode_locked_rows(claims: Iterable[LockedRow]) -> bytes:
    """Claims as they travel: MessagePack, those in a row that differ in nothing but values together."""
    groups = groupby(map(place_of, claims), key=itemgetter(0, 1))
    packed: bytes = msgpack.packb([[*by, [place[2] for place in places]] for by, places in groups])
    return packed


def decode_locked_rows(data: bytes) -> list[Place]:
    """The places claimed, in their order; raises `MalformedCommand`."""
    places: list[Place] = []
    try:
        for table, columns, values in msgpack.unpackb(data, use_list=False, max_map_len=0):
            if set(map(type, (table, *columns))) != {str} or set(map(type, values)) != {bytes}:
                raise TypeError("names are text, and rows are bytes")
            places += [(table, columns, each) for each in values]
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise MalformedCommand(f"These {len(data)} bytes are no claims: {error!r}.") from None
    return places


def is_write(command: bytes) -> bool:
    """Whether a command changes users' rows or takes keys, so that it must not pass the holder of the write lock.

    Only its first bytes are read: the id, the time of expiry if it has one, and the tag of the body.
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
    command: bytes, claimed: Mapping[str, Collection[tuple[str, ...]]]
) -> list[Place] | None:
    """Places that a command writes, in tables and by columns that are `claimed`.

    None if it changes rows of such a table by a condition.  The rows of statements are not known, and neither are
    unique values in many inserts, or in an update that does not set all columns of the constraint.
    """
    try:
        write_set = pb.Command.FromString(command).write_set  # Empty, where the body is another.
        tables = [_Columns(table, claimed.get(table.name, ())) for table in write_set.tables]
        if not any(table.claimed for table in tables):
            return []
        places: list[Place] = []
        for operation in write_set.operations:
            if operation.kind != STATEMENT and (table := tables[operation.table]).claimed:
                if operation.kind == CHANGE_WHERE:
                    return None
                table.add_written(operation, places)
    except (DecodeError, MalformedCommand, IndexError):
        return []  # The applier will say what is wrong with it.
    return places


class _Columns:
    """A table of a write-set, and where the columns are by which its rows are claimed."""

    def __init__(self, table: pb.Table, claimed: Collection[tuple[str, ...]]) -> None:
        self.name, self.width, self.key_width = table.name, len(table.columns), len(table.key)
        self.claimed: list[tuple[tuple[str, ...], list[int]]] = []
        """() for the primary key."""
        if claimed:
            at = {name: position for position, name in enumerate(table.columns)}
            self.claimed = [
                (columns, [at[name] for name in columns] or list(table.key))
                for columns in claimed
                if at.keys() >= set(columns)
            ]

    def add_written(self, operation: pb.Operation, places: list[Place]) -> None:
        kind, new = operation.kind, operation.new
        if not new and kind in READS:
            return
        if key := operation.key:
            if kind in BY_KEYS or operation.rows:
                keys = unpack_rows(key, self.key_width)
                places.extend([(self.name, (), pack_row(each)) for each in keys])
            else:
                places.append((self.name, (), key))
        if not new or operation.rows:
            return
        given = list(operation.columns) or range(self.width)
        row: Row = ()
        for columns, positions in self.claimed:
            if all(at in given for at in positions):
                row = row or unpack_row(new, self.width)
                places.append(
                    (self.name, columns, pack_row([row[given.index(at)] for at in positions]))
                )
