"""Turns an INSERT of plain values, or an UPDATE or DELETE by primary key, into blind operations.

A statement qualifies only if its text is exactly what Django writes for plain columns and
placeholders. So no expression, field-specific placeholder or join can be overlooked, whichever
version of Django made the text.

The worker converts the parameters as the driver would. It also converts numeric texts for numeric
columns, because versions of SQLite disagree on the last bit. All other effects of a column's
affinity are left to the applier's SQLite.
"""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING, Any, NamedTuple

from raftdjango.entries import BlindDelete, BlindInsert, BlindUpdate, ChangeWhere
from raftdjango.sql.determinism import is_literal
from raftdjango.sql.quoting import quote
from raftdjango.sql.tokenizer import TokenKind, tokenize
from raftdjango.sql.values import (
    NotBindable,
    bound_row,
    to_number,
    with_numbers,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from raftdjango.backends.sqlite3.capture.table_specs import TableSpec
    from raftdjango.entries import Row, Table

BlindOperation = BlindInsert | BlindUpdate | BlindDelete | ChangeWhere
CACHED_STATEMENTS_MAX, CACHED_SQL_LENGTH_MAX = 512, 1_000
"""The limits of each table's cache of parsed statements."""


class BlindTable:
    """A table that allows blind writes, with its quoted names and its parsed statements."""

    __slots__ = ("_shapes", "_statements", "positions", "quoted_key", "quoted_name", "spec")

    def __init__(self, spec: TableSpec) -> None:
        self.spec, table = spec, spec.table
        self.quoted_name = quote(table.name)
        self.positions = {quote(name): position for position, name in enumerate(table.columns)}
        """The position of each column, by its quoted name."""
        self.quoted_key = ""
        """The primary key as `"table"."column"`, or empty if it has several columns."""
        if len(table.key) == 1:
            self.quoted_key = f"{self.quoted_name}.{quote(table.columns[table.key[0]])}"
        self._statements: dict[str, _ByKey | None] = {}
        self._shapes: dict[tuple[str, ...], InsertShape | None] = {}

    def insert_shape(self, names: tuple[str, ...]) -> InsertShape | None:
        """Return the shape of an INSERT of these columns, or None if it cannot be blind."""
        if names not in self._shapes:
            if len(self._shapes) >= CACHED_STATEMENTS_MAX:
                self._shapes.clear()
            self._shapes[names] = _insert_shape(self.spec, names)
        return self._shapes[names]

    def parsed(self, sql: str, parse: Callable[[BlindTable, str], _ByKey | None]) -> _ByKey | None:
        """Return `parse(self, sql)`, from the cache if possible."""
        try:
            return self._statements[sql]
        except KeyError:
            statement = parse(self, sql)
            if len(self._statements) >= CACHED_STATEMENTS_MAX:
                self._statements.clear()
            if len(sql) <= CACHED_SQL_LENGTH_MAX:
                self._statements[sql] = statement
            return statement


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


# UPDATE and DELETE -------------------------------------------------------------------------------


class _ByKey(NamedTuple):
    """A parsed UPDATE or DELETE by primary key."""

    positions: tuple[int, ...]
    """The positions of the columns that an UPDATE sets."""
    nulls: tuple[bool, ...]
    """For each of those columns, whether the text sets it to NULL and not to a parameter."""
    key_count: int
    """The number of keys, which are the last parameters."""


def update_operation(table: BlindTable, sql: str, parameters: Sequence[Any]) -> BlindUpdate | None:
    """Return the operation for SQL like `UPDATE t SET a = %s, b = NULL WHERE t.key = %s`."""
    update, spec = table.parsed(sql, _parse_update), table.spec
    if update is None or len(parameters) != update.nulls.count(False) + update.key_count:
        return None
    assigned = iter(parameters)
    numeric = [at for at, position in enumerate(update.positions) if position in spec.numeric]
    try:
        values = bound_row([None if null else next(assigned) for null in update.nulls])
        keys = _keys(spec, parameters[-update.key_count :])
    except NotBindable:
        return None
    changes = tuple(zip(update.positions, with_numbers(values, numeric), strict=True))
    return None if keys is None else BlindUpdate(spec.table, keys, changes)


def delete_operation(table: BlindTable, sql: str, parameters: Sequence[Any]) -> BlindDelete | None:
    """Return the operation for SQL like `DELETE FROM t WHERE t.key IN (%s, %s)`."""
    delete = table.parsed(sql, _parse_delete)
    if delete is None or len(parameters) != delete.key_count:
        return None
    try:
        keys = _keys(table.spec, parameters)
    except NotBindable:
        return None
    return None if keys is None else BlindDelete(table.spec.table, keys)


def _parse_update(table: BlindTable, sql: str) -> _ByKey | None:
    head, _, where = sql.partition(" WHERE ")
    prefix = f"UPDATE {table.quoted_name} SET "
    if not head.startswith(prefix):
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
    key_count = _key_count(table, where)
    return _ByKey(tuple(positions), tuple(nulls), key_count) if key_count else None


def _parse_delete(table: BlindTable, sql: str) -> _ByKey | None:
    head, _, where = sql.partition(" WHERE ")
    key_count = _key_count(table, where) if head == f"DELETE FROM {table.quoted_name}" else 0
    return _ByKey((), (), key_count) if key_count else None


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
