"""Counts the rows that each entry inserts, updates and deletes, by TEMP triggers."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.entries import Statement
from raftdjango.ops.history.terms import TERMS
from raftdjango.sql.quoting import quote
from raftdjango.sql.schema import fold_case, names, objects
from raftdjango.sql.tokenizer import tokenize
from raftdjango.sql.virtual_tables import shadow_tables, virtual_tables
from raftdjango.system_tables.schema import is_project_name

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftdjango.entries import WriteSet
    from raftdjango.entries.feed import FeedEntry
    from raftdjango.ops.backups.replay import Replay
    from raftdjango.sql.schema import SchemaObject

COUNTS = "raft_history_counts"
"""The applier lets no statement touch a name that begins with `raftdjango_`, not even this way."""
INDEX = "raft_history_index"
_EVENTS = {"INSERT": "inserted", "UPDATE": "updated", "DELETE": "deleted"}


class TableCount(NamedTuple):
    """What has happened to one table. The fields are keys of `raftctl history --json`."""

    inserted: int = 0
    updated: int = 0
    deleted: int = 0
    schema: str = ""
    """One of "created", "altered" and "dropped", or empty."""

    def plus(self, other: TableCount) -> TableCount:
        """Return the counts of both together."""
        return TableCount(
            self.inserted + other.inserted,
            self.updated + other.updated,
            self.deleted + other.deleted,
            other.schema or self.schema,
        )


class Counts(NamedTuple):
    """What one entry has changed."""

    tables: dict[str, TableCount]
    named: dict[tuple[str, str], TableCount]
    """The rows of the tables in `TERMS` once more, by table and name."""


class RowCounter:
    """Counts on the connection of a replay. A rollback also takes its rows off the counts."""

    def __init__(self, replay: Replay) -> None:
        self._replay = replay
        self._connection = replay.connection
        self._tables: dict[str, SchemaObject] = {}
        self._names: list[str] = []
        """The table that each number in `COUNTS` stands for."""
        # Only a deterministic function lets SQLite search by the key. No statement sees it change.
        self._connection.create_function(INDEX, 0, replay.current_index, deterministic=True)
        self._connection.execute(
            f"CREATE TEMP TABLE {COUNTS} (entry, number, name, inserted, updated, deleted,"
            " PRIMARY KEY (entry, number, name)) WITHOUT ROWID"
        )
        self._follow_schema()

    def apply(self, entries: Sequence[FeedEntry]) -> dict[int, Counts]:
        """Apply entries without statements, and return what they have changed, by their indexes."""
        self._replay.apply(entries)
        counts: dict[int, Counts] = defaultdict(lambda: Counts({}, {}))
        rows = self._connection.execute(f"SELECT * FROM temp.{COUNTS}").fetchall()
        self._connection.execute(f"DELETE FROM temp.{COUNTS}")
        for index, number, name, *changed in rows:
            table, count, (tables, named) = self._names[number], TableCount(*changed), counts[index]
            tables[table] = tables[table].plus(count) if table in tables else count
            if name:
                named[table, name] = count
        return counts

    def apply_statements(self, entry: FeedEntry, write_set: WriteSet) -> Counts:
        """Apply an entry that has statements, and return what it has changed."""
        # No trigger fires for a virtual, new, rebuilt or dropped table, or for a replaced row.
        named = _names_in(write_set)
        old_tables, old_sizes = self._tables, self._sizes(named)
        counts = self.apply([entry])[entry.index]
        self._follow_schema()
        sizes = self._sizes(named)
        for name in sorted({*old_sizes, *sizes}):
            count = counts.tables.get(name, TableCount())
            unseen = sizes.get(name, 0) - old_sizes.get(name, 0) - count.inserted + count.deleted
            schema = _schema_change(old_tables.get(name), self._tables.get(name))
            if unseen or schema:
                counts.tables[name] = count.plus(
                    TableCount(max(unseen, 0), 0, max(-unseen, 0), schema)
                )
        return counts

    def _sizes(self, folded_names: set[str]) -> dict[str, int]:
        return {
            name: self._connection.execute(f"SELECT count(*) FROM main.{quote(name)}").fetchone()[0]
            for name, table in self._tables.items()
            if fold_case(name) in folded_names and not _has_no_content(table)
        }

    def _follow_schema(self) -> None:
        execute = self._connection.execute
        shadows = shadow_tables(virtual_tables(self._connection))
        tables = {
            table.name: table
            for table in objects(self._connection, "table")
            if is_project_name(table.name) and table.name not in shadows
        }
        triggers = [
            name
            for name in names(self._connection, "trigger", database="temp")
            if name.startswith(COUNTS)
        ]
        if tables == self._tables and len(triggers) == len(_EVENTS) * len(self._names):
            return
        for name in triggers:
            execute(f"DROP TRIGGER temp.{name}")
        self._tables = tables
        self._names = [name for name, table in tables.items() if not table.is_virtual_table]
        for number, name in enumerate(self._names):
            for event, column in _EVENTS.items():
                called = "''"
                if (term := TERMS.get(name)) and event in term.events:
                    called = term.name_sql.format(row="OLD" if event == "DELETE" else "NEW")
                row = f"entry = {INDEX}() AND number = {number} AND name = {called}"
                # A conflict clause would be overridden by that of the statement.
                execute(
                    f"CREATE TEMP TRIGGER {COUNTS}_{column}_{number} AFTER {event}"
                    f" ON main.{quote(name)} BEGIN"
                    f" INSERT INTO {COUNTS} SELECT {INDEX}(), {number}, {called}, 0, 0, 0"
                    f" WHERE NOT EXISTS (SELECT 1 FROM {COUNTS} WHERE {row});"
                    f" UPDATE {COUNTS} SET {column} = {column} + 1 WHERE {row}; END"
                )


def _names_in(write_set: WriteSet) -> set[str]:
    """Return all that may be the name of a table in the write-set's statements."""
    texts = {each.sql for each in write_set.operations if isinstance(each, Statement)}
    return {fold_case(token.unquoted) for sql in texts for token in tokenize(sql)}


def _has_no_content(table: SchemaObject) -> bool:
    """Return whether a full-text table only indexes, in which case counting its rows may fail."""
    return table.is_virtual_table and table.declares("CONTENT =")


def _schema_change(before: SchemaObject | None, after: SchemaObject | None) -> str:
    if before is None or after is None:
        return "created" if before is None else "dropped"
    return "" if before == after else "altered"
