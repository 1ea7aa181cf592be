"""Encodes and decodes the operations of a write-set."""

from __future__ import annotations

from functools import lru_cache
from itertools import groupby, repeat
from operator import attrgetter
from typing import TYPE_CHECKING, Any

from raftdjango.entries import entry_pb2 as pb
from raftdjango.entries.commands import (
    STAGED_COLUMNS_MAX,
    BlindDelete,
    BlindInsert,
    BlindUpdate,
    ChangeWhere,
    Delete,
    Insert,
    InsertStaged,
    Operation,
    Pins,
    Statement,
    Table,
    Update,
    ValidatedRead,
)
from raftdjango.entries.errors import MalformedCommand
from raftdjango.entries.rows import (
    DIGEST_BYTES,
    PARAMETERS_MAX,
    iterate_rows,
    pack_row,
    pack_rows,
    unpack_row,
    unpack_rows,
)
from raftdjango.sql.values import INTEGER_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from raftdjango.sql.values import Row, Value

# These are copied because a look-up in the generated class costs nearly as much as encoding a row.
INSERT = pb.Operation.INSERT
UPDATE = pb.Operation.UPDATE
DELETE = pb.Operation.DELETE
READ = pb.Operation.READ
STATEMENT = pb.Operation.STATEMENT
BLIND_INSERT = pb.Operation.BLIND_INSERT
BLIND_UPDATE = pb.Operation.BLIND_UPDATE
BLIND_DELETE = pb.Operation.BLIND_DELETE
CHANGE_WHERE = pb.Operation.CHANGE_WHERE
INSERT_STAGED = pb.Operation.INSERT_STAGED
ROWS_MIN = 500
"""The minimum length of a run: consecutive operations of one kind on the same table and columns.

A run is encoded as one message, which takes a third of the time.
"""
_HEAD_FIELDS = ("columns", "returning", "returning_names", "expected_rows", "without_key")
"""The fields of a `BlindInsert`, and of its message, that all inserts of one model share."""
_HEAD = attrgetter(*_HEAD_FIELDS)
NOW_LENGTH = len("2026-01-01 00:00:00.000")


def encode_all(
    every: Sequence[Operation],
    message: pb.WriteSet,
    positions: dict[Table, int],
    *,
    rows_min: int | None,
) -> None:
    """Append operations to `message`, and add their tables to `positions`.

    `rows_min` is the minimum length of a run, or None if the cluster's level has no runs.
    """
    parts = message.operations
    for run in _runs(every, rows_min) if rows_min and len(every) >= rows_min else zip(every):
        part = parts.add()
        if len(run) > 1:
            _encode_rows(run, part)
        else:
            _ENCODERS[type(run[0])](run[0], part)
        table = getattr(run[0], "table", None)
        if table is not None and (position := positions.setdefault(table, len(positions))):
            part.table = position


def decode_all(messages: Iterable[pb.Operation], tables: Sequence[Table]) -> Iterator[Operation]:
    """Yield the operations in these messages, or raise `MalformedCommand` on the way."""
    for message in messages:
        if message.rows and message.kind != INSERT_STAGED:
            yield from _decode_rows(message, tables)
        else:
            yield _decode(message, tables)


def _runs(operations: Sequence[Operation], rows_min: int) -> Iterator[Sequence[Operation]]:
    """Yield the operations in groups: each is a run for `_encode_rows()`, or a single operation."""
    for kind, run in groupby(operations, _run_key):
        alike = list(run)
        if kind[0] in _RUN_KINDS and len(alike) >= rows_min:
            yield alike
        else:
            yield from ((operation,) for operation in alike)


def _run_key(operation: Operation) -> tuple[type, int, tuple[int, ...]]:
    columns = (
        tuple([position for position, _ in operation.changes]) if type(operation) is Update else ()
    )
    return type(operation), id(getattr(operation, "table", None)), columns


def _encode_rows(run: Sequence[Any], message: pb.Operation) -> None:
    """Write a run of operations into `message`. The caller sets `message.table`."""
    first = run[0]
    message.kind, message.rows = _RUN_KINDS[type(first)], len(run)
    if isinstance(first, Insert):
        message.new = pack_rows([each.row for each in run])
        return
    message.key = pack_rows([each.key for each in run])
    message.before = b"".join([each.before for each in run])
    if isinstance(first, Update) and first.changes:
        message.columns.extend([position for position, _ in first.changes])
        message.new = pack_rows([[value for _, value in each.changes] for each in run])


def _decode_rows(message: pb.Operation, tables: Sequence[Table]) -> Iterator[Operation]:
    """Yield the operations that `_encode_rows()` encoded. A run may have millions."""
    if message.table >= len(tables) or message.kind not in _RUN_KINDS.values():
        raise MalformedCommand("Rows come together that cannot, or name no table.")
    table, kind, count = tables[message.table], message.kind, message.rows
    columns = _positions(message.columns, table)
    if kind == INSERT:
        yield from map(Insert, repeat(table), _rows(message.new, count, len(table.columns), table))
        return
    keys, before = _rows(message.key, count, len(table.key), table), message.before
    if len(before) != DIGEST_BYTES * count:
        raise MalformedCommand(f"Rows of {table.name!r} lack a before-image's digest.")
    digests = (before[at : at + DIGEST_BYTES] for at in range(0, len(before), DIGEST_BYTES))
    has_values = message.new or (kind == UPDATE and columns)
    width = len(columns) if kind == UPDATE else len(table.columns)
    new = _rows(message.new, count, width, table) if has_values else repeat((), count)
    for key, digest, row in zip(keys, digests, new, strict=True):
        if kind == DELETE:
            yield Delete(table, key, digest)
        else:
            yield Update(table, key, digest, tuple(zip(columns, row, strict=True)))


def _rows(data: bytes, count: int, width: int, table: Table) -> Iterator[Row]:
    """Yield exactly `count` rows of `width` values each, or raise `MalformedCommand`."""
    for row in iterate_rows(data, width):
        if len(row) != width:
            raise MalformedCommand(f"Rows of {table.name!r} have too few values.")
        if (count := count - 1) < 0:
            break
        yield row
    if count:
        raise MalformedCommand(f"Rows of {table.name!r} are not as many as they say.")


def _decode(message: pb.Operation, tables: Sequence[Table]) -> Operation:
    """Return the operation in `message`, or raise `MalformedCommand`."""
    kind = message.kind
    if kind == STATEMENT:
        return _decode_statement(message)
    if message.table >= len(tables):
        raise MalformedCommand("An operation names a table that the write-set does not list.")
    table = tables[message.table]
    if kind == INSERT:
        row = unpack_row(message.new, len(table.columns))
        if len(row) != len(table.columns):
            raise MalformedCommand(f"A row of {table.name!r} has {len(row)} values.")
        return Insert(table, row)
    decoder = _DECODERS.get(kind)
    if decoder is None:
        raise MalformedCommand(
            f"An operation of kind {kind} is unknown to this version of raftdjango. "
            "Was it written by a newer version? Upgrade this node."
        )
    return decoder(message, table)


# Encoding ---------------------------------------------------------------------------------------


def _encode_insert(operation: Insert, message: pb.Operation) -> None:
    message.kind = INSERT
    if len(operation.row) != len(operation.table.columns):
        raise ValueError(f"A row of {operation.table.name!r} has {len(operation.row)} values.")
    message.new = pack_row(operation.row)


def _encode_changes(changes: tuple[tuple[int, Value], ...], message: pb.Operation) -> None:
    message.columns.extend([position for position, _ in changes])
    message.new = pack_row([value for _, value in changes])


def _encode_update(operation: Update, message: pb.Operation) -> None:
    message.kind = UPDATE
    message.key = pack_row(operation.key)
    message.before = operation.before
    if operation.changes:
        _encode_changes(operation.changes, message)


def _encode_delete(operation: Delete, message: pb.Operation) -> None:
    message.kind = DELETE
    message.key = pack_row(operation.key)
    message.before = operation.before


def _encode_read(operation: ValidatedRead, message: pb.Operation) -> None:
    message.kind = READ
    message.key = pack_row(operation.key)
    message.before = operation.before


def _encode_statement(operation: Statement, message: pb.Operation) -> None:
    message.kind = STATEMENT
    message.sql = operation.sql
    message.parameters = pack_row(operation.parameters)
    message.pins.random_seed = operation.pins.random_seed
    message.pins.now = operation.pins.now


def _encode_blind_insert(operation: BlindInsert, message: pb.Operation) -> None:
    message.MergeFromString(_blind_insert_head(*_HEAD(operation)))
    message.new = pack_row(operation.values)


@lru_cache(maxsize=1024)
def _blind_insert_head(*values: Any) -> bytes:
    """Encode the `_HEAD_FIELDS` of a blind insert, once for all inserts of a model."""
    fields = dict(zip(_HEAD_FIELDS, values, strict=True))
    return pb.Operation(kind=BLIND_INSERT, **fields).SerializeToString()


def _encode_blind_update(operation: BlindUpdate, message: pb.Operation) -> None:
    message.kind = BLIND_UPDATE
    message.key = b"".join(map(pack_row, operation.keys))
    _encode_changes(operation.changes, message)
    if operation.expected_rows is not None:
        message.expected_rows = operation.expected_rows


def _encode_blind_delete(operation: BlindDelete, message: pb.Operation) -> None:
    message.kind = BLIND_DELETE
    message.key = b"".join(map(pack_row, operation.keys))
    if operation.expected_rows is not None:
        message.expected_rows = operation.expected_rows


def _encode_change_where(operation: ChangeWhere, message: pb.Operation) -> None:
    message.kind = CHANGE_WHERE
    message.columns.extend(operation.columns)
    message.sql = operation.sql
    message.parameters = pack_row(operation.parameters)
    if operation.expected_rows is not None:
        message.expected_rows = operation.expected_rows


def _encode_insert_staged(operation: InsertStaged, message: pb.Operation) -> None:
    message.kind, message.first, message.rows = INSERT_STAGED, operation.first, operation.count


_RUN_KINDS: dict[type, pb.Operation.Kind] = {Insert: INSERT, Update: UPDATE, Delete: DELETE}
_ENCODERS: dict[type, Callable[..., None]] = {
    Insert: _encode_insert,
    Update: _encode_update,
    Delete: _encode_delete,
    ValidatedRead: _encode_read,
    Statement: _encode_statement,
    BlindInsert: _encode_blind_insert,
    BlindUpdate: _encode_blind_update,
    BlindDelete: _encode_blind_delete,
    ChangeWhere: _encode_change_where,
    InsertStaged: _encode_insert_staged,
}


# Decoding ---------------------------------------------------------------------------------------


def _key(message: pb.Operation, table: Table) -> Row:
    key = unpack_row(message.key, len(table.key))
    if len(key) != len(table.key):
        raise MalformedCommand(f"A key of {table.name!r} has {len(key)} values.")
    return key


def _keys(message: pb.Operation, table: Table) -> tuple[Row, ...]:
    keys = unpack_rows(message.key, len(table.key))
    if any(len(key) != len(table.key) for key in keys):
        raise MalformedCommand(f"A key of {table.name!r} has too few values.")
    return keys


def _before(message: pb.Operation, *, may_be_empty: bool = False) -> bytes:
    before = message.before
    if len(before) != DIGEST_BYTES and not (may_be_empty and not before):
        raise MalformedCommand(f"A before-image's digest has {len(before)} bytes.")
    return before


def _positions(repeated: Sequence[int], table: Table) -> tuple[int, ...]:
    # Slicing is faster than iterating over a repeated field, which ends with an exception.
    positions = tuple(repeated[:])
    if positions and (
        max(positions) >= len(table.columns) or len(set(positions)) != len(positions)
    ):
        raise MalformedCommand(f"Columns of {table.name!r} are named twice or do not exist.")
    return positions


def _values(data: bytes, columns: tuple[int, ...], table: Table) -> Row:
    if not columns and not data:
        return ()
    values = unpack_row(data, len(columns))
    if len(values) != len(columns):
        raise MalformedCommand(f"Columns and values of {table.name!r} differ in number.")
    return values


def _changes(message: pb.Operation, table: Table) -> tuple[tuple[int, Value], ...]:
    columns = _positions(message.columns, table)
    return tuple(zip(columns, _values(message.new, columns, table), strict=True))


def _expected(message: pb.Operation) -> int | None:
    if not message.HasField("expected_rows"):
        return None
    if message.expected_rows > INTEGER_MAX:
        raise MalformedCommand("More rows are expected than a table can have.")
    return message.expected_rows


def _decode_update(message: pb.Operation, table: Table) -> Update:
    return Update(table, _key(message, table), _before(message), _changes(message, table))


def _decode_delete(message: pb.Operation, table: Table) -> Delete:
    return Delete(table, _key(message, table), _before(message))


def _decode_read(message: pb.Operation, table: Table) -> ValidatedRead:
    return ValidatedRead(table, _key(message, table), _before(message, may_be_empty=True))


def _decode_statement(message: pb.Operation) -> Statement:
    pins = Pins(message.pins.random_seed, message.pins.now)
    if not message.sql or len(pins.now) != NOW_LENGTH:
        raise MalformedCommand("A statement has no SQL, or nothing that pins its time.")
    return Statement(message.sql, unpack_row(message.parameters, PARAMETERS_MAX), pins)


def _decode_blind_insert(message: pb.Operation, table: Table) -> BlindInsert:
    row, message.new = message.new, b""
    columns, *rest = _decode_blind_insert_head(message.SerializeToString(), table)
    return BlindInsert(table, columns, _values(row, columns, table), *rest)


@lru_cache(maxsize=1024)
def _decode_blind_insert_head(data: bytes, table: Table) -> tuple[Any, ...]:
    message = pb.Operation.FromString(data)
    return (
        _positions(message.columns, table),
        _positions(message.returning, table),
        tuple(message.returning_names),
        _expected(message),
        message.without_key,
    )


def _decode_blind_update(message: pb.Operation, table: Table) -> BlindUpdate:
    changes = _changes(message, table)
    if not changes:
        raise MalformedCommand(f"A blind update of {table.name!r} changes nothing.")
    return BlindUpdate(table, _keys(message, table), changes, _expected(message))


def _decode_blind_delete(message: pb.Operation, table: Table) -> BlindDelete:
    return BlindDelete(table, _keys(message, table), _expected(message))


def _decode_change_where(message: pb.Operation, table: Table) -> ChangeWhere:
    columns = _positions(message.columns, table)
    if message.sql.startswith("SET ") is not bool(columns):
        raise MalformedCommand(f"A change of rows of {table.name!r} does not fit its columns.")
    parameters = unpack_row(message.parameters, PARAMETERS_MAX)
    return ChangeWhere(table, columns, message.sql, parameters, _expected(message))


def _decode_insert_staged(message: pb.Operation, table: Table) -> InsertStaged:
    if len(table.columns) > STAGED_COLUMNS_MAX:
        raise MalformedCommand(f"Rows of {table.name!r} have too many values to be staged.")
    check_staged(message.first, message.rows)
    return InsertStaged(table, message.first, message.rows)


def check_staged(first: int, count: int) -> None:
    """Raise `MalformedCommand` unless `count` staged rows can be numbered from `first`."""
    if not first < first + count <= INTEGER_MAX:
        raise MalformedCommand("A piece has no rows, or their numbers do not fit into 64 bits.")


_DECODERS: dict[int, Callable[[pb.Operation, Table], Operation]] = {
    UPDATE: _decode_update,
    DELETE: _decode_delete,
    READ: _decode_read,
    BLIND_INSERT: _decode_blind_insert,
    BLIND_UPDATE: _decode_blind_update,
    BLIND_DELETE: _decode_blind_delete,
    CHANGE_WHERE: _decode_change_where,
    INSERT_STAGED: _decode_insert_staged,
}
