"""Selects the values that undo an update, and tries them on a copy of the cluster's database.

`history/overwriting.py` supplies the copy, and a scratch table with the values that the update has
overwritten. Each value is considered separately. It is restored only if its row still exists and
nothing has written to that column of the row since the update.

The restored values may conflict with later data, so the plan writes them to the copy and lets
SQLite check the constraints. The trial takes the rows in the reverse order of the update, which
frees each unique value before another row needs it. Rows that have exchanged unique values block
each other in any order. The update must have moved one of them to a temporary value, so the trial
then retraces that step too. Conflicting rows are excluded, and the trial is repeated until it
succeeds. The cluster receives the statements of that last trial.
"""

from __future__ import annotations

import sqlite3
from collections import defaultdict
from enum import IntEnum
from itertools import groupby
from typing import TYPE_CHECKING, Any, NamedTuple

from raftdjango.backends.sqlite3.capture.project_triggers import CONDITION
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.missing_rows.links import find_links
from raftdjango.ops.missing_rows.plan import EXAMPLES_MAX
from raftdjango.ops.missing_rows.scratch_tables import (
    ROW_NUMBER,
    column_list,
    key_text,
    ordinary_tables,
)
from raftdjango.ops.missing_rows.templates import fill, update_template
from raftdjango.sql.quoting import quote
from raftdjango.sql.raw_text import read_any_text
from raftdjango.sql.schema import fold_case, objects

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from raftdjango.ops.missing_rows.links import Link
    from raftdjango.sql.schema import TableDefinition

    Values = tuple[Any, ...]
    Failures = dict[tuple["SavedTable", str], list[int]]
    """The numbers of the rows that could not be written, by table and error."""

TRIALS_MAX = 50
"""The number of trials after which all rows that still block each other count as conflicts."""
DISPLAY_LENGTH_MAX = 60


class State(IntEnum):
    """What has happened to an overwritten value since the update. A state never decreases."""

    UNTOUCHED = 0
    REWRITTEN = 1
    """The column has been written again, but has the value that the update gave it."""
    CHANGED = 2
    RESTORED = 3
    """The column has its earlier value again."""
    GONE = 4
    """The row has been deleted or replaced, or has another primary key."""
    NEW = 5
    """The update's transaction has inserted the row, so the earlier value was never committed."""


_REASONS = {
    State.REWRITTEN: "has been set to {now} again",
    State.CHANGED: "has since been changed to {now}",
    State.GONE: "belongs to a row that has been deleted or has another primary key",
    State.NEW: "belongs to a row that the same transaction inserted",
}


def is_same_sql(left: str, right: str) -> str:
    """Return an SQL condition that tells 1 from 1.0, and "a" from "A" in any collation."""
    return f"({left} IS {right} COLLATE BINARY AND typeof({left}) = typeof({right}))"


class SavedTable(NamedTuple):
    """The scratch table that has a row for each row of a table that the update has changed.

    `ROW_NUMBER` and `last_step` give the order of the update's first and last write to the row, and
    `steps` counts those writes. For the column at position N of `columns`, `oldN` and `newN` are
    the values before and after the update, and `viaN` is the value before its last write. `stateN`
    is a `State`, or NULL if the update left that column of the row alone. `written_at` is the log
    index of the transaction that has restored the row.
    """

    name: str
    table: TableDefinition
    columns: tuple[str, ...]

    def create_sql(self) -> list[str]:
        """Return the statements that create the table in the attached database `saved`."""
        # The same affinity lets SQLite use the index.
        key = [f"k{n} {self.table.columns[at].affinity}" for n, at in enumerate(self.table.key)]
        return [
            f"CREATE TABLE saved.{self.name} ({ROW_NUMBER} INTEGER PRIMARY KEY, last_step,"
            " steps DEFAULT 0, is_new, is_gone DEFAULT 0, is_blocked DEFAULT 0, conflict,"
            f" written_at, {', '.join(key)},"
            f" {self.each('state{n}, old{n}, via{n}, new{n}', ', ')})",
            f"CREATE INDEX saved.{self.name}_key ON {self.name} ({', '.join(self.key)})",
        ]

    @property
    def key(self) -> list[str]:
        """The scratch table's columns that hold the primary key."""
        return [f"k{position}" for position in range(len(self.table.key))]

    def each(self, template: str, separator: str) -> str:
        """Repeat an SQL template for each position `{n}` and quoted `{column}`."""
        return separator.join(
            template.format(n=position, column=quote(name))
            for position, name in enumerate(self.columns)
        )

    def has_key_sql(self, alias: str) -> str:
        """Return an SQL condition that matches the scratch row for the row `alias`."""
        return f"({', '.join(self.key)}) = ({column_list(alias, self.table.key_names)})"

    def join_sql(self, kind: str = "") -> str:
        """Return a FROM clause for the scratch rows `g` and their current rows `n`."""
        same_key = f"({column_list('n', self.table.key_names)}) = ({column_list('g', self.key)})"
        return f"FROM {self.name} AS g {kind} JOIN main.{quote(self.table.name)} AS n ON {same_key}"


class RowValues(NamedTuple):
    """The columns to restore in one row."""

    saved: SavedTable
    number: int
    key: Values
    columns: tuple[str, ...]
    earlier: Values
    temporary: Values
    current: Values


class Step(NamedTuple):
    """One UPDATE statement."""

    row: RowValues
    is_temporary: bool = False

    @property
    def values(self) -> Values:
        """The values that the statement sets."""
        return self.row.temporary if self.is_temporary else self.row.earlier


class TableValues(NamedTuple):
    """The planned changes to one table. The field names are keys in `raftctl restore --json`."""

    name: str
    columns: tuple[str, ...]
    restored: int
    """Number of rows in which at least one value will be restored."""
    skipped: int
    """Number of rows in which at least one value is kept because of a later write or a new row."""
    conflicts: int


class ValuePlan:
    """The values to restore. The connection's `main` database is left as it was."""

    def __init__(
        self,
        connection: sqlite3.Connection,
        saved_tables: Sequence[SavedTable],
        *,
        includes_rewritten: bool,
    ) -> None:
        self.connection = connection
        self.saved_tables = saved_tables
        self._execute = connection.execute
        self._state_max = int(State.REWRITTEN if includes_rewritten else State.UNTOUCHED)
        self.tables: list[TableValues] = []
        self.conflicts: list[str] = []
        """Messages about the first few rows that cannot be restored."""
        self.triggers: list[str] = []
        """Names of the triggers that write rows and may fire during the restore."""
        self.notes: list[str] = []
        self.update()

    def update(self) -> None:
        """Compare the values with the copy. A value that has been left out stays out."""
        tables = ordinary_tables(self.connection, "main")
        links = list(filter(self._can_check, find_links(self.connection, tables)))
        for saved in self.saved_tables:
            self._compare(saved)
        trials = 0
        while self._try(links, may_retrace=trials < TRIALS_MAX):
            trials += 1
        self.tables = list(map(self._summarize, self.saved_tables))
        self.conflicts = [line for saved in self.saved_tables for line in self._conflicts(saved)]
        written = {fold_case(table.name) for table in self.tables if table.restored}
        self.triggers = [
            trigger.name
            for trigger in objects(self.connection, "trigger")
            if CONDITION in trigger.sql and fold_case(trigger.table) in written
        ]

    def exclude(self, saved: SavedTable, column: str, reasons_by_text: dict[str, str]) -> None:
        """Mark the rows whose column would get one of these texts as conflicts."""
        self.connection.create_function(
            "conflict_reason", 1, lambda text: reasons_by_text.get(_decode(text or b""))
        )
        value = f"g.old{saved.columns.index(column)}"
        self._execute(
            f"UPDATE {saved.name} AS g SET conflict = conflict_reason(CAST({value} AS BLOB))"
            f" WHERE {self._restores_sql(saved, [column])}"
        )
        self.update()

    def _can_check(self, link: Link) -> bool:
        """Return whether this database can show that a link's parent does not exist.

        Unless a router has `allow_migrate()`, each database has an empty table for every model of
        the other databases. A link without a constraint may refer to such a model.
        """
        sql = f"SELECT 1 FROM main.{quote(link.parent)} LIMIT 1"
        return link.is_enforced or bool(self._execute(sql).fetchall())

    def _compare(self, saved: SavedTable) -> None:
        for n, name in enumerate(saved.columns):
            column = f"n.{quote(name)}"
            self._execute(
                f"UPDATE {saved.name} SET state{n} = NULL WHERE {is_same_sql(f'old{n}', f'new{n}')}"
            )
            self._execute(
                f"UPDATE {saved.name} AS s SET state{n} = ifnull((SELECT CASE"
                f" WHEN {is_same_sql(column, f'g.old{n}')} THEN {State.RESTORED:d}"
                f" WHEN g.is_new THEN {State.NEW:d}"
                f" WHEN {is_same_sql(column, f'g.new{n}')} THEN g.state{n}"
                f" ELSE {State.CHANGED:d} END {saved.join_sql()}"
                f" WHERE g.{ROW_NUMBER} = s.{ROW_NUMBER} AND NOT g.is_gone), {State.GONE:d})"
                f" WHERE state{n} <= {State.REWRITTEN:d}"
            )

    # Reading the plan

    def _restores_sql(self, saved: SavedTable, columns: Iterable[str] | None = None) -> str:
        """Return an SQL condition for the scratch rows `g` that restore any of the columns."""
        names = set(map(fold_case, saved.columns if columns is None else columns))
        terms = [
            f"g.state{n} <= {self._state_max}"
            for n, name in enumerate(saved.columns)
            if fold_case(name) in names
        ]
        return f"g.conflict IS NULL AND ({' OR '.join(terms) or 0})"

    def _row(self, saved: SavedTable, number: int) -> RowValues:
        sql = (
            f"SELECT {', '.join(saved.key)}, {saved.each('state{n}, old{n}, via{n}, new{n}', ', ')}"
            f" FROM {saved.name} WHERE {ROW_NUMBER} = ?"
        )
        (row,), _ = read_any_text(self.connection, lambda: self._execute(sql, (number,)).fetchall())
        width = len(saved.key)
        cells = [
            (name, *row[at + 1 : at + 4])
            for name, at in zip(saved.columns, range(width, len(row), 4), strict=True)
            if row[at] is not None and row[at] <= self._state_max
        ]
        return RowValues(saved, number, row[:width], *zip(*cells, strict=True))

    def independent_steps(self) -> Iterator[Step]:
        """Yield, in order, the steps that may be split among transactions."""
        for saved in self.saved_tables:
            for (number,) in self._execute(
                f"SELECT {ROW_NUMBER} FROM {saved.name} AS g"
                f" WHERE {self._restores_sql(saved)} AND NOT is_blocked ORDER BY 1 DESC"
            ):
                yield Step(self._row(saved, number))

    def blocked_steps(self) -> Iterator[Step]:
        """Yield, in order, the remaining steps, which must be in a single transaction."""
        for saved in self.saved_tables:
            rows = f"FROM {saved.name} AS g WHERE {self._restores_sql(saved)} AND is_blocked"
            for number, is_temporary, _ in self._execute(
                f"SELECT {ROW_NUMBER}, 0, {ROW_NUMBER} {rows} UNION ALL"
                f" SELECT {ROW_NUMBER}, 1, last_step {rows} AND steps > 1 ORDER BY 3 DESC"
            ):
                yield Step(self._row(saved, number), bool(is_temporary))

    def earlier_texts(self, saved: SavedTable, column: str) -> Iterator[str]:
        """Yield the restored value of each row that gets a nonempty value."""
        value = f"g.old{saved.columns.index(column)}"
        for (text,) in self._execute(
            f"SELECT CAST({value} AS BLOB)"
            f" FROM {saved.name} AS g WHERE {self._restores_sql(saved, [column])} AND {value} != ''"
        ):
            yield _decode(text)

    # The trial

    def _try(self, links: Sequence[Link], *, may_retrace: bool) -> bool:
        """Run a trial, exclude the rows that conflict, and return whether there were any."""
        failures: Failures = defaultdict(list)
        for saved in self.saved_tables:
            # A referenced value and the references to it must change in the same transaction.
            is_linked = any(self._is_restored_target(link) for link in _links_of(saved, links))
            self._execute(f"UPDATE {saved.name} SET is_blocked = ?", (is_linked,))
        self._execute("BEGIN")
        try:
            blocked = self._try_independent_steps()
            self._mark(blocked, "is_blocked")
            if blocked and not may_retrace:
                failures = blocked
            elif self._try_blocked_steps(failures):
                self._find_broken_links(links, failures)
        finally:
            self.connection.rollback()
        self._execute("BEGIN")
        self._mark(blocked, "is_blocked")
        self._mark(failures, "conflict")
        self._execute("COMMIT")
        return bool(failures)

    def _mark(self, rows: Failures, column: str) -> None:
        for (saved, error), numbers in rows.items():
            value = error if column == "conflict" else 1
            self.connection.executemany(
                f"UPDATE {saved.name} SET {column} = ? WHERE {ROW_NUMBER} = ?",
                ((value, number) for number in numbers),
            )

    def _write(self, row: RowValues, values: Values) -> str | None:
        """Update a row in the copy. Return the error if a constraint prevents that."""
        parameters = (*values, *row.key)
        sql = fill(update_template(row.saved.table, row.columns), parameters)
        try:
            self._execute(sql % (("?",) * len(parameters)), parameters)
        except sqlite3.IntegrityError as error:
            if not self.connection.in_transaction:  # A trigger has called RAISE(ROLLBACK).
                raise OperationAborted(
                    f"Nothing was changed, because a trigger on {row.saved.table.name} rejects the "
                    f"earlier values of a row: {error}. Make the trigger use RAISE(ABORT) instead "
                    "of RAISE(ROLLBACK), and run the command again."
                ) from error
            return str(error)
        return None

    def _try_independent_steps(self) -> Failures:
        blocked: Failures = defaultdict(list)
        for step in self.independent_steps():
            if error := self._write(step.row, step.values):
                blocked[step.row.saved, error].append(step.row.number)
        return blocked

    def _try_blocked_steps(self, failures: Failures) -> bool:
        """Return False if a row is stuck with a temporary value, which other rows may need."""
        for step in self.blocked_steps():
            row = step.row
            if error := self._write(row, step.values):
                failures[row.saved, error].append(row.number)
                if self._write(row, row.current):
                    return False
        return True

    def _is_restored_target(self, link: Link) -> bool:
        """Return whether the plan covers a column to which a link refers."""
        targets = {(link.parent, fold_case(name)) for name in link.parent_columns}
        return any(
            (fold_case(saved.table.name), fold_case(name)) in targets
            for saved in self.saved_tables
            for name in saved.columns
        )

    def _find_broken_links(self, links: Sequence[Link], failures: Failures) -> None:
        for saved in self.saved_tables:
            table = fold_case(saved.table.name)
            for link in _links_of(saved, links):
                queries = {}
                if link.child == table:
                    columns = [*link.columns, *(link.content_type or ())[:1]]
                    queries[f"The referenced row in {link.parent} does not exist."] = (
                        f"SELECT g.{ROW_NUMBER} {saved.join_sql()}"
                        f" WHERE {self._restores_sql(saved, columns)} AND {link.is_orphan_sql()}"
                    )
                if link.parent == table and self._is_restored_target(link):
                    message = f"A row in {link.child} refers to the current value."
                    queries[message] = self._still_referenced_sql(saved, link)
                for message, sql in queries.items():
                    for (number,) in self._execute(sql):
                        failures[saved, message].append(number)

    def _still_referenced_sql(self, saved: SavedTable, link: Link) -> str:
        """Return a query for the rows whose children the trial has left without a parent."""
        before_trial = {
            fold_case(name): f"iif(g.state{n} <= {self._state_max}, g.new{n}, n.{quote(name)})"
            for n, name in enumerate(saved.columns)
        }
        targets = ", ".join(
            f"{before_trial.get(fold_case(name), f'n.{quote(name)}')} AS {quote(name)}"
            for name in link.parent_columns
        )
        return (
            f"SELECT {ROW_NUMBER} FROM (SELECT g.{ROW_NUMBER}, {targets} {saved.join_sql()}"
            f" WHERE {self._restores_sql(saved, link.parent_columns)}) AS q"
            f" WHERE ({link.parent_sql('q')}) IN (SELECT {link.child_sql('n')}"
            f" FROM main.{quote(link.child)} AS n WHERE {link.is_orphan_sql()})"
        )

    # After the commit

    def record_commit(self, rows: Iterable[RowValues], index: int) -> None:
        """Note which rows a transaction has restored, and forget the other values of those rows."""
        self._execute("BEGIN")
        for saved, group in groupby(rows, lambda row: row.saved):
            states = saved.each("state{n} = iif(state{n} <= :state_max, state{n}, NULL)", ", ")
            self.connection.executemany(
                f"UPDATE {saved.name} SET written_at = {index}, {states} WHERE {ROW_NUMBER} = :row",
                ({"state_max": self._state_max, "row": row.number} for row in group),
            )
        self._execute("COMMIT")

    def late_writes(self, index: int) -> Iterator[str]:
        """Describe the values that a transaction restored although they had just been written.

        The copy must be at the log index just before that transaction.
        """
        for saved in self.saved_tables:
            for n, name in enumerate(saved.columns):
                where = (
                    f"g.written_at = {index} AND g.state{n} IS NOT NULL"
                    f" AND (g.is_gone OR g.state{n} > {self._state_max})"
                )
                for label, earlier, now, *_ in self._display_rows(saved, name, where):
                    yield f"{label} had been set to {now}, and is now {earlier}."

    # Reporting

    def _count(self, saved: SavedTable, where: str) -> int:
        sql = f"SELECT count(*) FROM {saved.name} AS g WHERE {where}"
        return int(self._execute(sql).fetchone()[0])

    def count_values(self, state: State | None = None) -> int:
        """Count the values that are left out in a given state, or else the values to restore."""
        total = 0
        for saved in self.saved_tables:
            for n, name in enumerate(saved.columns):
                if state is None:
                    total += self._count(saved, self._restores_sql(saved, [name]))
                elif state > self._state_max:
                    total += self._count(saved, f"state{n} = {state:d}")
        return total

    def _is_skipped_sql(self, state: str) -> str:
        return f"({state} > {self._state_max} AND {state} != {State.RESTORED:d})"

    def _summarize(self, saved: SavedTable) -> TableValues:
        return TableValues(
            saved.table.name,
            saved.columns,
            restored=self._count(saved, self._restores_sql(saved)),
            skipped=self._count(saved, saved.each(self._is_skipped_sql("state{n}"), " OR ")),
            conflicts=self._count(saved, "conflict IS NOT NULL"),
        )

    def _conflicts(self, saved: SavedTable) -> Iterator[str]:
        for key, error in self._execute(
            f"SELECT {_display_sql(key_text('g', saved.key))}, conflict FROM {saved.name} AS g"
            f" WHERE conflict IS NOT NULL ORDER BY {ROW_NUMBER} LIMIT {EXAMPLES_MAX}"
        ):
            yield f"{saved.table.name} {_decode(key)}: {error}"

    def examples(self) -> Iterator[str]:
        """Describe the first value that will be restored in each column."""
        for saved in self.saved_tables:
            for name in saved.columns:
                where = f"{self._restores_sql(saved, [name])} LIMIT 1"
                for label, earlier, now, *_ in self._display_rows(saved, name, where):
                    yield f"For example, {label} will return from {now} to {earlier}."

    def omissions(self) -> Iterator[str]:
        """Describe each value that will not be restored."""
        for saved in self.saved_tables:
            for n, name in enumerate(saved.columns):
                where = (
                    f"{self._is_skipped_sql(f'g.state{n}')}"
                    f" OR g.conflict IS NOT NULL AND g.state{n} <= {self._state_max}"
                )
                for label, earlier, now, state, conflict in self._display_rows(saved, name, where):
                    reason = f"has a conflict: {conflict}".rstrip(".")
                    if state > self._state_max:
                        reason = _REASONS[state].format(now=now)
                    yield f"{label} {reason}. Before the update, it was {earlier}."

    def _display_rows(
        self, saved: SavedTable, name: str, where: str
    ) -> Iterator[tuple[str, str, str, State, str | None]]:
        n = saved.columns.index(name)
        texts = [key_text("g", saved.key), f"quote(g.old{n})", f"quote(n.{quote(name)})"]
        for key, earlier, now, state, conflict in self._execute(
            f"SELECT {', '.join(map(_display_sql, texts))}, g.state{n}, g.conflict"
            f" {saved.join_sql('LEFT')} WHERE {where}"
        ):
            label = f"{saved.table.name} {_decode(key)}: {name}"
            yield label, _decode(earlier), _decode(now), State(state), conflict


def _links_of(saved: SavedTable, links: Iterable[Link]) -> list[Link]:
    return [link for link in links if fold_case(saved.table.name) in {link.child, link.parent}]


def _display_sql(text: str) -> str:
    """Return an SQL expression that shortens a text, as a blob that Python can always fetch."""
    limit = DISPLAY_LENGTH_MAX
    return (
        f"CAST(iif(length({text}) > {limit}, substr({text}, 1, {limit}) || '...', {text}) AS BLOB)"
    )


def _decode(text: bytes) -> str:
    return text.decode(errors="replace")
