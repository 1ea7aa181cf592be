"""Decides where the replay of a database starts, and which of its tables are watched."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING

from django.utils.translation import gettext

from raftdjango.formats.archive.time_index import TimeIndex
from raftdjango.formats.entries import BlindInsert, Insert, InsertStaged, WriteSet
from raftdjango.formats.sql.schema import ROW_CHANGING_ACTIONS, fold_case, foreign_keys
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.history.changes import ChangeId
from raftdjango.ops.history.tables import never_undone_tables
from raftdjango.ops.missing_rows.trees import find_trees
from raftdjango.ops.undo.commits import applied_command, row_tables, statement_effects
from raftdjango.utils.advice import instruction

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Iterator, Mapping, Sequence

    from raftdjango.formats.archive import Timeline
    from raftdjango.formats.entries.feed import FeedEntry
    from raftdjango.formats.sql.schema import TableDefinition
    from raftdjango.ops.history.changes import Change
    from raftdjango.ops.undo.references import Reference


class Scope:
    """The part of one database's log that concerns some changes, which may have no commit in it."""

    def __init__(
        self,
        alias: str,
        timeline: Timeline,
        changes: Sequence[Change],
        references: Sequence[Reference],
    ) -> None:
        """Read the changes' commits. Raise `OperationAborted` if one of them cannot be undone."""
        self.alias = alias
        self.commits = {index for change in changes for index in change.commits.get(alias, ())}
        self.last_commit_by_table: dict[str, int] = {}
        self._tables_with_new_rows: set[str] = set()
        self._statement_tables: set[str] = set()
        self._replaced_tables: set[str] = set()
        self._references = references
        self._never_undone = never_undone_tables()
        if self.commits:
            for entry in timeline.entries(min(self.commits), max(self.commits)):
                if entry.index in self.commits:
                    self._read(entry)
        self.start = self._find_start(timeline, min(changes, key=lambda change: change.time_ms))
        """The log index of the last entry before the changes."""

    def _find_start(self, timeline: Timeline, first: Change) -> int:
        starts = [min(self.commits) - 1] if self.commits else []
        is_linked = any(
            child != parent and self.alias in {child, parent}
            for child, parent, _ in self._references
        )
        is_first = first.commits.keys() == {self.alias}
        if not starts or (is_linked and not is_first):
            starts.append(_index_before(timeline, first.time_ms))
        return min(starts)

    def _read(self, entry: FeedEntry) -> None:
        command = applied_command(entry)
        body = command.body if command else None
        # A request may create tables, for example when it stores the site's first upload.
        if not isinstance(body, WriteSet) or body.fence or statement_effects(body).altered:
            raise not_undoable(ChangeId(self.alias, entry.index), is_alone=len(self.commits) == 1)
        effects = statement_effects(body)
        tables = (row_tables(body) | effects.written) - self._never_undone
        self._statement_tables |= effects.written & tables
        self._replaced_tables |= effects.replaced & tables
        self.last_commit_by_table.update(dict.fromkeys(tables, entry.index))
        self._tables_with_new_rows |= row_tables(body, Insert, InsertStaged, BlindInsert) & tables

    def unrecorded_tables(self, tables: Mapping[str, TableDefinition]) -> set[str]:
        """Return the tables in which triggers cannot see all that the changes did."""
        return self._replaced_tables | {
            name
            for name in self._statement_tables
            if name not in tables or not tables[name].key or tables[name].has_conflict_clause
        }

    def watched_tables(
        self, connection: sqlite3.Connection
    ) -> tuple[set[str], dict[str, set[str]]]:
        """Return the tables that the changes may have written, and the linked columns by table.

        The second result has all tables to watch. All names are case-folded.
        """
        written = _with_cascades(connection, set(self.last_commit_by_table)) - self._never_undone
        columns: dict[str, set[str]] = defaultdict(set, {table: set() for table in written})
        for table, names in self._linked_columns(written):
            columns[table].update(map(fold_case, names))
        for table, tree in find_trees().items():
            if table in written:
                columns[table].add(fold_case(tree.root_column))
        return written, dict(columns)

    def _linked_columns(self, written: set[str]) -> Iterator[tuple[str, Sequence[str]]]:
        for child_alias, parent_alias, link in self._references:
            # What the changes have written to the other databases is not known here.
            is_related = child_alias != parent_alias or link.parent in written
            if parent_alias == self.alias and (is_related or link.child in written):
                yield link.parent, link.parent_columns
            # A child's writes show who has added its reference, and whether that dangled before.
            may_matter = not link.is_enforced or link.parent in self._tables_with_new_rows
            if child_alias == self.alias and is_related and may_matter:
                yield link.child, link.child_columns


def not_undoable(commit: ChangeId, *, is_alone: bool) -> OperationAborted:
    """Return the error for an attempt to undo a migration or a restore."""
    restore = instruction("restore", commit.index - 1, "--database", commit.alias)
    message = gettext(
        "Nothing was changed. Commit %(id)s is a migration or a restore, which cannot be "
        "undone row by row. To reverse a migration, run migrate with the name of the previous "
        "one. To return the whole database to its earlier state and lose all later writes, "
        "%(restore)s."
    ) % {"id": commit, "restore": restore}
    if is_alone:
        return OperationAborted(message)
    others = gettext(
        "To undo other commits of the same change, %(listing)s, and pass their range to --commits."
    ) % {"listing": instruction("history", "--change", commit)}
    return OperationAborted(f"{message} {others}")


def _index_before(timeline: Timeline, time_ms: int) -> int:
    """Return the last log index before a time, or the first one if the database is younger."""
    found = TimeIndex(timeline, time_ms - 1).look_up(time_ms - 1)
    earliest = min((span.first for span in timeline.spans()), default=0)
    return max(found.indexes[0] if found.last else 0, earliest)


def _with_cascades(connection: sqlite3.Connection, tables: set[str]) -> set[str]:
    """Add the tables that foreign key actions may change, which a blind write does not list."""
    children = defaultdict(set)
    for key in foreign_keys(connection):
        if not ROW_CHANGING_ACTIONS.isdisjoint({key.on_delete, key.on_update}):
            children[fold_case(key.parent)].add(fold_case(key.child))
    pending = list(tables)
    while pending:
        new_tables = children[pending.pop()] - tables
        tables |= new_tables
        pending += new_tables
    return tables
