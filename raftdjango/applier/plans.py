"""The SQL of row operations on one table, written once and kept until the schema changes."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, TypeVar

from raftdjango.applier.faults import Rejected
from raftdjango.entries import Row, Table, Value, Verdict, VerdictKind
from raftdjango.system_tables.schema import PREFIX, quote

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftdjango.applier.schema import ForeignKey, Schema
    from raftdjango.entries import BlindInsert


K = TypeVar("K")
V = TypeVar("V")

TEXTS_MAX = 512
"""Kept per table and kind of operation."""


class Link:
    """A foreign key, and where its values stand in a row that was read whole."""

    __slots__ = ("foreign_key", "positions")

    def __init__(self, foreign_key: ForeignKey, positions: tuple[int, ...]) -> None:
        self.foreign_key = foreign_key
        self.positions = positions

    def values(self, row: Row) -> Row | None:
        """The row's values in the foreign key; None where one is NULL: that refers to nothing."""
        values = tuple([row[position] for position in self.positions])
        return None if None in values else values


class InsertPlan(NamedTuple):
    """How to execute alike blind inserts."""

    sql: str
    columns: tuple[int, ...]
    """Of the SQL's parameters; a key that the applier gives is the last."""
    answers_key: bool
    """Whether only such a key is asked for, so that SQLite need not answer."""
    asked: int
    """How many of the values that SQLite answers are for the worker."""
    answers_row: bool
    """Whether the whole row follows them: foreign keys are among columns that are left to their defaults."""


def _keep(cache: dict[K, V], key: K, value: V) -> None:
    if len(cache) >= TEXTS_MAX:
        cache.clear()
    cache[key] = value


class Plan:
    """How to work on one table, as the operations mean it."""

    def __init__(self, table: Table, schema: Schema) -> None:
        if table.name.lower().startswith(PREFIX):
            message = f"table {table.name} may not be modified"
            raise Rejected(
                Verdict(VerdictKind.OPERATIONAL_ERROR, table=table.name, message=message)
            )
        self.table = table
        self.name = f"main.{quote(table.name)}"
        self.where = " AND ".join(f"{quote(table.columns[place])} IS ?" for place in table.key)
        self.declared = schema.table(table.name)
        """The table as the database declares it."""
        self._updates: dict[tuple[int, ...], str] = {}
        self._inserts: dict[tuple[object, ...], InsertPlan] = {}
        outgoing, incoming = schema.outgoing(table.name), schema.incoming(table.name)
        self.has_foreign_keys = bool(outgoing or incoming)
        self.has_triggers = schema.has_triggers(table.name)
        self.formats_text = schema.formats_text(table.name)
        self.fold = schema.fold
        # A conflict clause of the table's own must not undo more than one statement.  But OR ABORT also
        # overrides the clauses in triggers, such as an INSERT OR REPLACE into a full-text table.
        is_plain = schema.is_exact and self.declared and not self.declared.has_conflict_clause
        self._or_abort = "" if is_plain else " OR ABORT"
        self.extra: tuple[str, ...] = ()
        """Generated columns that foreign keys need: read after the table's own."""
        self.outgoing, self.incoming = self._links(outgoing, incoming)
        columns = (*table.columns, *self.extra)
        self.width = len(columns)
        """Of a row as `select` gives it."""
        # Unary plus hides the declared type, and the alias the name, from converters of the
        # connection: a digest is over storage values.
        self._read = [f"+{quote(column)} AS c{n}" for n, column in enumerate(columns)]
        self.select = f"SELECT {', '.join(self._read)} FROM {self.name}"
        self.select_by_key = f"{self.select} WHERE {self.where}"
        self.delete_by_key = f"DELETE FROM {self.name} WHERE {self.where}"
        self._all = tuple(range(len(table.columns)))
        self.insert_whole = self._insert(self._all)

    def _links(
        self, outgoing: Sequence[ForeignKey], incoming: Sequence[ForeignKey]
    ) -> tuple[list[Link], list[Link]]:
        places = {self.fold(column): n for n, column in enumerate(self.table.columns)}

        def link(foreign_key: ForeignKey, columns: tuple[str, ...]) -> Link:
            for column in columns:
                if column not in places:
                    places[column] = len(places)
                    self.extra = (*self.extra, column)
            return Link(foreign_key, tuple(places[column] for column in columns))

        # A broken foreign key may name columns that do not exist; it is refused when met.
        own = [link(k, () if k.broken else k.columns) for k in outgoing]
        others = [link(k, () if k.broken else k.parent_columns) for k in incoming]
        return own, others

    def spread(self, columns: tuple[int, ...], values: Row) -> Row:
        """Values of some columns at their places in a whole row."""
        if columns == self._all and not self.extra:
            return values
        row: list[Value] = [None] * self.width
        for place, value in zip(columns, values, strict=True):
            row[place] = value
        return tuple(row)

    def returning(self, places: Sequence[int]) -> str:
        """The clause that has a change answer these columns of each row, if any."""
        return f" RETURNING {', '.join(self._read[place] for place in places)}" if places else ""

    def blind_insert(self, operation: BlindInsert) -> InsertPlan:
        """How to execute this one, and others that differ in their values."""
        shape = (
            operation.columns,
            operation.returning,
            operation.returning_names,
            operation.without_key,
        )
        plan = self._inserts.get(shape)
        if plan is None:
            table, (columns, returning, names, without_key) = self.table, shape
            columns += table.key if without_key else ()
            answers_key = without_key and returning == table.key and not names
            asked = () if answers_key else (*[table.columns[place] for place in returning], *names)
            answers_row = any(
                place not in columns for link in self.outgoing for place in link.positions
            )
            sql = self._insert(
                columns, (*asked, *table.columns, *self.extra) if answers_row else asked
            )
            plan = InsertPlan(sql, columns, answers_key, len(asked), answers_row)
            _keep(self._inserts, shape, plan)
        return plan

    def _insert(self, columns: tuple[int, ...], returning: tuple[str, ...] = ()) -> str:
        names = ", ".join(quote(self.table.columns[place]) for place in columns)
        marks = ", ".join("?" * len(columns))
        values = f"({names}) VALUES ({marks})" if columns else "DEFAULT VALUES"
        answers = ", ".join(f"+{quote(name)} AS c{n}" for n, name in enumerate(returning))
        return (
            f"INSERT{self._or_abort} INTO {self.name} {values}{answers and f' RETURNING {answers}'}"
        )

    def insert_from(self, select: str) -> str:
        """INSERT of the whole rows that a query gives."""
        names = ", ".join(map(quote, self.table.columns))
        return f"INSERT{self._or_abort} INTO {self.name} ({names}) {select}"

    def update(self, columns: tuple[int, ...]) -> str:
        """UPDATE of these columns by key."""
        sql = self._updates.get(columns)
        if sql is None:
            changes = ", ".join(f"{quote(self.table.columns[place])} = ?" for place in columns)
            sql = f"UPDATE{self._or_abort} {self.name} SET {changes} WHERE {self.where}"
            _keep(self._updates, columns, sql)
        return sql
