"""Finds the deletions that began by clearing a `FileField`.

Outside `atomic()`, `row.file.delete()` saves the row without its file name, and `row.delete()` then
deletes it in a second transaction. A restore point between the two would lose the file.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from django.apps import apps
from django.db import models

from raftdjango.sql.quoting import quote

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftdjango.entries.feed import FeedEntry
    from raftdjango.ops.backups.replay import Replay

GAP_MS_MAX = 10_000
"""A file that was cleared longer than this before its row was deleted is a separate change."""
_CLEARED = "raft_history_cleared"
_DELETED = "raft_history_deleted"


def _file_fields() -> Iterator[tuple[str, str, str]]:
    for model in apps.get_models():
        for field in model._meta.local_fields:
            if isinstance(field, models.FileField):
                yield model._meta.db_table, str(model._meta.pk.column), str(field.column)


class ClearedFiles:
    """Watches the tables that have a `FileField` during a replay."""

    def __init__(self, replay: Replay) -> None:
        self._replay = replay
        self._execute = replay.connection.execute
        self._triggers: list[str] | None = None
        self._times_by_index: dict[int, int] = {}
        self._clearings_by_row: dict[tuple[object, ...], tuple[int, int]] = {}
        """The log index and the time at which each row recently lost a file."""
        self.first_indexes: dict[int, int] = {}
        """The log index at which each deletion of the current batch began, by its own index."""
        replay.connection.create_function(_CLEARED, 2, self._record_clearing)
        replay.connection.create_function(_DELETED, 2, self._record_deletion)

    def watch(self, entries: Sequence[FeedEntry]) -> None:
        """Prepare for a batch of entries that do not change the schema."""
        self._times_by_index = {entry.index: entry.time_ms for entry in entries}
        self.first_indexes.clear()
        self._clearings_by_row = {
            row: (index, time_ms)
            for row, (index, time_ms) in self._clearings_by_row.items()
            if entries[0].time_ms - time_ms <= GAP_MS_MAX
        }
        if self._triggers is None:
            self._triggers = list(self._create_triggers())

    def pause(self) -> None:
        """Drop the triggers, which would prevent a migration from dropping their columns."""
        for name in self._triggers or ():
            self._execute(f"DROP TRIGGER IF EXISTS temp.{name}")
        self._triggers = None

    def _create_triggers(self) -> Iterator[str]:
        for number, (table, key, column) in enumerate(self._file_columns()):
            is_cleared = f"OLD.{column} != '' AND coalesce(NEW.{column}, '') = ''"
            events = {
                _CLEARED: f"UPDATE ON main.{table} WHEN {is_cleared}",
                _DELETED: f"DELETE ON main.{table} WHEN coalesce(OLD.{column}, '') = ''",
            }
            for function, event in events.items():
                self._execute(
                    f"CREATE TEMP TRIGGER {function}_{number} AFTER {event}"
                    f" BEGIN SELECT {function}({number}, hex(OLD.{key})); END"
                )
                yield f"{function}_{number}"

    def _file_columns(self) -> Iterator[tuple[str, str, str]]:
        """Yield the quoted table, primary key and column of each `FileField` in the database."""
        for table, key, column in _file_fields():
            # Views and virtual tables, which allow no such triggers, have no primary key.
            columns = self._execute(f"PRAGMA main.table_info({quote(table)})")
            key_positions = {name: position for _, name, *_, position in columns}
            if column in key_positions and key_positions.get(key):
                yield quote(table), quote(key), quote(column)

    def _record_clearing(self, *row: object) -> None:
        index = self._replay.current_index()
        self._clearings_by_row[row] = index, self._times_by_index.get(index, 0)

    def _record_deletion(self, *row: object) -> None:
        if row not in self._clearings_by_row:
            return
        cleared_index, time_ms = self._clearings_by_row.pop(row)
        index = self._replay.current_index()
        if self._times_by_index.get(index, 0) - time_ms <= GAP_MS_MAX:
            self.first_indexes[index] = min(cleared_index, self.first_indexes.get(index, index))
