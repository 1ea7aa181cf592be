"""Turns an INSERT of plain values, or an UPDATE or DELETE by primary key, into blind operations.

A statement qualifies only if its text is exactly what Django writes for plain columns and
placeholders. So no expression, field-specific placeholder or join can be overlooked, whichever
version of Django made the text.

The worker converts the parameters as the driver would. It also converts numeric texts for numeric
columns, because versions of SQLite disagree on the last bit. All other effects of a column's
affinity are left to the applier's SQLite.
"""

from __future__ import annotations

from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any, NamedTuple

from raftdjango.backends.sqlite3.cursor import UnexecutedResult
from raftdjango.entries import BlindDelete, BlindInsert, BlindUpdate
from raftdjango.sql.determinism import is_literal
from raftdjango.sql.quoting import quote
from raftdjango.sql.tokenizer import TokenKind, tokenize
from raftdjango.sql.values import NotBindable, bound_row, fetched_value, to_number, with_numbers

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftdjango.backends.sqlite3.capture.table_specs import TableSpec
    from raftdjango.backends.sqlite3.cursor import UserStatement
    from raftdjango.entries import Row, Table, Verdict

CACHED_STATEMENTS_MAX = 512
"""The size of each table's caches of parsed statements."""


class BlindTable:
    """A table that allows blind writes, with its quoted names and its parsed statements."""

    def __init__(self, spec: TableSpec) -> None:
        self.spec, table = spec, spec.table
        self.quoted_name = quote(table.name)
        self.positions = {quote(name): position for position, name in enumerate(table.columns)}
        """The position of each column, by its quoted name."""
        self.quoted_key = ""
        """The primary key as `"table"."column"`, or empty if it has several columns."""
        if len(table.key) == 1:
            self.quoted_key = f"{self.quoted_name}.{quote(table.columns[table.key[0]])}"
        self.insert_shape = lru_cache(CACHED_STATEMENTS_MAX)(partial(_insert_shape, spec))
        self.change = lru_cache(CACHED_STATEMENTS_MAX)(partial(_parse_change, self))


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


class InsertShape(NamedTuple):
    """What all INSERTs of the same columns into the same table have in common."""

    table: Table
    columns: tuple[int, ...]
    """The positions of the inserted columns in `table.columns`."""
    key: tuple[int, ...]
    """The positions of the primary key among the inserted values."""
    may_lack_key: bool
    """Whether the applier may choose a key in place of NULL, as SQLite would."""
    numeric: tuple[int, ...]
    """The positions of the numeric columns among the inserted values."""


def _insert_shape(spec: TableSpec, names: Sequence[str]) -> InsertShape | None:
    """Return the shape of an INSERT of these columns, or None if it cannot be blind."""
    table = spec.table
    try:
        columns = tuple(table.columns.index(name) for name in names)
        key = tuple(columns.index(position) for position in table.key)
    except ValueError:
        return None
    # A column that is left out must get the same value on every node.
    if not all(is_literal(sql) for name, sql in spec.defaults.items() if name not in names):
        return None
    numeric = tuple(at for at, position in enumerate(columns) if position in spec.numeric)
    # Without AUTOINCREMENT, SQLite reuses the key of a deleted row, which the applier would not.
    return InsertShape(table, columns, key, spec.autoincrement, numeric)


def insert_operation(
    shape: InsertShape, values: Sequence[Any], returning: Sequence[str]
) -> BlindInsert | None:
    """Return the operation that inserts one row and reports the columns named in `returning`."""
    try:
        row = with_numbers(bound_row(values), shape.numeric)
    except NotBindable:
        return None
    columns = shape.columns
    lacks_key = None in map(row.__getitem__, shape.key)
    if lacks_key:
        if not shape.may_lack_key:
            return None
        (key,) = shape.key
        columns, row = columns[:key] + columns[key + 1 :], row[:key] + row[key + 1 :]
    positions, generated = _split_returning(shape.table.columns, *returning)
    return BlindInsert(shape.table, columns, row, positions, generated, None, lacks_key)


@lru_cache(maxsize=1_000)
def _split_returning(
    columns: tuple[str, ...], *names: str
) -> tuple[tuple[int, ...], tuple[str, ...]]:
    """Split `names` into positions in `columns` and the names of generated columns."""
    positions = tuple(columns.index(name) for name in names if name in columns)
    return positions, tuple(name for name in names if name not in columns)


def answer_insert(
    statement: UserStatement, spec: TableSpec, first: BlindInsert, verdict: Verdict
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


def change_by_key(
    table: BlindTable, sql: str, parameters: Sequence[Any]
) -> BlindUpdate | BlindDelete | None:
    """Return the operation for an UPDATE or DELETE of the rows with some keys.

    The SQL is like `UPDATE t SET a = %s, b = NULL WHERE t.key = %s`, or like
    `DELETE FROM t WHERE t.key IN (%s, %s)`.
    """
    change, spec = table.change(sql), table.spec
    if change is None or len(parameters) != change.nulls.count(False) + change.key_count:
        return None
    assigned = iter(parameters)
    numeric = [at for at, position in enumerate(change.positions) if position in spec.numeric]
    try:
        values = bound_row([None if null else next(assigned) for null in change.nulls])
        keys = _keys(spec, parameters[-change.key_count :])
    except NotBindable:
        return None
    if keys is None:
        return None
    changes = tuple(zip(change.positions, with_numbers(values, numeric), strict=True))
    return BlindUpdate(spec.table, keys, changes) if changes else BlindDelete(spec.table, keys)


def _parse_change(table: BlindTable, sql: str) -> _ByKey | None:
    head, _, where = sql.partition(" WHERE ")
    key_count, prefix = _key_count(table, where), f"UPDATE {table.quoted_name} SET "
    if key_count and head == f"DELETE FROM {table.quoted_name}":
        return _ByKey((), (), key_count)
    if not key_count or not head.startswith(prefix):
        return None
    positions: list[int] = []
    nulls: list[bool] = []
    for assignment in head[len(prefix) :].split(", "):
        column, _, value = assignment.partition(" = ")
        position = table.positions.get(column)
        if position is None or value not in {"%s", "NULL"}:
            return None
        if position in table.spec.table.key or position in positions:
            return None
        positions.append(position)
        nulls.append(value == "NULL")
    return _ByKey(tuple(positions), tuple(nulls), key_count)


def _key_count(table: BlindTable, where: str) -> int:
    """Return the number of keys in `key = %s` or `key IN (%s, %s)`, or 0 for another condition."""
    if not table.quoted_key:
        return 0
    if where == f"{table.quoted_key} = %s":
        return 1
    count = where.count("%s")
    return count if where == f"{table.quoted_key} IN ({_placeholders(count)})" else 0


def _keys(spec: TableSpec, parameters: Sequence[Any]) -> tuple[Row, ...] | None:
    """Return the distinct keys, or None if the applier might count other rows than SQLite would."""
    values = bound_row(parameters)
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
