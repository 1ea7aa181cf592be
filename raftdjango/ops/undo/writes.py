"""Records the writes to one table of a replayed database, and reads them back.

Temporary triggers copy each write to a table in an attached file. That file takes part in the
applier's transactions, so a rejected entry leaves nothing behind. An update stores only the columns
that it changes, and the file therefore grows no faster than the archive and the deleted data.
"""

from __future__ import annotations

from enum import IntEnum
from functools import lru_cache, partial
from itertools import groupby
from typing import TYPE_CHECKING, Any, NamedTuple

from raftdjango.formats.sql.quoting import quote
from raftdjango.formats.sql.raw_text import RawText
from raftdjango.formats.sql.schema import fold_case

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Collection, Iterable, Iterator, Sequence

    from raftdjango.formats.sql.schema import TableDefinition
    from raftdjango.ops.undo.rows import Key, Values

PREFIX = "raft_undo"
"""The beginning of the names of the journal's tables, triggers and SQL functions."""


class Kind(IntEnum):
    """What a write did to a row. A change of the key is a deletion followed by an insertion."""

    INSERT = 0
    UPDATE = 1
    DELETE = 2


class Write(NamedTuple):
    """One write to one row."""

    commit: int
    """The log index."""
    step: int
    """Orders the writes of a database, except for updates that change nothing."""
    is_own: bool
    """Whether the write belongs to the change that is being undone."""
    kind: Kind
    key: Key
    old: Values
    """The earlier values of the changed columns. Empty for an insertion."""
    new: Values
    """The new values of the changed columns. Empty for a deletion."""
    changes_key: bool


def is_same(left: object, right: object) -> bool:
    """Compare two stored values. Unlike `==`, this tells 1 from 1.0."""
    return left == right and type(left) is type(right)


def placeholders(values: Iterable[Any]) -> list[str]:
    """Return a placeholder for each value. Python can bind invalid text only as a blob."""
    return ["CAST(? AS TEXT)" if type(value) is RawText else "?" for value in values]


def equal_sql(columns: Iterable[str], values: Iterable[Any], separator: str = " AND ") -> str:
    """Return SQL such as `a = ? AND b = ?` for some quoted columns and their parameters."""
    pairs = zip(columns, placeholders(values), strict=True)
    return separator.join(f"{column} = {placeholder}" for column, placeholder in pairs)


class WriteLog:
    """The recorded writes to one table."""

    def __init__(
        self,
        connection: sqlite3.Connection,
        table: TableDefinition,
        columns: Collection[str],
        *,
        number: int,
        is_complete: bool,
    ) -> None:
        """Record the key and the case-folded `columns`.

        A complete log has all columns, and also the updates that change nothing. Of an update, it
        stores the values of `columns` even if they stay the same.
        """
        self._connection = connection
        self.table = table
        self.name = f"{PREFIX}_writes_{number}"
        self.is_complete = is_complete
        self._always = {name for name in table.column_names if fold_case(name) in columns}
        self.columns = tuple(
            name
            for name in table.column_names
            if is_complete or name in self._always or name in table.key_names
        )
        self._key = [f"k{position}" for position in range(len(table.key))]
        self._indexes: set[str] = set()

    # Recording

    def table_sql(self) -> str:
        """Return the statement that creates the log's table in the attached database."""
        affinities = {column.name: column.affinity for column in self.table.columns}
        definitions = [
            *(f"k{n} {affinities[name]}" for n, name in enumerate(self.table.key_names)),
            *(
                f"{side}{n} {affinities[name]}"
                for side in ("old", "new")
                for n, name in enumerate(self.columns)
            ),
        ]
        return (
            f"CREATE TABLE journal.{self.name} (log_index, step INTEGER PRIMARY KEY, is_own, kind,"
            f" changed, {', '.join(definitions)})"
        )

    def trigger_sql(self) -> Iterator[str]:
        """Yield the statements that create the triggers, whose names begin with `name`."""
        same = {name: _is_same_sql(quote(name)) for name in self.columns}
        keeps_key = " AND ".join(same[name] for name in self.table.key_names)
        matters = "1" if self.is_complete else f"NOT ({' AND '.join(same.values())})"
        old, new = ([f"{row}.{quote(name)}" for name in self.columns] for row in ("OLD", "NEW"))
        nothing = ["NULL"] * len(self.columns)
        differences = [
            value if name in self._always else f"iif({same[name]}, NULL, {value})"
            for name, value in zip(self.columns * 2, old + new, strict=True)
        ]
        mask = " || ".join(["''", *(f"(NOT {condition})" for condition in same.values())])
        delete = partial(self._record_sql, Kind.DELETE, "OLD", old + nothing)
        insert = partial(self._record_sql, Kind.INSERT, "NEW", nothing + new)
        update = self._record_sql(Kind.UPDATE, "NEW", differences, mask)
        triggers = [
            ("INSERT", "1", insert("NULL")),
            ("DELETE", "1", delete("NULL")),
            ("UPDATE", f"{keeps_key} AND {matters}", update),
            ("UPDATE", f"NOT ({keeps_key})", delete("'key'") + insert("'key'")),
        ]
        for number, (event, condition, body) in enumerate(triggers):
            yield (
                f"CREATE TEMP TRIGGER {self.name}_{number} AFTER {event}"
                f" ON main.{quote(self.table.name)} WHEN {condition} BEGIN {body} END"
            )

    def _record_sql(self, kind: Kind, row: str, values: Sequence[str], changed: str) -> str:
        key = [f"{row}.{quote(name)}" for name in self.table.key_names]
        return (
            f"INSERT INTO {self.name} VALUES ({PREFIX}_index(), {PREFIX}_step(), {PREFIX}_is_own(),"
            f" {kind:d}, {changed}, {', '.join([*key, *values])});"
        )

    def backfill_sql(self) -> str:
        """Return SQL that records each row as inserted, given a log index and `is_own`."""
        values = [
            *map(quote, self.table.key_names),
            *["NULL"] * len(self.columns),
            *map(quote, self.columns),
        ]
        return (
            f"INSERT INTO {self.name} SELECT ?, {PREFIX}_step(), ?, {Kind.INSERT:d}, NULL,"
            f" {', '.join(values)} FROM main.{quote(self.table.name)}"
        )

    def add_unchanged(self, commit: int, step: int, key: Key) -> None:
        """Record an update without changes, which the applier does not execute."""
        self._connection.execute(
            f"INSERT INTO {self.name} (log_index, step, is_own, kind, changed,"
            f" {', '.join(self._key)})"
            f" VALUES (?, ?, 0, {Kind.UPDATE:d}, '', {', '.join(placeholders(key))})",
            (commit, step, *key),
        )

    # Reading

    def history(self, key: Key) -> list[Write]:
        """Return the writes to a row in order."""
        self._ensure_index(self._key)
        return list(self._select(f"{equal_sql(self._key, key)} ORDER BY log_index, step", key))

    def histories(self, *, of_own_rows: bool) -> Iterator[list[Write]]:
        """Yield the history of each row, or of each row that the change has written."""
        self._ensure_index(self._key)
        key = ", ".join(self._key)
        where = f"({key}) IN (SELECT {key} FROM {self.name} WHERE is_own)" if of_own_rows else "1"
        writes = self._select(f"{where} ORDER BY {key}, log_index, step")
        for _, group in groupby(writes, lambda write: write.key):
            yield list(group)

    def at_step(self, step: int) -> Write:
        """Return the write that has a step number."""
        (write,) = self._select("step = ?", (step,))
        return write

    def losses(
        self, columns: Sequence[str], collations: Sequence[str], value: Key, since: int
    ) -> Iterator[Write]:
        """Yield the writes from a commit onward that took a value of `columns` from any row."""
        old = [
            f"old{self.columns.index(name)} COLLATE {quote(collation)}"
            for name, collation in zip(columns, collations, strict=True)
        ]
        return self._select_changes(columns, old, value, since)

    def has_others_changes(self, columns: Sequence[str]) -> bool:
        """Return whether anyone but the change has inserted, deleted or changed these columns."""
        sql = f"SELECT 1 FROM {self.name} WHERE NOT is_own AND ({self._differs(columns)}) LIMIT 1"
        return bool(self._connection.execute(sql).fetchall())

    def _differs(self, columns: Sequence[str]) -> str:
        return " OR ".join(f"old{n} IS NOT new{n}" for n in map(self.columns.index, columns))

    def changes(self, columns: Sequence[str], key: Key, since: int) -> list[Write]:
        """Return the writes from a commit onward that changed `columns` of one row."""
        return list(self._select_changes(columns, self._key, key, since))

    def has_notable_write(self, after_step: int) -> bool:
        """Return whether a recent write concerns a row of the change or a referenced value."""
        self._ensure_index(self._key)
        same_key = " AND ".join(f"own.{name} = w.{name}" for name in self._key)
        positions = map(self.columns.index, self._always)
        conditions = [
            f"kind = {Kind.DELETE:d}",
            *(f"kind = {Kind.UPDATE:d} AND old{n} IS NOT new{n}" for n in positions),
            f"EXISTS (SELECT 1 FROM {self.name} AS own WHERE {same_key} AND own.is_own)",
        ]
        sql = (
            f"SELECT 1 FROM {self.name} AS w WHERE step > ? AND ({' OR '.join(conditions)}) LIMIT 1"
        )
        return bool(self._connection.execute(sql, (after_step,)).fetchall())

    def kept_values(self, step: int, column: str) -> set[Any]:
        """Return the old and the new value that a write has stored for a column."""
        position = self.columns.index(column)
        sql = f"SELECT old{position}, new{position} FROM {self.name} WHERE step = ?"
        return set(self._connection.execute(sql, (step,)).fetchall()[0]) - {None}

    def _select_changes(
        self, columns: Sequence[str], terms: Sequence[str], values: Key, since: int
    ) -> Iterator[Write]:
        is_changed = self._differs(columns)
        self._ensure_index(terms, is_changed)
        return self._select(
            f"{equal_sql(terms, values)} AND log_index >= ? AND ({is_changed})"
            " ORDER BY log_index, step",
            (*values, since),
        )

    def _ensure_index(self, terms: Sequence[str], where: str = "1") -> None:
        definition = f"({', '.join(terms)}, log_index) WHERE {where}"
        if definition not in self._indexes:
            self._indexes.add(definition)
            name = f"{self.name}_index_{len(self._indexes)}"
            self._connection.execute(f"CREATE INDEX journal.{name} ON {self.name} {definition}")

    def _select(self, clauses: str, parameters: Sequence[Any] = ()) -> Iterator[Write]:
        sql = f"SELECT * FROM {self.name} WHERE {clauses}"
        return map(self._decode, self._connection.execute(sql, parameters))

    def _decode(self, row: tuple[Any, ...]) -> Write:
        commit, step, is_own, kind, changed, *values = row
        key = tuple(values[: len(self._key)])
        old_values = values[len(key) : -len(self.columns)]
        new_values = values[-len(self.columns) :]
        old: Values = {}
        new: Values = {}
        if kind == Kind.UPDATE:
            for position in _positions_in(changed):
                old[self.columns[position]] = old_values[position]
                new[self.columns[position]] = new_values[position]
        elif kind == Kind.DELETE:
            old = dict(zip(self.columns, old_values, strict=True))
        else:
            new = dict(zip(self.columns, new_values, strict=True))
        return Write(commit, step, bool(is_own), Kind(kind), key, old, new, changed == "key")


@lru_cache(maxsize=1024)
def _positions_in(mask: str) -> list[int]:
    return [position for position, digit in enumerate(mask) if digit == "1"]


def _is_same_sql(column: str) -> str:
    """Return an SQL condition that tells 1 from 1.0, and "a" from "A" in any collation."""
    return (
        f"(OLD.{column} IS NEW.{column} COLLATE BINARY"
        f" AND typeof(OLD.{column}) = typeof(NEW.{column}))"
    )
