"""Turns an INSERT of plain values, or an UPDATE or DELETE by primary key, into blind operations.

A statement qualifies only if its text is exactly what Django writes for plain columns and
placeholders. So no expression, field-specific placeholder or join can be overlooked, whichever
version of Django made the text.

The worker converts numeric texts for numeric columns, because versions of SQLite disagree on the
last bit. All other effects of a column's affinity are left to the applier's SQLite.
"""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING, Any, NamedTuple

from raftdjango.backends.sqlite3.cursor import UnexecutedResult
from raftdjango.entries import BlindDelete, BlindInsert, BlindUpdate
from raftdjango.sql.determinism import is_literal
from raftdjango.sql.quoting import quote
from raftdjango.sql.tokenizer import TokenKind, tokenize
from raftdjango.sql.values import fetched_value, to_number, with_numbers

if TYPE_CHECKING:
    from raftdjango.backends.sqlite3.capture.table_specs import TableSpec
    from raftdjango.backends.sqlite3.cursor import UserStatement
    from raftdjango.entries import ApplyResult, Row


# INSERT ------------------------------------------------------------------------------------------


class PlainInsert(NamedTuple):
    """An INSERT whose values are all parameters."""

    table: str
    columns: tuple[str, ...]
    rows: int
    returning: tuple[str, ...]


@lru_cache(maxsize=256)
def read_insert(sql: str) -> PlainInsert | None:
    """Parse an INSERT as Django writes it for plain values; return None for any other statement."""
    # The list of values may be huge, so it is compared with the expected text and not tokenized.
    head, _, rest = sql.partition(") VALUES ")
    values, _, tail = rest.partition(" RETURNING ")
    names = _quoted_names(head) if values and head.startswith("INSERT INTO ") else ()
    if len(names) < 2:
        return None
    table, columns, returning = names[0], names[1:], _quoted_names(tail)[1::2]
    row = f"({_placeholders(len(columns))})"
    rows = len(f"{values}, ") // len(f"{row}, ")
    expected = f"INSERT INTO {quote(table)} ({', '.join(map(quote, columns))}) VALUES "
    expected += ", ".join([row] * rows)
    if returning:
        expected += " RETURNING " + ", ".join(f"{quote(table)}.{quote(name)}" for name in returning)
    if sql != expected or len(set(columns)) != len(columns):
        return None
    return PlainInsert(table, columns, rows, returning)


def _quoted_names(sql: str) -> tuple[str, ...]:
    return tuple([token.unquoted for token in tokenize(sql) if token.kind is TokenKind.QUOTED_NAME])


def _placeholders(count: int) -> str:
    return ", ".join(["%s"] * count)


class _Shape(NamedTuple):
    """What all INSERTs of the same columns into the same table have in common."""

    columns: tuple[int, ...]
    """The positions of the inserted columns in the table."""
    key: tuple[int, ...]
    """The positions of the primary key among the inserted values."""
    numeric: tuple[int, ...]
    """The positions of the numeric columns among the inserted values."""
    reported: tuple[tuple[int, ...], tuple[str, ...]]
    """What the verdict must report: columns by their positions, and generated ones by name."""


@lru_cache(maxsize=1024)
def _shape(spec: TableSpec, names: tuple[str, ...], returning: tuple[str, ...]) -> _Shape | None:
    """Return the shape of an INSERT of these columns, or None if it cannot be blind."""
    declared = spec.table.columns
    try:
        columns = tuple(map(declared.index, names))
        key = tuple(map(columns.index, spec.table.key))
    except ValueError:
        return None
    # A column that is left out must get the same value on every node.
    is_same = all(is_literal(sql) for name, sql in spec.defaults.items() if name not in names)
    if not (is_same and spec.types.keys() >= set(returning)):
        return None
    numeric = tuple(at for at, position in enumerate(columns) if position in spec.numeric)
    asked = dict.fromkeys(filter(None, (*returning, spec.rowid_key)))
    stored = tuple(declared.index(name) for name in asked if name in declared)
    return _Shape(columns, key, numeric, (stored, tuple(n for n in asked if n not in declared)))


def inserts(spec: TableSpec, insert: PlainInsert, values: Row) -> tuple[BlindInsert, ...] | None:
    """Return an operation for each row of the INSERT."""
    shape, width = _shape(spec, insert.columns, insert.returning), len(insert.columns)
    if shape is None or len(values) != insert.rows * width:
        return None
    operations = []
    for start in range(0, len(values), width):
        columns, row = shape.columns, with_numbers(values[start : start + width], shape.numeric)
        if lacks_key := None in map(row.__getitem__, shape.key):
            if not spec.autoincrement:
                return None  # SQLite reuses the key of a deleted row, which the applier would not.
            (key,) = shape.key
            columns, row = columns[:key] + columns[key + 1 :], row[:key] + row[key + 1 :]
        operations.append(BlindInsert(spec.table, columns, row, *shape.reported, None, lacks_key))
    return tuple(operations)


def answer_insert(
    statement: UserStatement, spec: TableSpec, first: BlindInsert, verdict: ApplyResult
) -> None:
    """Give the cursor the row count, key and rows that SQLite would have given."""
    insert = read_insert(statement.sql)
    assert insert is not None
    names = [*(first.table.columns[place] for place in first.returning), *first.returning_names]
    stored = [dict(zip(names, row, strict=True)) for row in verdict.rows]
    rows = [
        tuple(fetched_value(row[name], spec.types[name]) for name in insert.returning)
        for row in stored
    ]
    key: Any = stored[-1].get(spec.rowid_key or "") if stored else None
    answer = UnexecutedResult(insert.rows, key, insert.returning)
    statement.cursor.answer_unexecuted(answer, rows if insert.returning else None)


# UPDATE and DELETE -------------------------------------------------------------------------------


class _ByKey(NamedTuple):
    """A parsed UPDATE or DELETE by primary key."""

    positions: tuple[int, ...]
    """The positions of the columns that an UPDATE sets."""
    nulls: tuple[bool, ...]
    """For each of those columns, whether the text sets it to NULL and not to a parameter."""
    key_count: int
    """The number of keys, which are the last parameters."""


def change_by_key(spec: TableSpec, sql: str, parameters: Row) -> BlindUpdate | BlindDelete | None:
    """Return the operation for an UPDATE or DELETE of the rows with some keys.

    The SQL is like `UPDATE t SET a = %s, b = NULL WHERE t.key = %s`, or like
    `DELETE FROM t WHERE t.key IN (%s, %s)`.
    """
    change = _parse_change(spec, sql)
    if change is None or len(parameters) != change.nulls.count(False) + change.key_count:
        return None
    if (keys := _keys(spec, parameters[-change.key_count :])) is None:
        return None
    assigned = iter(parameters)
    values = tuple([None if null else next(assigned) for null in change.nulls])
    numeric = [at for at, position in enumerate(change.positions) if position in spec.numeric]
    changes = tuple(zip(change.positions, with_numbers(values, numeric), strict=True))
    return BlindUpdate(spec.table, keys, changes) if changes else BlindDelete(spec.table, keys)


@lru_cache(maxsize=1024)
def _parse_change(spec: TableSpec, sql: str) -> _ByKey | None:
    table, (head, _, where) = quote(spec.name), sql.partition(" WHERE ")
    key, key_count = f"{table}.{quote(spec.table.columns[spec.table.key[0]])}", where.count("%s")
    by_key = f"{key} = %s", f"{key} IN ({_placeholders(key_count)})"
    if len(spec.table.key) > 1 or not key_count or where not in by_key:
        return None
    if head == f"DELETE FROM {table}":
        return _ByKey((), (), key_count)
    if not head.startswith(prefix := f"UPDATE {table} SET "):
        return None
    positions: list[int] = []
    nulls: list[bool] = []
    for assignment in head[len(prefix) :].split(", "):
        column, _, value = assignment.partition(" = ")
        position = spec.positions.get(column)
        if position is None or value not in {"%s", "NULL"}:
            return None
        if position in spec.table.key or position in positions:
            return None
        positions.append(position)
        nulls.append(value == "NULL")
    return _ByKey(tuple(positions), tuple(nulls), key_count)


def _keys(spec: TableSpec, values: Row) -> tuple[Row, ...] | None:
    """Return the distinct keys, or None if the applier might count other rows than SQLite would."""
    if spec.table.key[0] in spec.numeric:
        values = tuple(map(to_number, values))
    elif len(set(map(type, values))) > 1:
        return None  # In a text column, 1 and "1" name the same row.
    keys = dict.fromkeys(values)
    if None in keys:
        return None  # `= NULL` matches no row, but an operation's key can.
    texts = [key.lower().rstrip() for key in keys if type(key) is str]
    if len(set(texts)) < len(texts):
        return None  # Under the column's collation, two of the texts may name the same row.
    return tuple((key,) for key in keys)
