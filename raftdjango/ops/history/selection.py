"""Selects the few changes that an operator is most likely to be looking for.

A time range can contain any number of transactions. The mistake that an operator is looking for is
either recent or large, and is often a deletion. Part of the list can therefore be reserved for
the latest deletions, however small. The rest goes to the changes that deleted or overwrote the most
rows.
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
from raftdjango.ops.history.series import merge_migrations, merge_series
from raftdjango.ops.history.summary import (
    columns_to_restore,
    describe_change,
    destroyed_row_count,
    tables_to_restore,
)
from raftdjango.ops.history.terms import BOOKKEEPING_TABLES, OUTBOX
from raftdjango.ops.history.window import find_window
from raftdjango.ops.timelines.local_cluster import cluster_state
from raftdjango.sql.schema import fold_case
from raftdjango.storage.tables import FILE_TABLE

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from raftdjango.fileio.progress import ProgressCallback
    from raftdjango.ops.history.reading import Change
    from raftdjango.ops.history.window import Window

ROUTINE_TABLES = BOOKKEEPING_TABLES | {
    "django_session",
    "django_celery_results_taskresult",
    "django_celery_beat_periodictasks",  # Has only the time of the schedule's last change.
}
SCHEDULE_TABLE = "django_celery_beat_periodictask"
CANDIDATES_MAX = 1000
"""The number of changes beyond the limit that are kept in memory between selections."""


class ListedChange(NamedTuple):
    """A change, with the information needed to undo it."""

    alias: str
    change: Change
    is_internal: bool
    """Whether the change affects only raftdjango's internal records, and so is not displayed."""
    deleted_from: list[str]
    """The tables to pass to `restore --missing-rows`, if that command can undo the change."""
    updated_columns: list[tuple[str, str]]
    """The tables and columns to pass to `restore --columns`."""
    timeline: str
    """The name of the change's timeline, or "" if the archive has no other timeline."""


@dataclass(kw_only=True)
class History:
    """Collects the changes of one database after another."""

    limit: int
    latest_deletions: int
    """The part of the limit that is reserved for the latest deletions."""
    tables: Collection[str]
    """The case-folded tables to filter by. If this is empty, all changes are candidates."""
    archive: str | None
    """The location of the archive, or None to use the `ARCHIVE` setting."""
    changes: list[ListedChange] = field(default_factory=list)
    """The selected changes, oldest first."""
    transactions: int = 0
    """The number of transactions that match the filter, including those that were not selected."""
    internal_transactions: int = 0
    windows: dict[str, Window] = field(default_factory=dict)
    problems: dict[str, list[str]] = field(default_factory=dict)
    known_tables: set[str] = field(default_factory=set)
    replaced_at: dict[str, int] = field(default_factory=dict)
    """For each database, the log index before which no update can be undone."""

    def read(
        self, alias: str, timeline: str, times: Mapping[str, str | None], progress: ProgressCallback
    ) -> None:
        """Add the changes of a database."""
        archive = open_archive(group_of(alias), self.archive)
        window = find_window(alias, archive, timeline, **times)
        self.windows[alias] = window
        timeline = window.timeline.name if len(archive.timeline_names()) > 1 else ""
        with scratch_directory() as directory:
            reader = HistoryReader(window.timeline, directory)
            with closing(reader.changes(window.after, window.last, progress)) as changes:
                # Filtering first would omit the other steps of a deletion from its command.
                merged = merge_series(changes, reader.parents)
                if not self.tables:
                    merged = merge_migrations(merged)
                for change in merged:
                    if change.kind == "restore":
                        self.replaced_at[alias] = change.index
                    if self._matches(change):
                        self._add(self._list(alias, change, reader, timeline))
        state = cluster_state(alias)
        if state and state.cluster_id != window.timeline.cluster_id:
            self.replaced_at[alias] = window.last + 1
        self._select()
        self.known_tables.update(reader.parents)
        self.problems[alias] = reader.problems

    def _matches(self, change: Change) -> bool:
        if self.tables:
            return any(fold_case(table) in self.tables for table in change.tables)
        return not _is_routine(change) and bool(describe_change(change, ()))

    def _list(
        self, alias: str, change: Change, reader: HistoryReader, timeline: str
    ) -> ListedChange:
        # Restoring a session would log its user in again.
        excluded = reader.unmatchable_tables | ROUTINE_TABLES.difference(self.tables)
        return ListedChange(
            alias,
            change,
            is_internal=not describe_change(change, self.tables),
            deleted_from=tables_to_restore(change, reader.parents, excluded),
            updated_columns=columns_to_restore(change, reader.nullable_links, excluded),
            timeline=timeline,
        )

    def _add(self, item: ListedChange) -> None:
        self.transactions += item.change.transactions
        if item.is_internal:
            self.internal_transactions += item.change.transactions
        self.changes.append(item)
        if len(self.changes) > self.limit + CANDIDATES_MAX:
            self._select()

    def _select(self) -> None:
        deletions = (item for item in self.changes if set(item.deleted_from) - {FILE_TABLE})
        latest = heapq.nlargest(self.latest_deletions, deletions, key=_time)
        chosen = set(map(_time, latest))
        others = (item for item in self.changes if _time(item) not in chosen)
        largest = heapq.nlargest(self.limit - len(latest), others, key=_importance)
        # Clocks can jump, so only the log index orders the changes of one database reliably.
        order = _time if len(self.windows) > 1 else lambda item: (item.change.index,)
        self.changes = sorted([*latest, *largest], key=order)


def _is_routine(change: Change) -> bool:
    if change.kind != "write":
        return False
    tables = change.tables.keys() - ROUTINE_TABLES
    if tables == {SCHEDULE_TABLE} and OUTBOX in change.tables:
        # The scheduler updates a periodic task's row in the transaction that sends the task.
        count = change.tables[SCHEDULE_TABLE]
        return count.updated == count.rows
    is_login = {column for _, column in change.overwrite.columns} == {"last_login"}
    return not tables or (is_login and change.total.rows == 1)


def _time(item: ListedChange) -> tuple[int, str, int]:
    return item.change.time_ms, item.alias, item.change.index


def likelihood(item: ListedChange) -> tuple[bool, int, bool, int]:
    """Return a sort key that is highest for the change that is most likely to be the mistake."""
    change = item.change
    can_undo = bool(item.deleted_from or item.updated_columns)
    return can_undo, destroyed_row_count(change), bool(item.deleted_from), change.time_ms


def _importance(item: ListedChange) -> tuple[bool, int, bool, bool, int]:
    change = item.change
    return (
        not item.is_internal,
        destroyed_row_count(change),
        bool(item.deleted_from),
        bool(change.total.schema) or change.kind == "restore",
        change.time_ms,
    )
