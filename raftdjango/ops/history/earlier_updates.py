"""Finds the deletions that began with an update in an earlier transaction.

Outside `atomic()`, code often changes a row just before it deletes the row. `row.file.delete()`
saves the row without its file name, a view replaces a public code so that nobody can use it during
the deletion, or `parent.children.clear()` detaches the children. A restore point between the two
transactions would bring the row back in that intermediate state.

An update counts as the start of a deletion if it has the same origin (see `client/ids.py`), if it
changed the deleted row or a foreign key to that row, and if it came shortly before.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.client.ids import ORIGIN_SLICE
from raftdjango.entries import decode_command
from raftdjango.ops.history.terms import BOOKKEEPING_TABLES
from raftdjango.ops.missing_rows.scratch_tables import key_text, ordinary_tables
from raftdjango.sql.quoting import quote
from raftdjango.sql.schema import fold_case, foreign_keys

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Iterator, Sequence

    from raftdjango.entries.feed import FeedEntry

GAP_MS_MAX = 10_000
"""An update that came longer than this before a deletion is a separate change."""
_UPDATES = "raft_history_updates"
"""The recent updates. `number` and `key` identify the row whose deletion each update may begin."""
_MATCHES = "raft_history_matches"


class _Write(NamedTuple):
    origin: bytes
    time_ms: int


class EarlierUpdates:
    """Watches the project's tables during a replay."""

    def __init__(self, connection: sqlite3.Connection, index_sql: str) -> None:
        """`index_sql` is an SQL expression for the log index of the entry being applied."""
        self._connection = connection
        self._index_sql = index_sql
        self._triggers: list[str] | None = None
        self._tables: list[str] = []
        self._writes_by_index: dict[int, _Write] = {}
        self._pruned_at_ms = 0
        connection.execute(
            f"CREATE TEMP TABLE {_UPDATES} (number, key, entry, updated_number,"
            " PRIMARY KEY (number, key, entry, updated_number)) WITHOUT ROWID"
        )
        connection.execute(
            f"CREATE TEMP TABLE {_MATCHES} (deletion, entry, updated_number,"
            " PRIMARY KEY (deletion, entry, updated_number)) WITHOUT ROWID"
        )

    def watch(self, entries: Sequence[FeedEntry]) -> None:
        """Prepare for a batch of entries that do not change the schema."""
        self._prune(entries[0])
        for entry in entries:
            if entry.is_applied and entry.command:
                origin = decode_command(entry.command).proposal_id[ORIGIN_SLICE]
                self._writes_by_index[entry.index] = _Write(origin, entry.time_ms)
        if self._triggers is None:
            self._triggers = list(self._create_triggers())

    def collect(self) -> dict[int, dict[str, int]]:
        """Return, for each deletion in the batch, the index of its first update to each table."""
        found: dict[int, dict[str, int]] = defaultdict(dict)
        matches = self._connection.execute(f"SELECT * FROM {_MATCHES} ORDER BY 1, 2").fetchall()
        self._connection.execute(f"DELETE FROM {_MATCHES}")
        for deletion_index, update_index, number in matches:
            deletion = self._writes_by_index[deletion_index]
            update = self._writes_by_index[update_index]
            if update.origin == deletion.origin and deletion.time_ms - update.time_ms <= GAP_MS_MAX:
                found[deletion_index].setdefault(self._tables[number], update_index)
        return found

    def pause(self) -> None:
        """Drop the triggers, which would prevent a migration from dropping their columns."""
        for name in self._triggers or ():
            self._connection.execute(f"DROP TRIGGER IF EXISTS temp.{name}")
        self._connection.execute(f"DELETE FROM {_UPDATES}")
        self._triggers = None

    def _prune(self, entry: FeedEntry) -> None:
        if abs(entry.time_ms - self._pruned_at_ms) < GAP_MS_MAX:
            return  # Pruning scans the whole table.
        self._pruned_at_ms = entry.time_ms
        writes = self._writes_by_index.items()
        recent = (index for index, write in writes if entry.time_ms - write.time_ms <= GAP_MS_MAX)
        first = min(recent, default=entry.index)
        self._writes_by_index = {index: write for index, write in writes if index >= first}
        self._connection.execute(f"DELETE FROM {_UPDATES} WHERE entry < ?", (first,))

    def _create_triggers(self) -> Iterator[str]:
        tables = {
            name: table
            for name, table in ordinary_tables(self._connection, "main").items()
            if table.key and table.name not in BOOKKEEPING_TABLES
        }
        self._tables = [table.name for table in tables.values()]
        numbers = {name: number for number, name in enumerate(tables)}
        for number, table in enumerate(tables.values()):
            on_update = self._record_sql(number, key_text("NEW", table.key_names), number, "1")
            for key in foreign_keys(self._connection, child=table.name):
                if (parent := numbers.get(fold_case(key.parent))) is not None:
                    old_parent = key_text("OLD", key.columns)
                    is_detached = f"{old_parent} != {key_text('NEW', key.columns)}"
                    on_update += self._record_sql(parent, old_parent, number, is_detached)
            on_delete = self._match_sql(number, key_text("OLD", table.key_names))
            for event, body in (("UPDATE", on_update), ("DELETE", on_delete)):
                name = f"{_UPDATES}_{event}_{number}"
                self._connection.execute(
                    f"CREATE TEMP TRIGGER {name} AFTER {event} ON main.{quote(table.name)}"
                    f" BEGIN {body} END"
                )
                yield name

    # These statements avoid INSERT OR IGNORE, because the conflict clause of the statement that
    # fires the trigger would override it.

    def _record_sql(self, number: int, key_sql: str, updated_number: int, where: str) -> str:
        values = f"{number}, {key_sql}, {self._index_sql}, {updated_number}"
        return (
            f"INSERT INTO {_UPDATES} SELECT {values} WHERE {where} AND NOT EXISTS"
            f" (SELECT 1 FROM {_UPDATES} WHERE (number, key, entry, updated_number) = ({values}));"
        )

    def _match_sql(self, number: int, key_sql: str) -> str:
        values = f"{self._index_sql}, u.entry, u.updated_number"
        return (
            f"INSERT INTO {_MATCHES} SELECT {values} FROM {_UPDATES} AS u"
            f" WHERE number = {number} AND key = {key_sql} AND u.entry < {self._index_sql}"
            f" AND NOT EXISTS (SELECT 1 FROM {_MATCHES} AS m"
            f" WHERE (m.deletion, m.entry, m.updated_number) = ({values}));"
        )
