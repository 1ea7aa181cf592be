"""Finds out to which row a referenced value has belonged, and to which it will belong.

That a parent with the right key exists proves nothing. A stranger may have registered the slug of
a deleted team, and another page may have moved to a tree path. The journal shows who has held each
referenced value since the change.
"""

from __future__ import annotations

from itertools import takewhile
from typing import TYPE_CHECKING, NamedTuple

from django.utils.functional import cached_property

from raftdjango.formats.sql.quoting import quote
from raftdjango.formats.sql.schema import fold_case, unique_indexes
from raftdjango.ops.undo.rows import Action, Reason, RowId
from raftdjango.ops.undo.writes import Kind, equal_sql, placeholders

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Iterable, Iterator, Sequence

    from raftdjango.formats.sql.schema import TableDefinition
    from raftdjango.ops.history.changes import ChangeId
    from raftdjango.ops.undo.references import Reference
    from raftdjango.ops.undo.rows import Key, Values
    from raftdjango.ops.undo.store import Item, Store
    from raftdjango.ops.undo.undone import EffectiveWrites
    from raftdjango.ops.undo.writes import Write


class Problem(NamedTuple):
    """Why a reference cannot return."""

    reason: Reason
    other: RowId | None = None
    later: ChangeId | None = None
    detail: str = ""


def spelled(table: TableDefinition, columns: Iterable[str]) -> tuple[str, ...]:
    """Return the columns as the table spells them, or nothing if it does not store them all."""
    names = {fold_case(name): name for name in table.column_names}
    found = tuple(names.get(fold_case(column), "") for column in columns)
    return found if all(found) else ()


class Target:
    """Columns to which references point, and what the plan does to their values."""

    def __init__(
        self, writes: EffectiveWrites, table: str, columns: tuple[str, ...], store: Store, name: str
    ) -> None:
        self._writes = writes
        self._journal = writes.journal
        self.table = table
        self._definition = self._journal.tables[table]
        self._columns = columns
        self._collations = _collations(self._journal.copy, self._definition, columns)
        self._store = store
        self._name = name
        self._values = [f"v{position}" for position in range(len(columns))]
        self._log = self._journal.watching(table, columns)
        self._has_others_changes = bool(self._log and self._log.has_others_changes(columns))
        self._has_given_values = False
        self.has_dangling_references = False
        self._filled_connections: set[sqlite3.Connection] = set()

    def _id(self, key: Key) -> RowId:
        return RowId(self._journal.alias, self.table, key)

    def _value(self, row: Values | None) -> Key | None:
        value = tuple(row.get(name) for name in self._columns) if row else (None,)
        return None if None in value else value

    def _items(self) -> Iterator[Item]:
        items = self._store.items(self._journal.alias, self.table)
        return filter(self._is_affected, items)

    def _is_affected(self, item: Item) -> bool:
        return item.is_replaced or item.alters(self._columns)

    def _fill(
        self, connection: sqlite3.Connection, name: str, rows: Iterable[tuple[int, Key | None]]
    ) -> None:
        """Create a temporary table whose values compare as those of the referenced columns do."""
        affinities = {column.name: column.affinity for column in self._definition.columns}
        definitions = [
            f"{value} {affinities[column]} COLLATE {quote(collation)}"
            for value, column, collation in zip(
                self._values, self._columns, self._collations, strict=True
            )
        ]
        connection.execute(f"DROP TABLE IF EXISTS temp.{name}")
        connection.execute(f"CREATE TEMP TABLE {name} (number, {', '.join(definitions)})")
        connection.execute("BEGIN")
        for number, value in rows:
            if value:
                sql = f"INSERT INTO {name} VALUES (?, {', '.join(placeholders(value))})"
                connection.execute(sql, (number, *value))
        connection.execute("COMMIT")
        connection.execute(f"CREATE INDEX {name}_value ON {name} ({', '.join(self._values)})")
        connection.execute(f"ANALYZE temp.{name}")

    # The parent of a returning reference

    def find_parent(
        self, value: Key, since: int, *, is_enforced: bool, predates_change: bool
    ) -> Item | Problem | None:
        """Check that a value will belong to the row that had it at the commit `since`.

        Return the row of the plan that brings the value back, or that gives it up if no row had it.
        Return None if no such row is needed. If the reference `predates_change`, it may also lose a
        parent that it had only because of the change.
        """
        if not self._log:
            return Problem(Reason.MIGRATED, detail=self._definition.name)
        givers = self.givers(value)
        if len(givers) == 1 and not self._has_others_changes:
            return givers[0]
        loss = next(self._losses(value, since), None)
        if givers:
            return self._check_givers(givers, since, loss)
        return self._check_holder(
            value, since, loss, is_enforced=is_enforced, predates_change=predates_change
        )

    def _check_givers(
        self, givers: Sequence[Item], since: int, loss: Write | None
    ) -> Item | Problem:
        giver = next((item for item in givers if loss and loss.key == item.row.id.key), givers[0])
        key = giver.row.id.key
        is_same_row = not loss or loss.is_own or loss.key == key
        changes = list(takewhile(lambda write: not write.is_own, self._changes(key, since)))
        if is_same_row and self._is_continuous(changes, loss):
            return giver
        return self._replaced(key, [loss, *changes])

    def _check_holder(
        self,
        value: Key,
        since: int,
        loss: Write | None,
        *,
        is_enforced: bool,
        predates_change: bool,
    ) -> Item | Problem | None:
        holder = self._holder(value)
        item = self._store.find(self._id(holder)) if holder else None
        if holder and not (item and self._is_affected(item)):
            return self._check_unaffected_holder(holder, since, loss)
        if loss:
            return Problem(Reason.PARENT_GONE, self._id(loss.key), self._later([loss]))
        if is_enforced or (not predates_change and self._has_kept_value(holder, since)):
            return Problem(Reason.PARENT_GONE, self._id(holder or value))
        self.has_dangling_references = True  # The reference had no parent before either.
        return item

    def _has_kept_value(self, holder: Key | None, since: int) -> bool:
        return holder is not None and not self._changes(holder, since)

    def _check_unaffected_holder(
        self, holder: Key, since: int, loss: Write | None
    ) -> Problem | None:
        # The writes of the change cancel out, or else the row would be affected.
        changes = [write for write in self._changes(holder, since) if not write.is_own]
        if (not loss or loss.key == holder) and self._is_continuous(changes, loss):
            return None
        return self._replaced(holder, [loss, *changes])

    def _is_continuous(self, changes: Sequence[Write], loss: Write | None) -> bool:
        """Return whether a row had the value before its `changes`, and has not been replaced."""
        if any(write.kind is Kind.DELETE and not write.is_own for write in changes):
            return False
        return not changes or changes[0] == loss

    def _replaced(self, key: Key, writes: Iterable[Write | None]) -> Problem:
        return Problem(Reason.PARENT_REPLACED, self._id(key), self._later(writes))

    def _later(self, writes: Iterable[Write | None]) -> ChangeId | None:
        commits = [write.commit for write in writes if write and not write.is_own]
        return self._journal.change_id(max(commits)) if commits else None

    def _losses(self, value: Key, since: int) -> Iterator[Write]:
        assert self._log
        for write in self._log.losses(self._columns, self._collations, value, since):
            if self._writes.counts(self.table, write, since):
                yield write

    def _changes(self, key: Key, since: int) -> list[Write]:
        assert self._log
        writes = self._log.changes(self._columns, key, since)
        return [write for write in writes if self._writes.counts(self.table, write, since)]

    def _holder(self, value: Key) -> Key | None:
        terms = [
            f"{quote(name)} COLLATE {quote(collation)}"
            for name, collation in zip(self._columns, self._collations, strict=True)
        ]
        rows = self._journal.copy.execute(
            f"SELECT {', '.join(map(quote, self._definition.key_names))}"
            f" FROM main.{quote(self._definition.name)} WHERE {equal_sql(terms, value)} LIMIT 1",
            value,
        ).fetchall()
        return rows[0] if rows else None

    def _fill_given_values(self) -> None:
        if not self._has_given_values:
            self._has_given_values = True
            rows = ((item.number, self._value(item.target)) for item in self._items())
            self._fill(self._journal.copy, self._name, rows)

    def givers(self, value: Key) -> list[Item]:
        """Return the rows of the plan that get a value back. The trial lets only one have it."""
        self._fill_given_values()
        copy = self._journal.copy
        sql = f"SELECT number FROM {self._name} WHERE {equal_sql(self._values, value)}"
        return [self._store.get(number) for (number,) in copy.execute(sql, value).fetchall()]

    # The children that would lose their parent or get another one

    @cached_property
    def is_contested(self) -> bool:
        """Whether any row of the plan could affect the rows that refer to these columns."""
        return any(self._contested_values())

    def _contested_values(self) -> Iterator[tuple[int, Key | None]]:
        """Yield the rows of the plan with the values to which no other row may refer.

        These are the values that a row gives up, and those that it takes from a later holder.
        """
        for item in self._items():
            if item.row.action is not Action.RESTORE and (value := self._value(item.row.now)):
                yield item.number, value
            value = self._value(item.target)
            if value and self._has_others_changes:
                losses = self._losses(value, item.first_commit)
                if any(not write.is_own for write in losses):
                    yield item.number, value

    def passes_value_on(self, item: Item) -> bool:
        """Return whether another row of the plan gets the value that a row has now."""
        value = self._value(item.row.now)
        return bool(value and any(giver.number != item.number for giver in self.givers(value)))

    def find_children(
        self, reference: Reference, connection: sqlite3.Connection, child: TableDefinition
    ) -> Iterator[tuple[int, Key]]:
        """Yield the number of each contested row with the key of each row that refers to it."""
        name = f"{self._name}_contested"
        self._fill_given_values()  # No table can be dropped while the query is running.
        if connection not in self._filled_connections:
            self._filled_connections.add(connection)
            self._fill(connection, name, self._contested_values())
        link = reference.link
        key = [f"c.{quote(column)}" for column in child.key_names]
        values = ", ".join(f"p.{value}" for value in self._values)
        for number, *child_key in connection.execute(
            f"SELECT {', '.join(['p.number', *key])} FROM {name} AS p"
            f" JOIN main.{quote(child.name)} AS c"
            f" ON ({values}) = ({link.child_sql('c')}) AND {link.is_set_sql('c')}"
        ):
            yield number, tuple(child_key)


def _collations(
    connection: sqlite3.Connection, table: TableDefinition, columns: Sequence[str]
) -> list[str]:
    for index in unique_indexes(connection, table.name):
        collations = dict(zip(index.columns, index.collations, strict=True))
        if collations.keys() == set(columns) and not index.is_partial:
            return [collations[name] for name in columns]
    return ["BINARY"] * len(columns)
