"""Statements that need no local execution: they name rows and literal values, nothing else.

Django makes the SQL as ever, and this module reads it: a statement may go blind exactly when
its text consists of columns and placeholders in the one shape that each kind has.  So no expression,
no field's own placeholder and no join can be overlooked, whatever Django version made the text.  The
parameters are turned into SQLite storage classes as the driver would, and texts that numeric columns make
numbers of into these numbers: versions of SQLite do not agree on the last bit.  Any other affinity is applied
by SQLite when the applier executes the operation.
"""

from __future__ import annotations

import re
import sqlite3
from functools import lru_cache
from typing import TYPE_CHECKING, Any, NamedTuple

from raftdjango.backends.sqlite3.capture.tables import quote
from raftdjango.entries import BlindDelete, BlindInsert, BlindUpdate, ChangeWhere
from raftdjango.sql.determinism import is_number
from raftdjango.sql.pinning import builtin

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from raftdjango.backends.sqlite3.capture.tables import TableSpec
    from raftdjango.entries import Row, Table, Value

BlindOperation = BlindInsert | BlindUpdate | BlindDelete | ChangeWhere
INTEGER_MIN, INTEGER_MAX = -(2**63), 2**63 - 1
_EXACT = frozenset({type(None), str, bytes})
NUMERIC, REAL, OTHER = "numeric", "real", "other"
TEXTS_MAX, TEXT_LENGTH_MAX = 512, 1_000
"""Statements remembered per table."""
_CONSTANT_DEFAULT = re.compile(
    r"(NULL|TRUE|FALSE|[+-]?\s*(\d+(\.\d*)?|\.\d+)(E[+-]?\d+)?|0X[0-9A-F]+|X?'([^']|'')*')",
    re.IGNORECASE,
)
NAME = r'"(?:[^"]|"")++"'
_INSERT = re.compile(
    rf"INSERT INTO (?P<table>{NAME}) \((?P<columns>{NAME}(?:, {NAME})*+)\) VALUES "
    rf"(?P<rows>(?P<row>\(%s(?:, %s)*+\))(?:, (?P=row))*+)"
    rf"(?P<returning> RETURNING (?P=table)\.{NAME}(?:, (?P=table)\.{NAME})*+)?"
)


class Insert(NamedTuple):
    """An INSERT whose values are all parameters."""

    table: str
    columns: tuple[str, ...]
    rows: int
    returning: tuple[str, ...]


@lru_cache(maxsize=256)
def read_insert(sql: str) -> Insert | None:
    """Read an INSERT as Django writes it for plain values; None for any other statement."""
    found = _INSERT.fullmatch(sql)
    if found is None:
        return None
    columns = names_in(found["columns"])
    if len(set(columns)) != len(columns) or found["row"].count("%s") != len(columns):
        return None
    returning = names_in(found["returning"] or "")[1::2]
    return Insert(names_in(found["table"])[0], columns, found["rows"].count("("), returning)


def names_in(sql: str) -> tuple[str, ...]:
    """The quoted names in a text, without their quotes."""
    return tuple(name[1:-1].replace('""', '"') for name in re.findall(NAME, sql))


def converter(declared_type: str) -> Callable[[bytes], Any] | None:
    """The function that the driver applies to the values of a column of that type."""
    return sqlite3.converters.get(declared_type.partition(" ")[0].partition("(")[0])


def size_of(values: Any) -> int:
    """About how many bytes the values take in an entry."""
    return len(values) + sum([len(each) for each in values if type(each) in {str, bytes}])


class NotLiteral(Exception):
    """A value that the driver would refuse or that only it can convert."""


def storage_row(values: Sequence[Any]) -> Row:
    """The values as the driver would bind them."""
    return tuple(
        [
            value
            if type(value) in _EXACT
            or (type(value) is int and INTEGER_MIN <= value <= INTEGER_MAX)
            or (type(value) is float and value == value)
            else _storage(value)
            for value in values
        ]
    )


def _storage(value: Any) -> Value:
    kind = type(value)
    if kind is not int and kind is not float:
        value = sqlite3.adapt(value, sqlite3.PrepareProtocol, value)
    if isinstance(value, int):
        if not INTEGER_MIN <= value <= INTEGER_MAX:
            raise NotLiteral
        return int(value)
    if isinstance(value, float):
        # SQLite stores a NaN as NULL.
        return float(value) if value == value else None
    if isinstance(value, str):
        return str.__str__(value)
    if value is None:
        return None
    if isinstance(value, (bytes, bytearray, memoryview)):
        return bytes(value)
    raise NotLiteral


def numbers_in(row: Row, places: Sequence[int]) -> Row:
    """The row with numbers for the texts at these places that look like some."""
    values = list(row)
    for at in places:
        if type(value := row[at]) is str and is_number(value):
            values[at] = _number(value)
    return tuple(values)


@lru_cache(maxsize=10_000)
def _number(text: str) -> Value:
    """What SQLite here makes of it, so that a comparison with the same text finds it here."""
    value: Value = builtin().execute("SELECT CAST(? AS NUMERIC)", (text,)).fetchone()[0]
    return value or 0  # Newer versions keep the sign of -0.0.


class InsertShape(NamedTuple):
    """What is known of INSERTs of the same columns into the same table."""

    table: Table
    columns: tuple[int, ...]
    """Positions in `table.columns`."""
    key: tuple[int, ...]
    """Where the values of the primary key are among those of `columns`."""
    may_lack_key: bool = False
    """Whether SQLite would choose a key in place of NULL, so that the applier can."""
    numeric: tuple[int, ...] = ()
    """Where the values of numeric columns are."""


def _insert_shape(spec: TableSpec, names: Sequence[str]) -> InsertShape | None:
    table = spec.table
    try:
        columns = tuple(table.columns.index(name) for name in names)
        key = tuple(columns.index(place) for place in table.key)
    except ValueError:
        return None
    if not all(
        _is_constant(default) for name, default in spec.defaults.items() if name not in names
    ):
        return None
    numeric = tuple(at for at, place in enumerate(columns) if place in spec.numeric)
    # Without AUTOINCREMENT, SQLite gives a deleted row's key again, and the applier would not.
    return InsertShape(table, columns, key, spec.autoincrement, numeric)


def insert_operation(
    shape: InsertShape, values: Sequence[Any], returning: Sequence[str]
) -> BlindInsert | None:
    """One row of an INSERT."""
    try:
        row = numbers_in(storage_row(values), shape.numeric)
    except NotLiteral:
        return None
    columns = shape.columns
    lacks_key = None in map(row.__getitem__, shape.key)
    if lacks_key:
        if not shape.may_lack_key:
            return None
        (key,) = shape.key
        columns, row = columns[:key] + columns[key + 1 :], row[:key] + row[key + 1 :]
    places, names = _split(shape.table.columns, *returning)
    return BlindInsert(shape.table, columns, row, places, names, None, lacks_key)


@lru_cache(maxsize=1_000)
def _split(columns: tuple[str, ...], *names: str) -> tuple[tuple[int, ...], tuple[str, ...]]:
    """The columns to answer: those that travel by position, generated ones by name."""
    places = tuple(columns.index(name) for name in names if name in columns)
    return places, tuple(name for name in names if name not in columns)


class ByKey(NamedTuple):
    """An UPDATE or DELETE by key, as read from its text."""

    places: tuple[int, ...]
    """Columns that an UPDATE changes."""
    nulls: tuple[bool, ...]
    """Which of them are set to NULL in the text itself; the others have a parameter each."""
    keys: int
    """How many parameters are keys: the last ones."""


def update_operation(quoted: Quoted, sql: str, parameters: Sequence[Any]) -> BlindUpdate | None:
    """`UPDATE t SET a = %s, b = NULL WHERE t.key = %s`, read back into its parts."""
    read = quoted.read(sql, _read_update)
    if read is None or len(parameters) != read.nulls.count(False) + read.keys:
        return None
    given = len(parameters) - read.keys
    rest = iter(parameters[:given])
    try:
        values = storage_row([None if null else next(rest) for null in read.nulls])
        numeric = [at for at, place in enumerate(read.places) if place in quoted.numeric]
        values = numbers_in(values, numeric)
        keys = _keys(quoted, parameters[given:])
    except NotLiteral:
        return None
    if keys is None:
        return None
    return BlindUpdate(quoted.source, keys, tuple(zip(read.places, values, strict=True)))


def delete_operation(quoted: Quoted, sql: str, parameters: Sequence[Any]) -> BlindDelete | None:
    """`DELETE FROM t WHERE t.key IN (%s, %s)`, read back into its parts."""
    read = quoted.read(sql, _read_delete)
    if read is None or len(parameters) != read.keys:
        return None
    try:
        keys = _keys(quoted, parameters)
    except NotLiteral:
        return None
    return BlindDelete(quoted.source, keys) if keys is not None else None


class Quoted:
    """How a table's names stand in SQL text, and what was read in texts so far."""

    __slots__ = ("_shapes", "_texts", "key", "numeric", "positions", "source", "spec", "table")

    def __init__(self, spec: TableSpec) -> None:
        self.source = table = spec.table
        self.spec = spec
        self.numeric = spec.numeric
        self.table = quote(table.name)
        self.positions = {quote(name): place for place, name in enumerate(table.columns)}
        self.key = ""
        """The key column, qualified; empty where a key has several."""
        if len(table.key) == 1:
            self.key = f"{self.table}.{quote(table.columns[table.key[0]])}"
        self._texts: dict[str, ByKey | None] = {}
        self._shapes: dict[tuple[str, ...], InsertShape | None] = {}

    def insert_shape(self, names: tuple[str, ...]) -> InsertShape | None:
        """The shape of an INSERT of these columns; None if it has to be executed."""
        if names not in self._shapes:
            if len(self._shapes) >= TEXTS_MAX:
                self._shapes.clear()
            self._shapes[names] = _insert_shape(self.spec, names)
        return self._shapes[names]

    def affinity(self, place: int) -> str:
        """Of the column there: what SQLite makes of its values, as far as that matters."""
        if place in self.spec.real:
            return REAL
        return NUMERIC if place in self.numeric else OTHER

    def read(self, sql: str, read: Callable[[Quoted, str], ByKey | None]) -> ByKey | None:
        """What `read` reads in `sql`: each text once."""
        try:
            return self._texts[sql]
        except KeyError:
            found = read(self, sql)
            if len(self._texts) >= TEXTS_MAX:
                self._texts.clear()
            if len(sql) <= TEXT_LENGTH_MAX:
                self._texts[sql] = found
            return found


def _read_update(quoted: Quoted, sql: str) -> ByKey | None:
    head, _, where = sql.partition(" WHERE ")
    prefix = f"UPDATE {quoted.table} SET "
    if not head.startswith(prefix):
        return None
    places: list[int] = []
    nulls: list[bool] = []
    for assignment in head[len(prefix) :].split(", "):
        column, _, value = assignment.partition(" = ")
        place = quoted.positions.get(column)
        if (
            place is None
            or place in quoted.source.key
            or place in places
            or value not in {"%s", "NULL"}
        ):
            return None
        places.append(place)
        nulls.append(value == "NULL")
    keys = _key_count(quoted, where)
    return ByKey(tuple(places), tuple(nulls), keys) if keys else None


def _read_delete(quoted: Quoted, sql: str) -> ByKey | None:
    head, _, where = sql.partition(" WHERE ")
    if head != f"DELETE FROM {quoted.table}":
        return None
    keys = _key_count(quoted, where)
    return ByKey((), (), keys) if keys else None


def _key_count(quoted: Quoted, where: str) -> int:
    """How many keys `key = %s` or `key IN (%s, %s)` takes; 0 if the condition is another one."""
    if not quoted.key:
        return 0
    if where == f"{quoted.key} = %s":
        return 1
    count = where.count("%s")
    return count if where == f"{quoted.key} IN ({', '.join(['%s'] * count)})" else 0


def _keys(quoted: Quoted, parameters: Sequence[Any]) -> tuple[Row, ...] | None:
    """The keys themselves, each once."""
    values = storage_row(parameters)
    if quoted.source.key[0] in quoted.numeric:
        values = tuple([numbers_in((key,), (0,))[0] for key in values])
    elif len(set(map(type, values))) > 1:
        return None  # In a text column, 1 and "1" name one row.
    keys = dict.fromkeys(values)
    if None in keys:
        return None  # `= NULL` is true for no row; the applier would have to know.
    texts = [key.lower().rstrip() for key in keys if type(key) is str]
    if len(set(texts)) < len(texts):
        # By the column's collation they may name one row, which would be counted twice.
        return None
    return tuple((key,) for key in keys)


def _is_constant(default: str) -> bool:
    """Whether a column that an INSERT leaves out gets the same value on every node."""
    text = default.strip()
    while text.startswith("(") and text.endswith(")"):
        text = text[1:-1].strip()
    return _CONSTANT_DEFAULT.fullmatch(text) is not None
