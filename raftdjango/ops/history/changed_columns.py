"""Finds the columns whose values each entry changes."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from raftdjango.ops.history.terms import has_restorable_values
from raftdjango.ops.missing_rows.scratch_tables import key_text, ordinary_tables
from raftdjango.sql.quoting import quote

if TYPE_CHECKING:
    import sqlite3

    from raftdjango.ops.backups.replay import Replay

_NAME = "raft_history_changed"


@dataclass(slots=True)
class Overwrite:
    """What an entry or a series of entries has overwritten."""

    columns: set[tuple[str, str]] = field(default_factory=set)
    """The table and name of each changed column, apart from primary keys."""
    first_row: tuple[str, bytes] | None = None
    """The table and key of the first changed row."""


class ChangedColumns:
    """Watches the project's tables during a replay."""

    def __init__(self, replay: Replay) -> None:
        self._replay = replay
        self._connection: sqlite3.Connection = replay.connection
        self._columns: list[tuple[str, str]] = []
        self._triggers: list[str] | None = None
        self._found: dict[int, Overwrite] = defaultdict(Overwrite)
        self._connection.create_function(_NAME, 2, self._record)

    def _record(self, number: int, key: bytes) -> None:
        found = self._found[self._replay.current_index()]
        found.columns.add(self._columns[number])
        if found.first_row is None:
            found.first_row = self._columns[number][0], key

    def watch(self) -> None:
        """Prepare for a batch of entries that do not change the schema."""
        if self._triggers is not None:
            return
        self._triggers = []
        self._columns = []
        for table in filter(
            has_restorable_values, ordinary_tables(self._connection, "main").values()
        ):
            key = f"CAST({key_text('OLD', table.key_names)} AS BLOB)"
            body = ""
            for name in table.column_names:
                if name not in table.key_names:
                    is_same = is_same_sql(f"NEW.{quote(name)}", f"OLD.{quote(name)}")
                    body += f"SELECT {_NAME}({len(self._columns)}, {key}) WHERE NOT {is_same};"
                    self._columns.append((table.name, name))
            trigger = f"{_NAME}_{len(self._triggers)}"
            self._connection.execute(
                f"CREATE TEMP TRIGGER {trigger} AFTER UPDATE ON main.{quote(table.name)}"
                f" BEGIN {body} END"
            )
            self._triggers.append(trigger)

    def collect(self) -> dict[int, Overwrite]:
        """Return the findings by log index. They include the entries that were rolled back."""
        found = self._found
        self._found = defaultdict(Overwrite)
        return found

    def pause(self) -> None:
        """Drop the triggers, which would prevent a migration from dropping their columns."""
        for name in self._triggers or ():
            self._connection.execute(f"DROP TRIGGER IF EXISTS temp.{name}")
        self._triggers = None


def is_same_sql(left: str, right: str) -> str:
    """Return an SQL condition that tells 1 from 1.0, and "a" from "A" in any collation."""
    return f"({left} IS {right} COLLATE BINARY AND typeof({left}) = typeof({right}))"
