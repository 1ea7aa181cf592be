"""Tries the statements of an undo on the replayed copy, so that SQLite checks the constraints.

The rows are written in the reverse order of the change, which frees each unique value before
another row needs it. Rows that have exchanged unique values block each other in any order. The
change must have moved them through temporary values, so the trial retraces those steps. If a
temporary value has been taken since, it makes one up.

The cluster receives exactly the statements of the last trial, in which nothing has failed.
"""

from __future__ import annotations

import sqlite3
from pathlib import PurePosixPath
from typing import TYPE_CHECKING, Any

from django.utils.translation import gettext

from raftdjango.formats.sql.quoting import quote
from raftdjango.formats.sql.schema import unique_indexes
from raftdjango.ops.missing_rows.templates import write_command
from raftdjango.ops.undo.rows import Action, Conflict, Reason, RowId
from raftdjango.ops.undo.writes import equal_sql, placeholders
from raftdjango.storage.tables import AFTER_SLASH, FILE_TABLE

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raftdjango.formats.sql.schema import TableDefinition
    from raftdjango.ops.missing_rows.trees import Tree
    from raftdjango.ops.undo.rows import Values
    from raftdjango.ops.undo.store import Item, Store
    from raftdjango.ops.undo.undone import EffectiveWrites

_TEMPORARY_INTEGER_MAX = 2**31 - 1

_COLUMNS = ("path", "slug", "url_path")
# Each character of a materialized path sorts before the tilde.
_SAME_SLUG = "path > :parent AND path < :parent || '~' AND depth = :depth AND slug = :slug"
_STALE_PARENT = "path = :parent AND instr(:url_path, url_path) != 1"
_STALE_CHILD = (
    "path > :path AND path < :path || '~' AND depth = :depth + 1"
    " AND instr(url_path, :url_path) != 1"
)


class _RolledBack(Exception):
    """A trigger has ended the trial's transaction with RAISE(ROLLBACK)."""


class Trial:
    """One attempt to write the rows of one database. It leaves the copy as it was."""

    def __init__(self, writes: EffectiveWrites, store: Store) -> None:
        self._writes = writes
        self._journal = writes.journal
        self._copy = self._journal.copy
        self._store = store
        self._has_failed = False

    def run(self, tick: Callable[[], None], *, may_retrace: bool) -> bool:
        """Record the steps and the new conflicts. Return whether all rows could be written."""
        self._copy.execute("BEGIN")
        try:
            blocked = []
            for item in self._store.items_to_write(self._journal.alias):
                tick()
                if error := self._write(item):
                    if may_retrace:
                        blocked.append(item.number)
                    else:
                        self._leave(item, error)
            self._retrace(blocked)
            if not self._has_failed:
                self._check_paths()
        except _RolledBack:
            pass
        finally:
            self._copy.rollback()
        return not self._has_failed

    def _check_paths(self) -> None:
        """Check the URLs of pages and the names of files, which no constraint covers."""
        for number, conflict in [
            *find_url_conflicts(self._writes, self._store),
            *_find_file_conflicts(self._writes, self._store),
        ]:
            self._has_failed = True
            self._store.leave(number, conflict)

    def _retrace(self, numbers: list[int]) -> None:
        """Take back each single write of the change to the blocked rows, from last to first."""
        steps = [step for number in numbers for step in self._own_steps(number)]
        for step, number, is_final in sorted(steps, reverse=True):
            item = self._store.get(number)
            if is_final:
                if error := self._write(item):
                    self._leave(item, error)
            elif item.row.action is Action.REVERT:
                for values in self._temporary_values(item, step):
                    if values and not self._write(item, values):
                        break

    def _own_steps(self, number: int) -> list[tuple[int, int, bool]]:
        """Return each write's step, the row's number, and whether the write was its first."""
        _, table, key = self._store.get(number).row.id
        own = [w.step for w in self._writes.of_row(table, key) if w.is_own and (w.old or w.new)]
        return [(step, number, step == own[0]) for step in own]

    def _temporary_values(self, item: Item, step: int) -> Iterator[Values]:
        row = item.row
        assert row.before
        write = self._journal.logs[row.id.table].at_step(step)
        if write.old:
            yield {name: value for name, value in write.old.items() if name in row.before}
        if write.old.keys() & row.before.keys() or not write.old:
            yield self._made_up_values(item)

    def _made_up_values(self, item: Item) -> Values:
        assert item.row.after
        indexes = unique_indexes(self._copy, item.row.id.table)
        unique = {name for index in indexes for name in index.columns}
        return {
            name: _made_up(value, item.number)
            for name, value in item.row.after.items()
            if name in unique or "" in unique  # An expression may use any column.
        }

    def _write(self, item: Item, temporary: Values | None = None) -> str | None:
        """Execute one statement and record it. Return SQLite's message if it fails."""
        table = self._journal.tables[item.row.id.table]
        try:
            cursor = self._copy.execute(*_statement(table, item, temporary or item.row.before))
        except sqlite3.IntegrityError as error:
            if self._copy.in_transaction:
                return str(error)
            self._leave(item, str(error))
            raise _RolledBack from error
        if not cursor.rowcount:
            return gettext("a trigger ignores the row")
        self._store.add_step(item, temporary)
        return None

    def _leave(self, item: Item, error: str) -> None:
        self._has_failed = True
        conflict = Conflict(item.row.id, Reason.CONSTRAINT, detail=error)
        self._store.leave(item.number, self._with_rival(conflict, item.target or {}))

    def _with_rival(self, conflict: Conflict, values: Values) -> Conflict:
        """Add the row that has the same unique values, if it is easy to find."""
        alias, name, _ = conflict.row
        table = self._journal.tables[name]
        for index in unique_indexes(self._copy, name):
            described = ", ".join(f"{table.name}.{column}" for column in index.columns)
            if index.is_partial or not conflict.detail.endswith(f": {described}"):
                continue
            unique = [values.get(column) for column in index.columns]
            pairs = zip(index.columns, index.collations, strict=True)
            terms = [f"{quote(column)} COLLATE {quote(collation)}" for column, collation in pairs]
            for other in self._copy.execute(
                f"SELECT {', '.join(map(quote, table.key_names))} FROM main.{quote(table.name)}"
                f" WHERE {equal_sql(terms, unique)}",
                unique,
            ).fetchall():
                later = self._writes.last_writer(name, other, index.columns)
                rival = RowId(alias, name, other)
                tree = self._writes.trees.get(name)
                if tree and index.columns == (tree.root_column,):
                    conflict = conflict._replace(
                        detail=gettext("its position in the tree is taken")
                    )
                return conflict._replace(columns=index.columns, other=rival, later=later)
        return conflict


def _made_up(value: Any, number: int) -> Any:
    """Return a value of the same type that no other row is likely to have."""
    if isinstance(value, int | float):
        return _TEMPORARY_INTEGER_MAX - number
    if isinstance(value, str):
        return f"{value}~{number}"
    return value if value is None else bytes(value) + b"~%d" % number


def _statement(table: TableDefinition, item: Item, values: Values | None) -> tuple[str, list[Any]]:
    name = f"main.{quote(table.name)}"
    key = item.row.id.key
    has_key = equal_sql(map(quote, table.key_names), key)
    if values is None:
        return f"DELETE FROM {name} WHERE {has_key}", list(key)
    columns = list(map(quote, values))
    if item.row.action is Action.RESTORE:
        return (
            f"{write_command('INSERT', table)} INTO {name} ({', '.join(columns)})"
            f" VALUES ({', '.join(placeholders(values.values()))})",
            list(values.values()),
        )
    assignments = equal_sql(columns, values.values(), ", ")
    sql = f"{write_command('UPDATE', table)} {name} SET {assignments} WHERE {has_key}"
    return sql, [*values.values(), *key]


def _find_file_conflicts(writes: EffectiveWrites, store: Store) -> Iterator[tuple[int, Conflict]]:
    """Yield the numbers and conflicts of the restored files that would clash with a directory."""
    alias = writes.journal.alias
    select = f"SELECT bucket, name FROM main.{FILE_TABLE} WHERE bucket = ? AND name"
    for number, row, *_ in store.items(alias, FILE_TABLE):
        if row.action is not Action.RESTORE or not store.is_written(number):
            continue
        bucket, name = row.id.key
        directories = list(map(str, PurePosixPath(name).parents))
        for other in writes.journal.copy.execute(
            f"{select} IN ({', '.join(placeholders(directories))})"
            f" UNION ALL {select} > ? AND name < ? LIMIT 1",
            (bucket, *directories, bucket, f"{name}/", name + AFTER_SLASH),
        ).fetchall():
            rival = RowId(alias, FILE_TABLE, other)
            later = writes.last_writer(FILE_TABLE, other, ("name",))
            detail = gettext("a file and a directory would have the same name")
            yield number, Conflict(row.id, Reason.CONSTRAINT, ("name",), rival, later, detail)


def find_url_conflicts(writes: EffectiveWrites, store: Store) -> list[tuple[int, Conflict]]:
    """Return the numbers and conflicts of the plan's pages, which the copy must already have.

    Wagtail cannot serve a page whose sibling has the same slug. It also copies each page's URL into
    the `url_path` of all descendants, so a page would keep a dead URL if it missed a parent's
    renaming.
    """
    trees = {table: tree for table, tree in writes.trees.items() if tree.has_wagtail_urls}
    items = store.items_to_write(writes.journal.alias) if trees else ()
    return [
        (item.number, conflict)
        for item in items
        if item.row.id.table in trees and item.target and item.alters(_COLUMNS)
        for conflict in _conflicts(writes, trees[item.row.id.table], item)
    ]


def _conflicts(writes: EffectiveWrites, tree: Tree, item: Item) -> Iterator[Conflict]:
    page = item.target
    assert page
    journal = writes.journal
    key = ", ".join(map(quote, journal.tables[tree.table].key_names))
    select = f"SELECT {key} FROM main.{quote(tree.table)} WHERE path != :path"
    parameters = page | {"parent": page["path"][: -tree.step_length]}
    for condition, detail in (
        (_SAME_SLUG, gettext("another page has its URL")),
        (_STALE_PARENT, gettext("its parent has a different URL now")),
        (_STALE_CHILD, gettext("a child page would keep an outdated URL")),
    ):
        for other in journal.copy.execute(f"{select} AND {condition}", parameters).fetchall():
            # Without a later write, the URLs were already like this before the change.
            if later := writes.last_writer(tree.table, other, ("slug", "url_path")):
                rival = RowId(journal.alias, tree.table, other)
                yield Conflict(item.row.id, Reason.CONSTRAINT, ("url_path",), rival, later, detail)
                return
