"""Records the rows that each entry changes in subscribed tables, within the entry's transaction.

Many entries do not list the rows that they change, so TEMP triggers collect the keys of those rows
in trace tables (see `change_triggers.py`). The recorded changes are part of the replicated state,
so they must depend only on the entry and the database.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from contextlib import closing
from functools import partial
from itertools import groupby, islice, pairwise
from operator import itemgetter
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.formats.entries.rows import pack_rows
from raftdjango.formats.sql.classify import StatementKind, classify
from raftdjango.formats.sql.raw_text import read_any_text
from raftdjango.formats.sql.schema import fold_case, names, objects
from raftdjango.formats.sql.tokenizer import has_keyword, tokenize
from raftdjango.formats.sql.virtual_tables import shadow_tables, virtual_tables
from raftdjango.formats.system_tables.events import WATCHERS, Action, read_subscriptions
from raftdjango.formats.system_tables.schema import EVENT, is_project_name
from raftdjango.node.applier import subscriptions
from raftdjango.node.applier.change_triggers import TRACE_PREFIX, TraceTable, trigger_definitions

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Callable, Sequence

    from raftdjango.formats.entries import Row, Statement, Subscribe
    from raftdjango.formats.sql.schema import TableDefinition
    from raftdjango.formats.system_tables.events import Parent
    from raftdjango.node.applier.log_entries import LogEntry
    from raftdjango.node.applier.schema_cache import SchemaCache

CHANGES_PER_ROW_MAX = 100
"""Maximum number of changes in one row of `raftdjango_event`.

Changing this value requires a new format version.
"""
_NO_GENERATION = -1
"""Never matches `SchemaCache.generation`, so it forces the triggers to be recreated."""

_INSERT_EVENT = f"INSERT OR REPLACE INTO main.{EVENT} VALUES (?, ?, ?, ?, ?)"


class _SubscribedTable(NamedTuple):
    """A table that has a subscription."""

    definition: TableDefinition | None
    """The table's definition, or None if the table does not exist or cannot have triggers."""
    columns_by_table: dict[str, tuple[str, ...]]
    """The column names of the table and its existing ancestor tables, keyed by table name."""


class ChangeRecorder:
    """Records the row changes that entries make on one connection.

    Call `begin()` before each entry and `finish()` after it.
    """

    _entry: LogEntry

    def __init__(self, cursor: sqlite3.Cursor, schema: SchemaCache) -> None:
        self._cursor = cursor
        self._connection = cursor.connection
        self._schema = schema
        self._generation = _NO_GENERATION
        """The value of `SchemaCache.generation` when the triggers were created."""
        self._has_uncommitted_triggers = False
        """Whether the open transaction has created or dropped triggers."""
        self._has_created_triggers = False
        self._tables: dict[str, _SubscribedTable] = {}
        self._traces_by_key_width: dict[int, TraceTable] = {}
        """The trace tables in use, keyed by the number of primary key columns."""
        self._change_counts: Counter[str] = Counter()
        """Number of changes that the current entry has recorded for each table."""
        self._replace_targets: set[str] = set()
        """The tables in which the entry may replace rows. All of their keys have been traced."""
        self._reset_tables: set[str] = set()

    def begin_transaction(self) -> None:
        """Record that all earlier changes to the triggers have been committed or discarded."""
        self._has_uncommitted_triggers = False

    def discard_uncommitted(self) -> None:
        """Recreate the triggers before the next entry if a rollback has undone changes to them."""
        if self._has_uncommitted_triggers:
            self._generation = _NO_GENERATION

    # -- write-sets -----------------------------------------------------------------------------

    def begin(self, entry: LogEntry) -> None:
        """Prepare to record an entry's changes."""
        if self._generation != self._schema.generation:
            self._create_triggers()
        if self._tables:
            self._entry = entry
            self._change_counts.clear()
            self._replace_targets.clear()
            self._reset_tables.clear()

    def finish(self) -> None:
        """Record the changes that the current entry has made."""
        if self._tables:
            self._record_traced_changes()
            for name in sorted(self._reset_tables):
                self._record(name, [(Action.RESET,)])

    def execute(self, execute: Callable[[Statement], int], statement: Statement) -> int:
        """Run a statement with `execute`, and track changes that the triggers cannot detect."""
        if not self._tables:
            return execute(statement)
        if classify(statement.sql) is not StatementKind.SCHEMA:
            self._prepare_for_replace(statement.sql)
            return execute(statement)
        self._record_traced_changes()
        old_tables = self._tables
        old_names_by_page: dict[int, str] = {}
        # Drop the triggers before an ALTER statement, because they would interfere with it. Keep
        # the triggers for a DROP statement, which may cascade to other tables.
        if has_keyword(statement.sql, "ALTER"):
            self.drop_triggers()
            old_names_by_page = self._table_names_by_root_page()
        row_count = execute(statement)
        self._record_traced_changes()
        self._schema.refresh()
        if old_names_by_page:
            self._follow_renames(old_names_by_page)
        self._create_triggers()
        for name, table in self._tables.items():
            if (
                name not in old_tables
                or old_tables[name].columns_by_table != table.columns_by_table
            ):
                self._reset_tables.add(name)
        return row_count

    def _prepare_for_replace(self, sql: str) -> None:
        """Trace all keys of each table in which the statement may replace rows.

        SQLite fires delete triggers for replaced rows only if `recursive_triggers` is on, but that
        setting would fire the project's own triggers too. Replaced rows are instead detected by
        comparing the table's keys before and after the statement.
        """
        has_replace = _has_replace_keyword(sql)
        for name, (table, _) in self._tables.items():
            if (
                table is not None
                and (has_replace or table.has_conflict_clause)
                and name not in self._replace_targets
                and any(fold_case(token.unquoted) == name for token in tokenize(sql))
            ):
                self._replace_targets.add(name)
                self._cursor.execute(
                    self._traces_by_key_width[len(table.key)].insert_all_keys(table)
                )

    def _table_names_by_root_page(self) -> dict[int, str]:
        tables = objects(self._connection, "table")
        return {table.root_page: fold_case(table.name) for table in tables if table.root_page}

    def _follow_renames(self, old_names_by_page: dict[int, str]) -> None:
        for page, new_name in self._table_names_by_root_page().items():
            old_name = old_names_by_page.get(page, new_name)
            if old_name != new_name and old_name in self._tables:
                subscriptions.follow_rename(self._cursor, old_name, new_name)
                self._change_counts[new_name] = max(
                    self._change_counts[new_name], self._change_counts[old_name]
                )

    def _record_traced_changes(self) -> None:
        for name in self._replace_targets:
            if table := self._tables[name].definition:
                self._cursor.execute(
                    self._traces_by_key_width[len(table.key)].insert_missing_keys(table)
                )
        self._replace_targets.clear()
        for trace in self._traces_by_key_width.values():
            if self._cursor.execute(trace.select_any).fetchall():
                record = partial(self._record_net_changes, trace, self._change_counts)
                read_any_text(self._connection, record)
                self._cursor.execute(trace.clear)

    def _record_net_changes(self, trace: TraceTable, counts: Counter[str]) -> None:
        # Start from a copy of the counts, because this method is called a second time if a key is
        # not valid UTF-8.
        self._change_counts = counts.copy()
        with closing(self._connection.execute(trace.net_changes)) as cursor:
            cursor.row_factory = None
            for name, rows in groupby(cursor, itemgetter(0)):
                while chunk := [row[1:] for row in islice(rows, CHANGES_PER_ROW_MAX)]:
                    self._record(name, chunk)

    def _record(self, name: str, changes: Sequence[Row]) -> None:
        self._change_counts[name] += len(changes)
        entry = self._entry
        last_change_number = self._change_counts[name] - 1
        self._cursor.execute(
            _INSERT_EVENT,
            (name, entry.index, last_change_number, entry.time_ms, pack_rows(changes)),
        )

    # -- other entries --------------------------------------------------------------------------

    def subscribe(self, entry: LogEntry, command: Subscribe, last_change_index: int) -> None:
        """Execute a `Subscribe` command.

        `last_change_index` is a log index after which no entry has changed the subscribed table.
        """
        previous = subscriptions.subscribe(self._cursor, command, entry, last_change_index)
        if previous is not None and previous.covers(command.parents):
            return
        self._generation = _NO_GENERATION
        # The reader has missed changes, either because a parent table was added or because the
        # subscription had expired. In the latter case, watchers do not need a reset, because they
        # detect the gap from the subscription's position.
        if previous is not None and (previous.until_ms or command.reader != WATCHERS):
            self._reset(entry, [fold_case(command.table)])

    def record_restore(self, entry: LogEntry) -> None:
        """Record that a `Restore` entry may have changed any row."""
        tables = {
            subscription.table
            for subscription in read_subscriptions(self._connection)
            if subscription.until_ms
        }
        self._reset(entry, sorted(tables))

    def _reset(self, entry: LogEntry, tables: list[str]) -> None:
        self._entry = entry
        self._change_counts.clear()
        for name in tables:
            self._record(name, [(Action.RESET,)])

    def prune(self, entry: LogEntry) -> None:
        """End expired subscriptions and delete the changes that no reader needs."""
        if subscriptions.prune(self._cursor, entry):
            self._generation = _NO_GENERATION

    # -- triggers -------------------------------------------------------------------------------

    def drop_triggers(self) -> None:
        """Drop the triggers. The next call to `begin()` recreates them."""
        self._generation = _NO_GENERATION
        self._has_uncommitted_triggers = True
        if self._has_created_triggers:
            for name in names(self._connection, "trigger", database="temp"):
                if name.startswith(TRACE_PREFIX):
                    self._cursor.execute(f"DROP TRIGGER temp.{name}")

    def _create_triggers(self) -> None:
        self.drop_triggers()
        parents_by_table: dict[str, set[Parent]] = defaultdict(set)
        for subscription in read_subscriptions(self._connection):
            if subscription.until_ms:
                parents_by_table[subscription.table].update(subscription.parents)
        self._tables = {}
        self._traces_by_key_width = {}
        for name, table_parents in parents_by_table.items():
            columns_by_table = self._read_columns_by_table(name, table_parents)
            self._tables[name] = _SubscribedTable(
                self._find_replicated_table(name), columns_by_table
            )
        trigger_count = 0
        for name, (table, _) in self._tables.items():
            if table is not None:
                trace = self._traces_by_key_width.setdefault(
                    len(table.key), TraceTable(len(table.key))
                )
                self._cursor.execute(trace.create)
                self._has_created_triggers = True
                for trigger in trigger_definitions(
                    table, parents_by_table[name], trace, self._find_replicated_table
                ):
                    trigger_count += 1
                    self._cursor.execute(
                        f"CREATE TEMP TRIGGER {TRACE_PREFIX}trigger_{trigger_count} {trigger}"
                    )
        self._generation = self._schema.generation

    def _read_columns_by_table(self, name: str, parents: set[Parent]) -> dict[str, tuple[str, ...]]:
        """Return the column names of a table and its ancestors, by table name."""
        table_names = [name, *(parent for *_, parent in parents)]
        tables = filter(None, map(self._find_replicated_table, table_names))
        return {fold_case(table.name): table.column_names for table in tables}

    def _find_replicated_table(self, name: str) -> TableDefinition | None:
        """Return a table's definition, or None if the table's rows are not replicated.

        Only replicated rows are guaranteed to be identical on all nodes.
        """
        table = self._schema.table(name)
        if table is None or not table.key or not is_project_name(name):
            return None
        virtual_names = virtual_tables(self._connection)
        return None if table.name in virtual_names | shadow_tables(virtual_names) else table


def _has_replace_keyword(sql: str) -> bool:
    """Return whether a statement uses the REPLACE keyword, as opposed to the replace() function."""
    if "replace" not in sql.lower():
        return False
    words = [token.symbol for token in tokenize(sql)]
    return any(word == "REPLACE" and next_word != "(" for word, next_word in pairwise(words))
