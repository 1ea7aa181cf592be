"""Performs the ON DELETE and ON UPDATE actions of foreign keys for blind writes.

A captured write-set already includes the rows that were changed by foreign key actions. A blind
update or delete does not, and SQLite's own actions are disabled while rows are applied (see
`foreign_key_checks.py`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.formats.entries import ApplyResult, ApplyResultKind
from raftdjango.formats.sql.schema import ROW_CHANGING_ACTIONS
from raftdjango.node.applier.errors import Rejected, operational_error
from raftdjango.node.applier.foreign_key_checks import FOREIGN_KEY_FAILED

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Callable

    from raftdjango.formats.entries import Row, Value
    from raftdjango.node.applier.foreign_key_checks import ForeignKeyChecks
    from raftdjango.node.applier.table_sql import Reference, TableSql, TableSqlCache

    Assignments = tuple[tuple[int, Value], ...]

DEPTH_MAX = 250
"""Maximum depth of cascading updates."""


class ForeignKeyActions:
    """Updates or deletes a row together with the rows that depend on it.

    Rows must be passed in the form returned by the `TableSql.select` query.
    """

    def __init__(
        self,
        cursor: sqlite3.Cursor,
        table_sql: TableSqlCache,
        checks: ForeignKeyChecks,
        *,
        on_table_changed: Callable[[str], None],
        on_key_changed: Callable[[], None],
    ) -> None:
        self._cursor = cursor
        self._table_sql = table_sql
        self._checks = checks
        self._on_table_changed = on_table_changed
        self._on_key_changed = on_key_changed

    def delete(self, sql: TableSql, row: Row) -> None:
        """Delete a row and perform the ON DELETE actions of the foreign keys that refer to it."""
        rows_to_delete = [(sql, row)]
        seen_row_ids = {(sql.table.name, sql.table.key_of(row))}
        # The list grows during the loop until it contains all descendants of the row.
        for parent, old_row in rows_to_delete:
            for reference in parent.incoming:
                action = reference.foreign_key.on_delete
                for child, child_row in self._child_rows(reference, old_row, action):
                    row_id = child.table.name, child.table.key_of(child_row)
                    if row_id in seen_row_ids:
                        continue
                    if action == "CASCADE":
                        seen_row_ids.add(row_id)
                        rows_to_delete.append((child, child_row))
                    else:
                        self.update(
                            child, child_row, self._detach_assignments(child, reference, action)
                        )
        for parent, old_row in reversed(rows_to_delete):
            self._cursor.execute(parent.delete_by_key, parent.table.key_of(old_row))
            self._on_table_changed(parent.table.name)
            self._checks.record_deleted(parent, old_row)
        for parent, old_row in rows_to_delete:
            self._check_restrict(parent, old_row)

    def update(self, sql: TableSql, old_row: Row, changes: Assignments, depth: int = 0) -> None:
        """Update a row and perform the ON UPDATE actions of the foreign keys that refer to it."""
        if depth > DEPTH_MAX:
            # This text is stored in apply results. Rewording it would make nodes diverge.
            raise operational_error("too many levels of trigger recursion")
        new_row = self._update_row(sql, old_row, changes)
        for reference in sql.incoming:
            if reference.values(old_row) == reference.values(new_row):
                continue
            action = reference.foreign_key.on_update
            for child, child_row in self._child_rows(reference, old_row, action):
                if action == "CASCADE":
                    values = [new_row[position] for position in reference.positions]
                    child_changes = _assignments(child, reference, values)
                else:
                    child_changes = self._detach_assignments(child, reference, action)
                self.update(child, child_row, child_changes, depth + 1)

    def _update_row(self, sql: TableSql, old_row: Row, changes: Assignments) -> Row:
        """Update a single row and return it as stored by SQLite."""
        columns, values = zip(*changes, strict=True)
        key = list(sql.table.key_of(old_row))
        self._cursor.execute(sql.update(columns), (*values, *key))
        self._on_table_changed(sql.table.name)
        for position, value in changes:
            if position in sql.table.key:
                self._on_key_changed()
                key[sql.table.key.index(position)] = value
        new_row: Row = self._cursor.execute(sql.select_by_key, key).fetchone() or old_row
        self._checks.record_updated(sql, old_row, new_row)
        return new_row

    def _check_restrict(self, sql: TableSql, deleted_row: Row) -> None:
        """Enforce ON DELETE RESTRICT, which is checked immediately, not at the end of the entry."""
        for reference in sql.incoming:
            foreign_key = reference.foreign_key
            if (
                foreign_key.on_delete != "RESTRICT"
                or (values := reference.values(deleted_row)) is None
            ):
                continue
            if self._cursor.execute(foreign_key.child_exists_sql, values).fetchall():
                kind = ApplyResultKind.INTEGRITY_ERROR
                raise Rejected(
                    ApplyResult(kind, table=foreign_key.child, message=FOREIGN_KEY_FAILED)
                )

    def _child_rows(
        self, reference: Reference, old_row: Row, action: str
    ) -> list[tuple[TableSql, Row]]:
        """Return the child rows of `old_row` that the foreign key action `action` must change."""
        if action not in ROW_CHANGING_ACTIONS or (values := reference.values(old_row)) is None:
            return []
        child = self._table_sql.by_name(reference.foreign_key.child)
        if child is None or not child.table.key:
            return []
        select = f"{child.select} WHERE {reference.foreign_key.child_where}"
        return [(child, row) for row in self._cursor.execute(select, values).fetchall()]

    def _detach_assignments(
        self, child: TableSql, reference: Reference, action: str
    ) -> Assignments:
        """Return the assignments that SET NULL or SET DEFAULT makes in a child row."""
        columns = child.definition.columns if action == "SET DEFAULT" and child.definition else ()
        defaults = {child.fold(column.name): column.default for column in columns if column.default}
        values = [
            self._cursor.execute(f"SELECT {defaults[name]}").fetchall()[0][0]
            if name in defaults
            else None
            for name in reference.foreign_key.columns
        ]
        return _assignments(child, reference, values)


def _assignments(child: TableSql, reference: Reference, values: list[Value]) -> Assignments:
    """Pair the values with the positions of the foreign key's columns in the child table."""
    names = [child.fold(column) for column in child.table.columns]
    if generated_columns := sorted(set(reference.foreign_key.columns).difference(names)):
        # This text is stored in apply results. Rewording it would make nodes diverge.
        raise operational_error(f'cannot UPDATE generated column "{generated_columns[0]}"')
    return tuple(zip(map(names.index, reference.foreign_key.columns), values, strict=True))
