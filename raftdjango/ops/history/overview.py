"""Selects the changes of all databases that `raftdjango history` lists.

The mistake that an operator is looking for is either recent or large, and is usually a deletion.
A third of the list therefore goes to the latest deletions, however small, and the rest to the most
destructive changes. Routine writes, which would fill both parts, appear only on request.
"""

from __future__ import annotations

import heapq
from contextlib import closing
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.archive import open_archive
from raftdjango.conf import group_of
from raftdjango.ops.backups.paths import scratch_directory
from raftdjango.ops.history.reading import HistoryReader
from raftdjango.ops.history.summary import (
    describe_change,
    destroyed_row_count,
    merge_series,
    tables_to_restore,
)
from raftdjango.ops.history.terms import BOOKKEEPING_TABLES, OUTBOX
from raftdjango.ops.history.window import find_window
from raftdjango.sql.schema import fold_case
from raftdjango.storage.tables import FILE_TABLE

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from raftdjango.fileio.progress import ProgressCallback
    from raftdjango.ops.history.reading import Change
    from raftdjango.ops.history.window import Window

ROUTINE_TABLES = BOOKKEEPING_TABLES | {"django_session", "django_celery_results_taskresult"}
SCHEDULE_TABLE = "django_celery_beat_periodictask"
CANDIDATES_MAX = 1000
"""The number of changes beyond the limit that are kept in memory between selections."""


class SiteChange(NamedTuple):
    """A change, with the information needed to undo it."""

    alias: str
    change: Change
    deleted_from: list[str]
    """The tables to pass to `restore --missing-rows`, if that command can undo the change."""
    timeline: str
    """The name of the change's timeline, or "" if the archive has no other timeline."""


@dataclass
class SiteHistory:
    """Collects the changes of one database after another."""

    limit: int
    tables: Collection[str]
    """The case-folded tables to filter by. If this is empty, all changes are candidates."""
    changes: list[SiteChange] = field(default_factory=list)
    """The selected changes, oldest first."""
    transactions: int = 0
    """The number of transactions that match the filter, including those that were not selected."""
    windows: dict[str, Window] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)
    known_tables: set[str] = field(default_factory=set)

    def read(
        self, alias: str, timeline: str, times: Mapping[str, str | None], progress: ProgressCallback
    ) -> None:
        """Add the changes of a database."""
        archive = open_archive(group_of(alias))
        window = find_window(alias, archive, timeline, **times)
        self.windows[alias] = window
        timeline = window.timeline.name if len(archive.timeline_names()) > 1 else ""
        with scratch_directory() as directory:
            reader = HistoryReader(window.timeline, directory)
            with closing(reader.changes(window.after, window.last, progress)) as changes:
                # Filtering first would omit the other steps of a deletion from its command.
                for change in filter(self._matches, merge_series(changes, reader.parents)):
                    self._add(
                        SiteChange(alias, change, self._deleted_from(change, reader), timeline)
                    )
        self._select()
        self.known_tables.update(reader.parents)
        self.problems += [f"Database {alias}: {problem}" for problem in reader.problems]

    def _matches(self, change: Change) -> bool:
        if self.tables:
            return any(fold_case(table) in self.tables for table in change.tables)
        return not _is_routine(change) and bool(describe_change(change, ()))

    def _deleted_from(self, change: Change, reader: HistoryReader) -> list[str]:
        if change.kind == "restore":
            return []
        # Restoring a session would log its user in again.
        excluded = reader.virtual_tables | ROUTINE_TABLES.difference(self.tables)
        tables = tables_to_restore(change, reader.parents, excluded)
        if tables == [FILE_TABLE] and _removes_a_file(change):
            return tables
        # Rows bring back their own files. Naming the table would restore unrelated files too.
        return [table for table in tables if table != FILE_TABLE]

    def _add(self, item: SiteChange) -> None:
        self.transactions += item.change.transactions
        self.changes.append(item)
        if len(self.changes) > self.limit + CANDIDATES_MAX:
            self._select()

    def _select(self) -> None:
        deletions = (item for item in self.changes if set(item.deleted_from) - {FILE_TABLE})
        latest = heapq.nlargest((self.limit + 2) // 3, deletions, key=_position)
        positions = set(map(_position, latest))
        others = (item for item in self.changes if _position(item) not in positions)
        largest = heapq.nlargest(self.limit - len(latest), others, key=_importance)
        self.changes = sorted([*latest, *largest], key=_position)


def _is_routine(change: Change) -> bool:
    if change.kind != "write":
        return False
    tables = change.tables.keys() - ROUTINE_TABLES
    if tables == {SCHEDULE_TABLE} and OUTBOX in change.tables:
        # The scheduler updates a periodic task's row in the transaction that sends the task.
        count = change.tables[SCHEDULE_TABLE]
        return count.updated == count.rows
    return not tables


def _removes_a_file(change: Change) -> bool:
    """Return whether a file was deleted, rather than overwritten."""
    return any(count.deleted > count.inserted for count in change.counts_by_row_name.values())


def _position(item: SiteChange) -> tuple[int, str, int]:
    return item.change.time_ms, item.alias, item.change.index


def _importance(item: SiteChange) -> tuple[int, bool, bool, int]:
    change = item.change
    return (
        destroyed_row_count(change),
        bool(item.deleted_from),
        bool(change.total.schema) or change.kind == "restore",
        change.time_ms,
    )
