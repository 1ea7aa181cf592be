"""Recovers the values that one change has overwritten, for `restore --updated-by FIRST-LAST`.

The change consists of the entries from FIRST to LAST that have the same origin as those two entries
(see `series.py`). Comparing values cannot show that nobody has written since: a value may have been
changed and changed back, and a primary key may belong to a new row. The archive is therefore
replayed from just before the change up to the present. Triggers save the values that the change
overwrites, and mark those that a later write touches.

A write touches a column if it changes the value, or if it was apparently meant to set it:

* It names that column, but not all columns as `save()` does.
* It changes nothing in the row. This is all that the log records about a transaction that sets a
  column to its current value.

If a transaction inserts a row and then updates it, the row's first values were never committed.
They are often placeholders, as after `get_or_create()`, so they are not restored.

A migration may have converted or replaced a column in a way that the replay cannot see. For
example, converting euros to cents leaves a wrong price of 0 as it is. So the operator must vouch
for any later migration, and one that visibly changes the column ends the undo.
"""

from __future__ import annotations

import hashlib
from collections import defaultdict
from contextlib import ExitStack, closing
from itertools import count, groupby
from typing import TYPE_CHECKING

from raftdjango.applier import open_database
from raftdjango.applier.database import OPEN_TIMEOUT_S
from raftdjango.archive import ArchiveError
from raftdjango.client.ids import ORIGIN_SLICE
from raftdjango.entries import Restore, Update, WriteSet
from raftdjango.entries.packed import has_operation
from raftdjango.messages.advice import instruction
from raftdjango.ops.backups.replay import Replay, ReplayFailed, batches
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.history.reading import BATCH_ENTRIES_MAX, applied_command
from raftdjango.ops.history.reverting import COPY_ADVICE, attach_saved, replaces_tables
from raftdjango.ops.history.terms import MIGRATIONS_TABLE, has_restorable_values
from raftdjango.ops.missing_rows.plan import table_name
from raftdjango.ops.missing_rows.scratch_tables import (
    ROW_NUMBER,
    column_list,
    key_text,
    ordinary_tables,
)
from raftdjango.ops.missing_rows.values import SavedTable, State, is_same_sql
from raftdjango.sql.quoting import quote
from raftdjango.sql.raw_text import read_any_text
from raftdjango.sql.schema import fold_case, has_table, names, read_table

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence
    from pathlib import Path

    from raftdjango.archive import Timeline
    from raftdjango.entries.feed import FeedEntry
    from raftdjango.fileio.progress import ProgressCallback
    from raftdjango.ops.history.reverting import IndexRange
    from raftdjango.sql.schema import TableDefinition

_PREFIX = "raft_history_values"
"""The beginning of the names of this module's tables, triggers and SQL functions."""
_OWN, _OTHER, _MIGRATION = range(3)


def _find_origin(timeline: Timeline, change: IndexRange) -> bytes:
    first, last = (applied_command(next(timeline.entries(index, index))) for index in change)
    if first and last and first.proposal_id[ORIGIN_SLICE] == last.proposal_id[ORIGIN_SLICE]:
        return first.proposal_id[ORIGIN_SLICE]
    raise OperationAborted(
        f"Nothing was changed, because {change} is not a change that one process made to this "
        f"database. {COPY_ADVICE}"
    )


def _resolve_columns(
    tables: Mapping[str, TableDefinition], labels: Iterable[str]
) -> list[SavedTable]:
    columns_by_table: dict[TableDefinition, dict[str, None]] = {}
    for label in labels:
        table, column = _resolve_column(tables, label)
        columns_by_table.setdefault(table, {})[column] = None
    return [
        SavedTable(f"{_PREFIX}_{number}", table, tuple(columns))
        for number, (table, columns) in enumerate(columns_by_table.items())
    ]


def _resolve_column(
    tables: Mapping[str, TableDefinition], label: str
) -> tuple[TableDefinition, str]:
    # The names of both tables and columns can contain dots.
    for dot in (position for position, character in enumerate(label) if character == "."):
        table = tables.get(fold_case(table_name(label[:dot])))
        if table and has_restorable_values(table):
            for column in table.column_names:
                if (
                    fold_case(column) == fold_case(label[dot + 1 :])
                    and column not in table.key_names
                ):
                    return table, column
    raise OperationAborted(
        f"Nothing was changed, because {label} is not a column whose values can be restored. Name "
        "a model or table and its column at the time of the change, as in shop.Product.price. "
        "Primary keys, generated columns and raftdjango's own tables are not supported. "
        f"{COPY_ADVICE}"
    )


class OverwrittenValues:
    """Replays the archive, and keeps the scratch tables of a `ValuePlan` up to date."""

    def __init__(
        self, alias: str, timeline: Timeline, change: IndexRange, columns: Sequence[str], path: Path
    ) -> None:
        """`path` is a node's database as of the entry before the change."""
        self._alias = alias
        self._timeline = timeline
        self._change = change
        self._origin = _find_origin(timeline, change)
        with ExitStack() as resources:
            self._replay = resources.enter_context(closing(Replay(path)))
            self._connection = self._replay.connection
            self.copy = resources.enter_context(
                closing(open_database(path, timeout_s=OPEN_TIMEOUT_S))
            )
            """A connection to the replayed database that has none of this module's triggers."""
            self.copy.execute("PRAGMA foreign_keys = OFF")
            self.copy.execute("PRAGMA synchronous = OFF")
            for connection in (self._connection, self.copy):
                attach_saved(connection, path.with_name("saved.sqlite3"))
            self.tables = _resolve_columns(ordinary_tables(self.copy, "main"), columns)
            self._resources = resources.pop_all()
        self._index = change.first - 1
        self._is_own = False
        self._assigned_by_index: dict[int, dict[int, int]] = defaultdict(dict)
        """The positions of the columns that the current UPDATE names, and whether each changes.

        They are kept by log index, because a rejected entry leaves its columns behind.
        """
        self._inserted_rows: set[tuple[int, bytes]] = set()
        """The log index and the name of each row that the change inserts in the current batch."""
        self._first_migrations = self._migrations()
        self._was_altered = False
        create_function = self._connection.create_function
        create_function(f"{_PREFIX}_is_own", 0, lambda: self._is_own)
        create_function(f"{_PREFIX}_step", 0, count().__next__)
        create_function(f"{_PREFIX}_assign", 2, self._assign)
        create_function(f"{_PREFIX}_is_set", 2, self._is_set)
        create_function(f"{_PREFIX}_end", 0, self._assigned_by_index.clear)
        create_function(f"{_PREFIX}_insert", 1, self._insert)
        create_function(f"{_PREFIX}_is_new", 1, self._is_new)
        for saved in self.tables:
            for sql in saved.create_sql():
                self._connection.execute(sql)
        self._create_triggers()

    def close(self) -> None:
        """Close the databases."""
        self._resources.close()

    def advance(self, last: int, progress: ProgressCallback, *, trusts_migrations: bool) -> None:
        """Replay up to log index `last`, or raise `OperationAborted` if the undo is not safe."""
        try:
            self._replay_to(last, progress)
        except (ArchiveError, ReplayFailed) as error:
            # The error itself advises another restore point, which an undo cannot use.
            raise self._cannot_undo(
                f"some of the archive's entries after log index {self._index} are missing or "
                "unusable, so the later writes are unknown"
            ) from error
        self._check_has_values()
        if not trusts_migrations:
            self._check_no_migrations()

    def _replay_to(self, last: int, progress: ProgressCallback) -> None:
        start = self._index
        for batch in batches(self._timeline.entries(start + 1, last), BATCH_ENTRIES_MAX):
            for kind, group in groupby(batch, self._kind):
                entries = list(group)
                self._is_own = kind == _OWN
                if kind == _MIGRATION:
                    self._apply_migration(entries)
                else:
                    self._replay.apply(entries)
                if kind == _OTHER:
                    self._mark_unchanged_rows(entries)
            self._inserted_rows.clear()
            self._index = batch[-1].index
            progress(self._index - start, last - start)

    def _kind(self, entry: FeedEntry) -> int:
        command = applied_command(entry)
        if command and isinstance(command.body, Restore):
            raise self._cannot_undo(f"the database was restored at log index {entry.index}")
        if not (command and isinstance(command.body, WriteSet)):
            return _OTHER
        if command.body.fence or replaces_tables(command.body):
            return _MIGRATION
        is_own = command.proposal_id[ORIGIN_SLICE] == self._origin
        return _OWN if is_own and entry.index <= self._change.last else _OTHER

    def _check_has_values(self) -> None:
        for saved in self.tables:
            if not self.copy.execute(f"SELECT 1 FROM {saved.name} LIMIT 1").fetchall():
                raise OperationAborted(
                    f"Nothing was changed, because change {self._change} did not alter "
                    f"{_describe_columns([saved])}. {COPY_ADVICE}"
                )

    def _cannot_undo(self, reason: str) -> OperationAborted:
        point = self._change.first - 1
        export = instruction("backup", "FILE", "--as-of", point, "--database", self._alias)
        return OperationAborted(
            f"Nothing was changed. Change {self._change} cannot be undone, because {reason}. To "
            f"write the earlier data to an SQLite file from which you can copy values, {export}."
        )

    # Later writes

    def _create_triggers(self) -> None:
        for saved in self.tables:
            table = read_table(self._connection, saved.table.name)
            assert table
            for number, (event, when, body) in enumerate(_triggers(saved, table)):
                self._connection.execute(
                    f"CREATE TEMP TRIGGER {saved.name}_{number} {event} ON main.{quote(table.name)}"
                    f" WHEN {when} BEGIN {body} END"
                )

    def _insert(self, row: bytes) -> None:
        self._inserted_rows.add((self._replay.current_index(), row))

    def _is_new(self, row: bytes) -> bool:
        return (self._replay.current_index(), row) in self._inserted_rows

    def _assign(self, column: int, is_changed: int) -> None:
        self._assigned_by_index[self._replay.current_index()][column] = is_changed

    def _is_set(self, column: int, column_count: int) -> bool:
        """Return whether the current UPDATE was meant to set a column that it does not change."""
        assigned = self._assigned_by_index[self._replay.current_index()]
        if column not in assigned:
            return not assigned  # A table with triggers has its key assigned if nothing changes.
        return len(assigned) < column_count or not any(assigned.values())

    def _mark_unchanged_rows(self, entries: Iterable[FeedEntry]) -> None:
        """Mark the rows of the updates without changes, which the applier does not execute."""
        tables = {fold_case(saved.table.name): saved for saved in self.tables}
        self._connection.execute("BEGIN")
        for update in _updates(entries):
            if not update.changes and (saved := tables.get(fold_case(update.table.name))):
                marks = saved.each(f"state{{n}} = max(state{{n}}, {State.REWRITTEN:d})", ", ")
                same_key = " AND ".join(f"{name} = ?" for name in saved.key)
                sql = f"UPDATE {saved.name} SET {marks} WHERE {same_key}"
                self._connection.execute(sql, update.key)
        self._connection.execute("COMMIT")

    # Migrations

    def _apply_migration(self, entries: Sequence[FeedEntry]) -> None:
        # The triggers would prevent a migration from dropping their columns.
        for name in names(self._connection, "trigger", database="temp"):
            if name.startswith(_PREFIX):
                self._connection.execute(f"DROP TRIGGER temp.{name}")
        before = [self._describe(saved) for saved in self.tables]
        self._replay.apply(entries)
        for saved, (table, digest) in zip(self.tables, before, strict=True):
            new_table, new_digest = self._describe(saved)
            self._was_altered |= new_table != table
            if new_digest != digest:
                raise self._cannot_undo(
                    "a migration has since renamed, removed or rewritten "
                    f"{_describe_columns([saved])}"
                )
        self._create_triggers()

    def _describe(self, saved: SavedTable) -> tuple[TableDefinition | None, bytes]:
        """Return a table's definition, and a digest of the keys and the watched columns."""
        table = read_table(self._connection, saved.table.name)
        if table is None or not set(saved.columns) <= set(table.column_names):
            return table, b""
        columns = [*table.key_names, *saved.columns]
        affinities = {column.name: column.affinity for column in table.columns}

        def read() -> bytes:
            digest = hashlib.sha256(repr([(name, affinities[name]) for name in columns]).encode())
            selection = column_list("n", columns)
            for row in self._connection.execute(
                f"SELECT {selection} FROM main.{quote(table.name)} AS n ORDER BY {selection}"
            ):
                digest.update(repr(row).encode())
            return digest.digest()

        return table, read_any_text(self._connection, read)[0]

    def _migrations(self) -> set[tuple[str, str, str]]:
        if not has_table(self._connection, MIGRATIONS_TABLE):
            return set()
        return set(self._connection.execute(f"SELECT app, name, applied FROM {MIGRATIONS_TABLE}"))

    def _check_no_migrations(self) -> None:
        rows = self._migrations() ^ self._first_migrations
        migrations = sorted({f"{app}.{name}" for app, name, _ in rows})
        if migrations or self._was_altered:
            raise OperationAborted(
                "Nothing was changed, because the database has been migrated since the update: "
                f"{', '.join(migrations) or 'ALTER TABLE'}. The earlier values would be restored "
                "exactly as they were, without any conversion. If these migrations neither convert "
                f"nor replace {_describe_columns(self.tables)}, add --trust-migrations."
            )


def _describe_columns(tables: Iterable[SavedTable]) -> str:
    return ", ".join(f"{saved.table.name}.{name}" for saved in tables for name in saved.columns)


def _updates(entries: Iterable[FeedEntry]) -> Iterator[Update]:
    for command in map(applied_command, entries):
        if command and isinstance(command.body, WriteSet) and has_operation(command.body, Update):
            yield from (item for item in command.body.operations if isinstance(item, Update))


def _triggers(saved: SavedTable, table: TableDefinition) -> Iterator[tuple[str, str, str]]:
    """Yield the event, the condition and the body of each trigger for a table."""
    is_own = f"{_PREFIX}_is_own()"
    is_same = is_same_sql("NEW.{column}", "OLD.{column}")
    this_row = f"{saved.has_key_sql('OLD')} AND NOT is_gone"
    keeps_key = " AND ".join(is_same.format(column=quote(name)) for name in table.key_names)
    lose_old, lose_new = (
        f"UPDATE {saved.name} SET is_gone = 1 WHERE {saved.has_key_sql(row)}"
        for row in ("OLD", "NEW")
    )
    row_name = f"CAST('{saved.name} ' || {key_text('NEW', table.key_names)} AS BLOB)"
    # The statements are in one trigger, because the order of several triggers is undefined.
    alters = f"{is_own} AND NOT ({saved.each(is_same, ' AND ')})"
    # If another write comes between two writes of the change, its value is the one to restore.
    saves = saved.each(
        f"old{{n}} = iif({is_same} OR state{{n}} IS {State.UNTOUCHED:d}, old{{n}}, OLD.{{column}}),"
        f" new{{n}} = iif({is_same}, new{{n}}, NEW.{{column}}), via{{n}} = OLD.{{column}},"
        f" state{{n}} = iif({is_same}, state{{n}}, {State.UNTOUCHED:d})",
        ", ",
    )
    others = [name for name in table.column_names if name not in table.key_names]
    # The maximum of NULL and any other value is NULL.
    marks = ", ".join(
        f"state{n} = max(state{n}, NOT {is_same.format(column=quote(name))}"
        f" OR {_PREFIX}_is_set({others.index(name)}, {len(others)}))"
        for n, name in enumerate(saved.columns)
    )
    yield (
        "AFTER UPDATE",
        "1",
        f"INSERT INTO {saved.name} ({ROW_NUMBER}, is_new, {', '.join(saved.key)})"
        f" SELECT {_PREFIX}_step(), {_PREFIX}_is_new({row_name}),"
        f" {column_list('OLD', table.key_names)}"
        f" WHERE {alters} AND NOT EXISTS (SELECT 1 FROM {saved.name} WHERE {this_row});"
        f" UPDATE {saved.name} SET last_step = {_PREFIX}_step(), steps = steps + 1, {saves}"
        f" WHERE {this_row} AND {alters};"
        f" UPDATE {saved.name} SET {marks} WHERE {this_row} AND NOT {is_own};"
        f" {lose_old} AND NOT ({keeps_key}); {lose_new} AND NOT ({keeps_key});"
        f" SELECT {_PREFIX}_end();",
    )
    for position, name in enumerate(others):
        is_changed = f"NOT {is_same.format(column=quote(name))}"
        note = f"SELECT {_PREFIX}_assign({position}, {is_changed});"
        yield f"BEFORE UPDATE OF {quote(name)}", f"NOT {is_own}", note
    yield "AFTER DELETE", "1", f"{lose_old};"
    # REPLACE deletes a row without firing its triggers.
    yield "AFTER INSERT", "1", f"{lose_new}; SELECT {_PREFIX}_insert({row_name}) WHERE {is_own};"
