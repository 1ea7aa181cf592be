"""Encode and decode the operations of a write-set."""

from __future__ import annotations

from functools import lru_cache
from itertools import groupby, repeat
from operator import attrgetter, itemgetter
from typing import TYPE_CHECKING, Any

from raftdjango.formats.entries import entry_pb2 as pb
from raftdjango.formats.entries.commands import (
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
from raftdjango.formats.entries.errors import MalformedCommand
from raftdjango.formats.entries.rows import (
    DIGEST_BYTES,
    PARAMETERS_MAX,
    iterate_batches,
    pack_row,
    pack_rows,
    unpack_row,
    unpack_rows,
)
from raftdjango.formats.sql.values import INTEGER_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from raftdjango.formats.sql.values import Row, Value

# These constants are cached here because an attribute lookup on the generated class takes almost as
# long as encoding a row.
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
RUN_LENGTH_MIN = 500
"""Minimum number of operations to encode as a run.

A run is a sequence of consecutive operations of the same kind on the same table and columns.
Encoding a run as a single message is three times as fast as encoding each operation separately.
"""
_HEADER_FIELDS = ("columns", "returning", "returning_names", "expected_rows", "without_key")
"""The `BlindInsert` fields that have the same values for all inserts of a model.

The corresponding protobuf fields have the same names.
"""
_get_header_fields = attrgetter(*_HEADER_FIELDS)
_get_value = itemgetter(1)
NOW_LENGTH = len("2026-01-01 00:00:00.000")


def encode_all(
    operations: Sequence[Operation],
    message: pb.WriteSet,
    positions_by_table: dict[Table, int],
    *,
    run_length_min: int | None,
) -> None:
    """Append operations to `message`, and add their tables to `positions_by_table`.

    `run_length_min` is the minimum length of a run, or None if the cluster's format version does
    not support runs.
    """
    groups: Iterable[Sequence[Operation]]
    if run_length_min and len(operations) >= run_length_min:
        groups = _group_into_runs(operations, run_length_min)
    else:
        groups = zip(operations)  # Put each operation in a group of its own.
    encoded_operations = message.operations
    for group in groups:
        encoded = encoded_operations.add()
        if len(group) > 1:
            _encode_run(group, encoded)
        else:
            _ENCODERS[type(group[0])](group[0], encoded)
        table = getattr(group[0], "table", None)
        if table is not None:
            position = positions_by_table.setdefault(table, len(positions_by_table))
            if position:
                encoded.table = position


def decode_all(messages: Iterable[pb.Operation], tables: Sequence[Table]) -> Iterator[Operation]:
    """Decode operations lazily. Raise `MalformedCommand` on reaching an invalid message."""
    for message in messages:
        if message.rows and message.kind != INSERT_STAGED:
            yield from _decode_run(message, tables)
        else:
            yield _decode(message, tables)


def _group_into_runs(
    operations: Sequence[Operation], run_length_min: int
) -> Iterator[Sequence[Operation]]:
    """Split the operations into groups, each of which is either a run or a single operation."""
    for kind, same_kind in groupby(operations, type):
        for _, run in groupby(same_kind, _RUN_KEYS.get(kind, type)):
            candidates = list(run)
            if kind in _RUN_KINDS and len(candidates) >= run_length_min:
                yield candidates
            else:
                yield from zip(candidates)


def _update_run_key(operation: Update) -> tuple[Any, ...]:
    return operation.table, *dict(operation.changes)


def _encode_run(run: Sequence[Any], message: pb.Operation) -> None:
    """Write a run of operations into `message`. The caller sets `message.table`."""
    first = run[0]
    message.kind = _RUN_KINDS[type(first)]
    message.rows = len(run)
    if isinstance(first, Insert):
        message.new = pack_rows([operation.row for operation in run])
        return
    message.key = pack_rows([operation.key for operation in run])
    message.before = b"".join([operation.before for operation in run])
    if isinstance(first, Update) and first.changes:
        message.columns.extend([position for position, _ in first.changes])
        message.new = pack_rows([[*map(_get_value, operation.changes)] for operation in run])


def _decode_run(message: pb.Operation, tables: Sequence[Table]) -> Iterator[Operation]:
    """Decode a run lazily, because it may contain millions of operations."""
    if message.table >= len(tables) or message.kind not in _RUN_KINDS.values():
        raise MalformedCommand("A batch of operations has an unsupported kind or an unknown table.")
    table = tables[message.table]
    columns = _decode_positions(message.columns, table)
    if message.kind == INSERT:
        rows = _decode_run_rows(message.new, message.rows, len(table.columns), table)
        return map(Insert, repeat(table), rows)
    return _decode_update_or_delete_run(message, table, columns)


def _decode_update_or_delete_run(
    message: pb.Operation, table: Table, columns: tuple[int, ...]
) -> Iterator[Operation]:
    kind = message.kind
    count = message.rows
    keys = _decode_run_rows(message.key, count, len(table.key), table)
    before = message.before
    if len(before) != DIGEST_BYTES * count:
        raise MalformedCommand(
            f"A batch of operations on table {table.name!r} does not have exactly one "
            "before-image digest per row."
        )
    digests = (
        before[offset : offset + DIGEST_BYTES] for offset in range(0, len(before), DIGEST_BYTES)
    )
    new_rows: Iterator[Row]
    if message.new or (kind == UPDATE and columns):
        width = len(columns) if kind == UPDATE else len(table.columns)
        new_rows = _decode_run_rows(message.new, count, width, table)
    else:
        new_rows = repeat((), count)
    # Parsing the `strict` argument for each row would take as long as building the operation.
    changes = map(tuple, map(zip, repeat(columns), new_rows))
    for key, digest, row_changes in zip(keys, digests, changes, strict=True):
        if kind == DELETE:
            yield Delete(table, key, digest)
        else:
            yield Update(table, key, digest, row_changes)


def _decode_run_rows(data: bytes, count: int, width: int, table: Table) -> Iterator[Row]:
    """Yield exactly `count` rows of `width` values each, or raise `MalformedCommand`."""
    remaining = count
    for rows in iterate_batches(data, width):
        if set(map(len, rows)) != {width}:
            raise MalformedCommand(f"A row for table {table.name!r} has too few values.")
        remaining -= len(rows)
        if remaining < 0:
            break
        yield from rows
    if remaining:
        raise MalformedCommand(
            f"The number of rows for table {table.name!r} does not match the declared count."
        )


def _decode(message: pb.Operation, tables: Sequence[Table]) -> Operation:
    """Return the operation in `message`, or raise `MalformedCommand`."""
    kind = message.kind
    if kind == STATEMENT:
        return _decode_statement(message)
    if message.table >= len(tables):
        raise MalformedCommand("An operation refers to a table that the write-set does not list.")
    table = tables[message.table]
    if kind == INSERT:
        row = unpack_row(message.new, len(table.columns))
        if len(row) != len(table.columns):
            raise MalformedCommand(
                f"A row for table {table.name!r} has the wrong number of values: {len(row)}."
            )
        return Insert(table, row)
    decoder = _DECODERS.get(kind)
    if decoder is None:
        raise MalformedCommand(
            f"Operation kind {kind} is unknown to this release of raftdjango. "
            "The entry may have been written by a newer release. Upgrade this node."
        )
    return decoder(message, table)


# Encoding ---------------------------------------------------------------------------------------


def _encode_insert(operation: Insert, message: pb.Operation) -> None:
    message.kind = INSERT
    if len(operation.row) != len(operation.table.columns):
        raise ValueError(
            f"A row for table {operation.table.name!r} has the wrong number of values: "
            f"{len(operation.row)}."
        )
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
    message.MergeFromString(_encode_blind_insert_header(*_get_header_fields(operation)))
    message.new = pack_row(operation.values)


@lru_cache(maxsize=1024)
def _encode_blind_insert_header(*values: Any) -> bytes:
    """Encode the `_HEADER_FIELDS` of a blind insert. The result is cached for each model."""
    fields = dict(zip(_HEADER_FIELDS, values, strict=True))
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
    message.kind = INSERT_STAGED
    message.first = operation.first
    message.rows = operation.count


_RUN_KINDS: dict[type, pb.Operation.Kind] = {Insert: INSERT, Update: UPDATE, Delete: DELETE}
_RUN_KEYS: dict[type, Callable[[Any], object]] = {
    Insert: attrgetter("table"),
    Update: _update_run_key,
    Delete: attrgetter("table"),
}
"""For each kind, a function whose result is equal for operations that can form a run."""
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


def _decode_key(message: pb.Operation, table: Table) -> Row:
    key = unpack_row(message.key, len(table.key))
    if len(key) != len(table.key):
        raise MalformedCommand(
            f"A primary key for table {table.name!r} has the wrong number of values: {len(key)}."
        )
    return key


def _decode_keys(message: pb.Operation, table: Table) -> tuple[Row, ...]:
    keys = unpack_rows(message.key, len(table.key))
    if any(len(key) != len(table.key) for key in keys):
        raise MalformedCommand(f"A primary key for table {table.name!r} has too few values.")
    return keys


def _decode_before_image(message: pb.Operation, *, may_be_empty: bool = False) -> bytes:
    before = message.before
    if len(before) != DIGEST_BYTES and not (may_be_empty and not before):
        raise MalformedCommand(
            f"A before-image digest has {len(before)} bytes instead of {DIGEST_BYTES}."
        )
    return before


def _decode_positions(repeated: Sequence[int], table: Table) -> tuple[int, ...]:
    # Slicing is faster than iterating over a repeated field because iteration ends by raising
    # an exception.
    positions = tuple(repeated[:])
    if positions and (
        max(positions) >= len(table.columns) or len(set(positions)) != len(positions)
    ):
        raise MalformedCommand(
            f"An operation on table {table.name!r} refers to a duplicate or nonexistent column."
        )
    return positions


def _decode_values(data: bytes, columns: tuple[int, ...], table: Table) -> Row:
    if not columns and not data:
        return ()
    values = unpack_row(data, len(columns))
    if len(values) != len(columns):
        raise MalformedCommand(
            f"An operation on table {table.name!r} has different numbers of columns and values."
        )
    return values


def _decode_changes(message: pb.Operation, table: Table) -> tuple[tuple[int, Value], ...]:
    columns = _decode_positions(message.columns, table)
    return tuple(zip(columns, _decode_values(message.new, columns, table), strict=True))


def _decode_expected_rows(message: pb.Operation) -> int | None:
    if not message.HasField("expected_rows"):
        return None
    if message.expected_rows > INTEGER_MAX:
        raise MalformedCommand("The expected row count of an operation is out of range.")
    return message.expected_rows


def _decode_update(message: pb.Operation, table: Table) -> Update:
    return Update(
        table,
        _decode_key(message, table),
        _decode_before_image(message),
        _decode_changes(message, table),
    )


def _decode_delete(message: pb.Operation, table: Table) -> Delete:
    return Delete(table, _decode_key(message, table), _decode_before_image(message))


def _decode_read(message: pb.Operation, table: Table) -> ValidatedRead:
    return ValidatedRead(
        table, _decode_key(message, table), _decode_before_image(message, may_be_empty=True)
    )


def _decode_statement(message: pb.Operation) -> Statement:
    pins = Pins(message.pins.random_seed, message.pins.now)
    if not message.sql or len(pins.now) != NOW_LENGTH:
        raise MalformedCommand(
            "A statement is missing its SQL text or does not have a valid timestamp."
        )
    return Statement(message.sql, unpack_row(message.parameters, PARAMETERS_MAX), pins)


def _decode_blind_insert(message: pb.Operation, table: Table) -> BlindInsert:
    row = message.new
    message.new = b""  # Clear the row so that the message can be used as a cache key.
    columns, *other_fields = _decode_blind_insert_header(message.SerializeToString(), table)
    return BlindInsert(table, columns, _decode_values(row, columns, table), *other_fields)


@lru_cache(maxsize=1024)
def _decode_blind_insert_header(data: bytes, table: Table) -> tuple[Any, ...]:
    message = pb.Operation.FromString(data)
    return (
        _decode_positions(message.columns, table),
        _decode_positions(message.returning, table),
        tuple(message.returning_names),
        _decode_expected_rows(message),
        message.without_key,
    )


def _decode_blind_update(message: pb.Operation, table: Table) -> BlindUpdate:
    changes = _decode_changes(message, table)
    if not changes:
        raise MalformedCommand(
            f"A blind update of table {table.name!r} does not change any columns."
        )
    return BlindUpdate(table, _decode_keys(message, table), changes, _decode_expected_rows(message))


def _decode_blind_delete(message: pb.Operation, table: Table) -> BlindDelete:
    return BlindDelete(table, _decode_keys(message, table), _decode_expected_rows(message))


def _decode_change_where(message: pb.Operation, table: Table) -> ChangeWhere:
    columns = _decode_positions(message.columns, table)
    if message.sql.startswith("SET ") is not bool(columns):
        raise MalformedCommand(
            f"The SQL of a conditional update or delete on table {table.name!r} does not match "
            "the operation's column list."
        )
    parameters = unpack_row(message.parameters, PARAMETERS_MAX)
    return ChangeWhere(table, columns, message.sql, parameters, _decode_expected_rows(message))


def _decode_insert_staged(message: pb.Operation, table: Table) -> InsertStaged:
    if len(table.columns) > STAGED_COLUMNS_MAX:
        raise MalformedCommand(f"Table {table.name!r} has too many columns for a staged insert.")
    check_staged(message.first, message.rows)
    return InsertStaged(table, message.first, message.rows)


def check_staged(first: int, count: int) -> None:
    """Raise `MalformedCommand` unless `count` staged rows can be numbered from `first`."""
    if not first < first + count <= INTEGER_MAX:
        raise MalformedCommand(
            "A range of staged rows is empty, or its row numbers do not fit in 64 bits."
        )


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
