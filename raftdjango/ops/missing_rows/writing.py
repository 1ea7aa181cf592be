"""Writes the rows of a plan to the cluster, in one transaction if they fit into one.

The transactions only insert, and link rows whose link is still NULL. So a write that came after the
plan is never overwritten: if it is in the way, a constraint fails.
"""

from __future__ import annotations

from itertools import groupby
from typing import TYPE_CHECKING, Any, NamedTuple

from django.db import DatabaseError, connections, transaction
from django.utils.translation import gettext

from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.exceptions import CommitUncertain
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.missing_rows.deleted_rows import (
    ABOVE,
    COMING,
    NUMBER,
    WRITTEN,
    Step,
    column_list,
)
from raftdjango.ops.missing_rows.links import FILE_LINK, Kind
from raftdjango.sql.quoting import quote
from raftdjango.sql.raw_text import RawText, read_any_text
from raftdjango.sql.schema import has_table
from raftdjango.storage.tables import CHUNK_TABLE, FILE_TABLE
from raftdjango.transaction import transaction_mode

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Callable, Iterator, Sequence

    from raftdjango.ops.missing_rows.plan import Plan
    from raftdjango.sql.schema import TableDefinition

    Rows = Sequence[tuple[Any, ...]]

VALUE_BYTES, ROW_BYTES = 9, 48
"""What an entry needs for a value besides its content, and for a row besides its values."""
BATCH_BYTES_MAX = 32 * 1024 * 1024
"""The size of one transaction at most. Its rows are in memory, and other writers wait for it."""
_SCHEMA = (
    "SELECT name, sql FROM main.sqlite_master WHERE type = 'table' AND name NOT LIKE 'raftdjango%'"
    " ORDER BY name"
)
_MIGRATIONS = "SELECT app, name FROM main.django_migrations ORDER BY app, name"


class Written(NamedTuple):
    """What `write_rows()` has done."""

    indexes: list[int]
    """The log index of each transaction."""
    rows: int
    relinked: int
    altered: int
    """How many rows the project's triggers have left different from what they were."""


class RowWriter:
    """Cuts a plan into transactions, and commits them."""

    def __init__(self, alias: str, plan: Plan) -> None:
        self._alias = alias
        self._plan = plan
        self._gone = plan.gone
        self._scratch: sqlite3.Connection = plan.gone.connection
        tables = plan.gone.coming_tables()
        # A file appears whole or not at all, so it comes after its pieces, however many they are.
        self._tables = sorted(tables, key=lambda name: name == FILE_TABLE)
        self._links = [
            each
            for each in plan.links
            if {each.child, each.parent} <= set(tables) and each is not FILE_LINK
        ]
        self._to_parents = [Step(link, to_children=False) for link in self._links]
        self._total = sum(each.restored for each in plan.tables)
        has_migrations = has_table(self._scratch, "django_migrations")
        queries = [_SCHEMA, _MIGRATIONS] if has_migrations else [_SCHEMA]
        self._schema = {sql: self._scratch.execute(sql).fetchall() for sql in queries}
        self.done = Written([], 0, 0, 0)
        """What is committed so far."""

    def write(self, progress: Callable[[int, int], None]) -> Written:
        """Commit all rows, or raise `OperationAborted` with what has been committed."""
        bytes_max = replication_of(connections[self._alias]).client.transaction_bytes_max
        try:
            for batch in self._batches(min(bytes_max // 2, BATCH_BYTES_MAX)):
                self._commit(batch)
                progress(self.done.rows, self._total)
        except (DatabaseError, KeyboardInterrupt) as error:
            if isinstance(error, CommitUncertain | KeyboardInterrupt):
                text = gettext("%(done)s of %(total)s rows are known to be back: %(error)s.")
            elif self.done.rows:
                text = gettext("Only %(done)s of %(total)s rows are back: %(error)s.")
            else:
                text = gettext("Nothing was changed, since the rows were refused: %(error)s.")
            reason = str(error).rstrip(".") or gettext("the command was interrupted")
            raise OperationAborted(
                text % {"done": f"{self.done.rows:,}", "total": f"{self._total:,}", "error": reason}
                + " "
                + gettext(
                    "Run the command again. If it says that other rows are gone too, and they are "
                    "children of these, name their tables as well."
                )
            ) from error
        return self.done

    def _batches(self, bytes_max: int) -> Iterator[str]:
        """Yield, for each transaction, the condition that selects its rows.

        A row comes with its parents, so that foreign keys hold. They all come with their children
        if these fit: after an interruption, a child would look as if it was deleted on purpose.
        """
        if self._size("1") <= bytes_max:
            yield "1"
            return
        parents = self._to_parents
        family = parents + [
            Step(link, to_children=True)
            for link in self._links
            if link.kind not in {Kind.SET_NULL, Kind.SET_OTHER}
        ]
        for table in self._tables:
            length, steps = self._total, family
            while left := self._gone.count(table, f"{COMING} AND {WRITTEN} IS NULL"):
                length = min(2 * length, left)
                while (size := self._size(batch := self._mark(table, length, steps))) > bytes_max:
                    if length == 1 and steps is parents:
                        break  # The backend says whether this fits after all.
                    self._unmark(WRITTEN, batch)
                    if length == 1:
                        steps = parents
                    length = max(1, length * bytes_max * 9 // (size * 10))
                yield batch

    def _mark(self, table: str, length: int, steps: list[Step]) -> str:
        """Mark the next rows of a table with their relatives, and return their condition."""
        gone = self._gone
        batch = f"{WRITTEN} >= {gone.round}"
        gone.mark(
            table,
            WRITTEN,
            f"{NUMBER} IN (SELECT {NUMBER} FROM {gone.of(table)} WHERE +{COMING}"
            f" AND {WRITTEN} IS NULL ORDER BY {NUMBER} LIMIT {length})",
        )
        gone.spread(WRITTEN, [table], steps, among=f"+{COMING}")
        return batch

    def _unmark(self, mark: str, where: str) -> None:
        for table in self._tables:
            self._scratch.execute(f"UPDATE {self._gone.of(table)} SET {mark} = NULL WHERE {where}")

    def _rows_sql(self, table: str, batch: str) -> str:
        return (
            f"FROM {self._gone.of(table)} AS g JOIN main.{quote(table)} AS n"
            f" ON {self._gone.same_key(table, 'n', 'g')} WHERE +{COMING} AND {batch}"
        )

    def _size(self, batch: str) -> int:
        """Return about how many bytes an entry needs for these rows."""
        parts = [
            (self._rows_sql(table, batch), "n", self._gone.now[table].column_names)
            for table in self._tables
        ] + [
            (
                self._plan.relinks_sql(link, batch),
                "o",
                (*link.columns, *self._gone.now[link.child].key_names),
            )
            for link in self._plan.relinking()
        ]
        size = 0
        for clause, alias, columns in parts:
            lengths = [f"total(length(CAST({alias}.{quote(name)} AS BLOB)))" for name in columns]
            sql = f"SELECT count(*), {', '.join(lengths)} {clause}"
            count, *content = self._scratch.execute(sql).fetchone()
            size += int(sum(content)) + count * (ROW_BYTES + VALUE_BYTES * len(columns))
        return size

    def _fetch(self, sql: str) -> Rows:
        return read_any_text(self._scratch, lambda: self._scratch.execute(sql).fetchall())[0]

    def _rows(self, where: str) -> list[tuple[TableDefinition, Rows]]:
        """Return each table with those of its rows to come back that meet a condition."""
        now = self._gone.now
        return [
            (
                now[table],
                self._fetch(
                    f"SELECT {column_list('n', now[table].column_names)}"
                    f" {self._rows_sql(table, where)} ORDER BY {NUMBER}"
                ),
            )
            for table in self._tables
        ]

    def _earlier_ancestors(self, batch: str) -> list[tuple[TableDefinition, Rows]]:
        """Return the ancestors of a transaction's rows that earlier transactions have inserted."""
        self._unmark(ABOVE, f"{ABOVE} IS NOT NULL")
        for table in self._tables:
            self._gone.mark(table, ABOVE, batch)
        self._gone.spread(ABOVE, self._tables, self._to_parents, among=f"+{COMING}")
        return self._rows(f"{ABOVE} IS NOT NULL AND NOT {batch}")

    def _commit(self, batch: str) -> None:
        gone, connection = self._gone, connections[self._alias]
        inserts = self._rows(batch)
        ancestors = self._earlier_ancestors(batch) if self._plan.triggers and self.done.rows else []
        relinks = []
        for link in self._plan.relinking():
            key = gone.now[link.child].key_names
            rows = self._fetch(
                f"SELECT {column_list('o', link.columns)}, {column_list('n', key)}"
                f" {self._plan.relinks_sql(link, batch)}"
            )
            unset = " AND ".join(f"{_name(name)} IS NULL" for name in link.columns)
            sql = (
                f"UPDATE {_name(gone.now[link.child].name)} SET {_each(link.columns, '=', ', ')}"
                f" WHERE {_each(key, '=', ' AND ')} AND {unset}"
            )
            relinks.append((sql, rows))
        with (
            transaction_mode("IMMEDIATE", self._alias),
            transaction.atomic(self._alias),
            connection.cursor() as cursor,
        ):
            if any(cursor.execute(sql).fetchall() != then for sql, then in self._schema.items()):
                raise DatabaseError(gettext("a migration has run in the meantime"))
            # Foreign keys that Django has not made may be immediate. This ends with the transaction.
            cursor.execute("PRAGMA defer_foreign_keys = ON")
            # What the site has written to an ancestor in the meantime must stay.
            untouched = [(table, _unaltered(cursor, table, rows)) for table, rows in ancestors]
            count = sum(_insert(cursor, table, rows) for table, rows in inserts)
            for table, rows in inserts:
                if table.name == FILE_TABLE:
                    _check_whole(cursor, table, rows)
            relinked = sum(_execute(cursor, sql, rows) for sql, rows in relinks)
            altered = _undo_triggers(cursor, inserts + untouched) if self._plan.triggers else 0
        done = self.done
        self.done = Written(
            [*done.indexes, replication_of(connection).last_index],
            done.rows + count,
            done.relinked + relinked,
            done.altered + altered,
        )


def _name(name: str) -> str:
    """Return a quoted name for SQL that goes through `_with_values()` and Django's cursor."""
    return quote(name).replace("%", "%%").replace("{", "{{").replace("}", "}}")


def _each(names: Sequence[str], operator: str, between: str) -> str:
    return between.join(f"{_name(name)} {operator} {{}}" for name in names)


def _with_values(sql: str, rows: Rows) -> Iterator[tuple[str, Rows]]:
    """Put a placeholder for each `{}`. Text that is not valid UTF-8 can only be bound as a blob."""
    for are_raw, alike in groupby(rows, lambda row: [type(value) is RawText for value in row]):
        marks = ["CAST(%s AS TEXT)" if is_raw else "%s" for is_raw in are_raw]
        yield sql.format(*marks), list(alike)


def _execute(cursor: Any, sql: str, rows: Rows) -> int:
    """Execute a statement for each row, and return how many rows it has changed."""
    return sum(cursor.executemany(*some).rowcount for some in _with_values(sql, rows))


def _insert(cursor: Any, table: TableDefinition, rows: Rows) -> int:
    # A table's own ON CONFLICT REPLACE would delete a row that was written after the plan.
    verb = "INSERT OR ABORT" if table.has_conflict_clause else "INSERT"
    names, marks = map(_name, table.column_names), ["{}"] * len(table.columns)
    sql = f"{verb} INTO {_name(table.name)} ({', '.join(names)}) VALUES ({', '.join(marks)})"
    if _execute(cursor, sql, rows) != len(rows):
        raise DatabaseError(gettext("a trigger ignores rows of %(table)s") % {"table": table.name})
    return len(rows)


def _check_whole(cursor: Any, files: TableDefinition, rows: Rows) -> None:
    """Refuse files that lack a piece. Those of a deleted file may be cleared after the plan."""
    sql = f"SELECT total(length(data)) FROM {CHUNK_TABLE} WHERE content = %s"
    for file in (dict(zip(files.column_names, row, strict=True)) for row in rows):
        if cursor.execute(sql, [file["content"]]).fetchall() != [(file["size"],)]:
            raise DatabaseError(
                gettext("pieces of the file %(name)s were cleared in the meantime") % file
            )


def _undo_triggers(cursor: Any, inserts: Sequence[tuple[TableDefinition, Rows]]) -> int:
    """Give the inserted rows their own values again, and return how many still differ.

    A trigger that adds each line to the total of its order would otherwise double that total.
    """
    for table, rows in inserts:
        changed = [(*row, *(row[at] for at in table.key)) for row in _altered(cursor, table, rows)]
        assignments = _each(table.column_names, "=", ", ")
        sql = f"UPDATE {_name(table.name)} SET {assignments} WHERE "
        _execute(cursor, sql + _each(table.key_names, "=", " AND "), changed)
    return sum(len(_altered(cursor, table, rows)) for table, rows in inserts)


def _altered(cursor: Any, table: TableDefinition, rows: Rows) -> Rows:
    """Return those of the rows that the table does not have exactly like this."""
    sql = f"SELECT 1 FROM {_name(table.name)} WHERE {_each(table.column_names, 'IS', ' AND ')}"
    return [
        row
        for query, alike in _with_values(sql, rows)
        for row in alike
        if not cursor.execute(query, row).fetchall()
    ]


def _unaltered(cursor: Any, table: TableDefinition, rows: Rows) -> Rows:
    altered = set(_altered(cursor, table, rows))
    return [row for row in rows if row not in altered]
