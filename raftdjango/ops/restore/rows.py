"""Plans and carries out `restore --missing-rows` and `--updated-by`, including the rows' uploads.

`ops/missing_rows/` finds and writes the rows of one database.
"""

from __future__ import annotations

import sqlite3
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Protocol

from django.db import connections

from raftdjango.archive import ArchiveError, open_archive
from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.conf import group_of
from raftdjango.fileio.progress import no_progress
from raftdjango.messages.advice import instruction
from raftdjango.ops.backups.paths import scratch_directory
from raftdjango.ops.backups.replay import describe_skipped_files, replay_to
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.audit_trail import record_event
from raftdjango.ops.history.overwriting import OverwrittenValues
from raftdjango.ops.history.reverting import COPY_ADVICE, IndexRange, revert_change
from raftdjango.ops.missing_rows.files import (
    Upload,
    exclude_reused_names,
    file_notes,
    find_deleted_uploads,
)
from raftdjango.ops.missing_rows.preparation import plan_missing_rows
from raftdjango.ops.missing_rows.values import ValuePlan
from raftdjango.ops.missing_rows.writing import RowWriter, ValueWriter
from raftdjango.ops.restore import caches
from raftdjango.ops.restore.nearby_uploads import add_nearby_uploads
from raftdjango.ops.restore.pending import begin_restore
from raftdjango.ops.restore.source import SourceFile, SourceReader, replayed_file
from raftdjango.ops.restore.undo import UndoPoint
from raftdjango.ops.restore.undo_steps import create_undo_point_or_ask, report_undo
from raftdjango.ops.text.escaping import escape_unprintable
from raftdjango.ops.timelines.local_cluster import cluster_state, contains_entry, wait_for_archive
from raftdjango.ops.timelines.resolver import Scope, TimelineResolver
from raftdjango.ops.timelines.restore_points import find_restore_point, now_ms
from raftdjango.storage.tables import FILE_TABLE

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

    from raftdjango.archive import Timeline
    from raftdjango.ops.missing_rows.plan import RowPlan
    from raftdjango.ops.missing_rows.writing import WriteResult
    from raftdjango.ops.restore.listener import RestoreListener
    from raftdjango.ops.restore.pending import PendingRestore
    from raftdjango.ops.restore.request import RestoreRequest
    from raftdjango.ops.timelines.restore_points import RestorePoint


class RowsListener(Protocol):
    """Receives the events that occur only when rows are restored."""

    @property
    def general(self) -> RestoreListener:
        """The listener for the events that every restore has."""

    def confirm_migrations(self, alias: str, names: list[str]) -> None:
        """Ask the operator whether the given migrations may be run on a copy of the backup."""

    def rows_previewed(self, alias: str, rows: RowPlan) -> None:
        """Report which rows would be restored."""

    def rows_written(self, alias: str, written: WriteResult) -> None:
        """Report that the missing rows have been committed."""

    def values_previewed(self, alias: str, values: ValuePlan) -> None:
        """Report which values would be restored."""

    def values_outdated(self, count: int) -> None:
        """Report that some previewed values were kept, because their rows have changed since."""

    def late_writes_replaced(self, alias: str, descriptions: list[str] | None) -> None:
        """Report the last-moment writes that an undo has replaced. None means they are unknown."""


@dataclass(frozen=True, kw_only=True)
class MissingRowsPlan:
    """A plan to restore rows or values in one database while keeping all later writes."""

    alias: str
    rows: RowPlan | ValuePlan
    write: Callable[[], WriteResult]
    pending: PendingRestore
    """Holds the restore lock and runs the integrity check for the undo point.

    It is not used to upload a file.
    """
    scratch_copies: ExitStack
    """Closes and deletes the copies of the databases that `rows` reads from."""
    uploads: tuple[MissingRowsPlan, ...] = ()
    """The plans that restore the deleted files to which the rows refer."""

    @property
    def has_rows(self) -> bool:
        """Whether there are any rows to restore."""
        return any(table.restored for table in self.rows.tables)


@contextmanager
def plan_rows(request: RestoreRequest, listener: RowsListener) -> Iterator[MissingRowsPlan]:
    """Yield the plan for a request. On exit, release the locks and delete the temporary files."""
    with ExitStack() as resources:
        yield _plan_missing_rows(request, listener, resources)


def _plan_missing_rows(
    request: RestoreRequest, listener: RowsListener, resources: ExitStack
) -> MissingRowsPlan:
    alias = request.alias
    pending = resources.enter_context(begin_restore(alias, timeout_s=request.timeout_s))
    copies = resources.enter_context(ExitStack())
    rows: RowPlan | ValuePlan
    if request.updated_by:
        rows, write = _plan_values(request, listener, copies)
        file = None
    else:
        if request.deleted_by:
            deleted_keys = copies.enter_context(scratch_directory()) / "deleted.sqlite3"
            file = _revert_change(request, deleted_keys, listener.general)
        else:
            deleted_keys = None
            file = _open_source(request, listener, copies)
        rows, write = _plan_rows(request, file, listener, copies, deleted_keys=deleted_keys)
    plan = MissingRowsPlan(
        alias=alias, rows=rows, write=write, pending=pending, scratch_copies=copies
    )
    if not request.includes_uploads:
        return plan
    # Another process may have deleted the files before the change ended.
    uploads = _plan_uploads(
        request, plan, None if request.deleted_by else file, listener, resources
    )
    return replace(plan, uploads=tuple(uploads))


def _open_source(request: RestoreRequest, listener: RowsListener, copies: ExitStack) -> SourceFile:
    reader = SourceReader(request.source_of(request.alias), Scope.DATABASE)
    return copies.enter_context(reader.open(request.alias, listener.general))


def _find_change(
    request: RestoreRequest, change: IndexRange, listener: RestoreListener
) -> tuple[RestorePoint, Timeline]:
    """Return the request's restore point, and the timeline that contains a change."""
    alias = request.alias
    source = request.source_of(alias)
    assert source.as_of
    archive = open_archive(group_of(alias), source.archive)
    resolver = TimelineResolver(Scope.DATABASE, timeline_name=source.timeline)
    point = find_restore_point(alias, archive, resolver, source.as_of, now_ms())
    listener.restore_point_found(alias, point)
    end = find_restore_point(alias, archive, resolver, str(change.last), now_ms())
    return point, end.position.timeline


def _change_time_ms(request: RestoreRequest) -> int | None:
    """Return when the change to undo began. On a quiet site, its restore point is much earlier."""
    change = request.deleted_by or request.updated_by
    if not change:
        return None
    source = request.source_of(request.alias)
    archive = open_archive(group_of(request.alias), source.archive)
    resolver = TimelineResolver(Scope.DATABASE, timeline_name=source.timeline)
    index = str(IndexRange.parse(change).first)
    return find_restore_point(request.alias, archive, resolver, index, now_ms()).position.time_ms


def _plan_values(
    request: RestoreRequest, listener: RowsListener, copies: ExitStack
) -> tuple[ValuePlan, Callable[[], WriteResult]]:
    """Preview the values that undo an update. Return them with a function that writes them."""
    alias = request.alias
    step = listener.general.step
    assert request.updated_by
    change = IndexRange.parse(request.updated_by, "--updated-by")
    point, timeline = _find_change(request, change, listener.general)
    if point.position.index != change.first - 1:
        raise OperationAborted(
            f"Nothing was changed, because the restore point (log index {point.position.index}) "
            f"is not the entry just before change {change}. {COPY_ADVICE}"
        )
    path = copies.enter_context(scratch_directory()) / "now.sqlite3"
    replay_to(
        timeline,
        change.first - 1,
        path,
        step("Unpacking the base backup"),
        step("Replaying the log"),
    )

    def catch_up() -> None:
        index = _await_current_index(alias, timeline)
        progress = step("Looking for later writes")
        overwritten.advance(index, progress, trusts_migrations=request.trust_migrations)

    def write() -> WriteResult:
        previewed = values.count_values()
        with _reporting_scratch_errors(path):
            catch_up()  # The site has kept running while the operator read the preview.
            values.update()
            _check_conflicts(request, values)
            writer = ValueWriter(alias, values)
            try:
                written = writer.write(step("Writing the rows"))
            finally:
                # After a failure, a second run could no longer find the replaced writes.
                indexes = writer.committed.indexes
                late_writes = _find_late_writes(alias, timeline, overwritten, values, indexes)
                listener.late_writes_replaced(alias, late_writes)
        if writer.values < previewed:
            listener.values_outdated(previewed - writer.values)
        return written

    with _reporting_scratch_errors(path):
        overwritten = OverwrittenValues(alias, timeline, change, request.columns, path)
        copies.enter_context(closing(overwritten))
        catch_up()
        values = ValuePlan(
            overwritten.copy, overwritten.tables, includes_rewritten=request.include_rewritten
        )
        exclude_reused_names(values, _change_time_ms(request) or point.position.time_ms)
    listener.general.archive_replayed(alias, describe_skipped_files(timeline))
    values.notes += file_notes(
        values, alias, point.position.time_ms, includes_uploads=request.includes_uploads
    )
    listener.values_previewed(alias, values)
    _check_conflicts(request, values)
    return values, write


def _find_late_writes(
    alias: str,
    timeline: Timeline,
    overwritten: OverwrittenValues,
    values: ValuePlan,
    indexes: list[int],
) -> list[str] | None:
    """Describe the writes that an undo has replaced, or return None if the archive cannot tell.

    A transaction sees only that a row still has the update's value. If someone has set that value
    again since the last replay, only the log shows it. Waiting for the archive inside the
    transaction would block the site's writes, so this check comes afterward.
    """
    descriptions: list[str] = []
    try:
        for index in indexes:
            wait_for_archive(alias, timeline, index - 1)
            overwritten.advance(index - 1, no_progress, trusts_migrations=True)
            descriptions += values.late_writes(index)
    except (OperationAborted, ArchiveError, sqlite3.Error):
        return None
    return descriptions


@contextmanager
def _reporting_scratch_errors(path: Path) -> Iterator[None]:
    try:
        yield
    except sqlite3.Error as error:
        raise OperationAborted(
            f"Could not process the temporary databases in {path.parent}: {error}."
        ) from error


def _await_current_index(alias: str, timeline: Timeline) -> int:
    """Return the index of the cluster's latest write, once the timeline contains it."""
    replication_of(connections[alias]).refresh()
    state = cluster_state(alias)
    timeline.refresh()
    if state and state.cluster_id == timeline.cluster_id:
        index = state.applied_index
        if not wait_for_archive(alias, timeline, index):
            raise OperationAborted(
                "The update was not undone, because the archive does not have the latest writes, "
                f"which the undo must keep. To find the cause, {instruction('status')}. Repeat "
                "this command when the archive has caught up."
            )
        if contains_entry(timeline, index, state.time_ms):
            return index
    raise OperationAborted(
        "The update was not undone, because it belongs to another timeline than the site's current "
        "data, so the archive cannot show which values have been written since. To list the "
        f"changes that can be undone, {instruction('history')}."
    )


def _revert_change(
    request: RestoreRequest, deleted_keys: Path, listener: RestoreListener
) -> SourceFile:
    """Return the database as it would be without the change, and write the file `deleted_keys`."""
    alias = request.alias
    assert request.deleted_by
    change = IndexRange.parse(request.deleted_by)
    point, timeline = _find_change(request, change, listener)
    path = deleted_keys.with_name("reverted.sqlite3")
    revert_change(
        timeline,
        point.position.index,
        change,
        database=path,
        deleted_keys=deleted_keys,
        on_fetched=listener.step("Unpacking the base backup"),
        on_applied=listener.step("Replaying the log"),
    )
    listener.archive_replayed(alias, describe_skipped_files(timeline))
    return replayed_file(request.source_of(alias), point, path)


def _plan_uploads(
    request: RestoreRequest,
    plan: MissingRowsPlan,
    rows_file: SourceFile | None,
    listener: RowsListener,
    resources: ExitStack,
) -> Iterator[MissingRowsPlan]:
    """Yield a plan for each database from which files of the restored rows have been deleted.

    `rows_file` is the rows' database at the restore point, if that file exists already.
    """
    for alias, uploads in find_deleted_uploads(plan.rows, plan.alias).items():
        if alias in request.source.excluded_aliases:
            continue
        listener.general.database_started(alias)
        copies = resources.enter_context(ExitStack())
        pending = plan.pending
        if alias != plan.alias:
            pending = resources.enter_context(begin_restore(alias, timeout_s=request.timeout_s))
            # A timeline's name belongs to one database, so it has to select a site here.
            scope = Scope.RESTORE_SITE if request.source.timeline else Scope.DATABASE
            reader = SourceReader(request.source, scope, [plan.alias, alias])
            file = copies.enter_context(reader.open(alias, listener.general))
        else:
            file = rows_file or _open_source(request, listener, copies)
        progress = listener.general.step("Searching for the deleted files")
        add_nearby_uploads(alias, file, uploads, progress)
        files_request = replace(request, alias=alias, missing_rows=(FILE_TABLE,), deleted_by=None)
        rows, write = _plan_rows(files_request, file, listener, copies, uploads)
        yield MissingRowsPlan(
            alias=alias, rows=rows, write=write, pending=pending, scratch_copies=copies
        )


def _plan_rows(
    request: RestoreRequest,
    file: SourceFile,
    listener: RowsListener,
    copies: ExitStack,
    only_uploads: set[Upload] | None = None,
    deleted_keys: Path | None = None,
) -> tuple[RowPlan, Callable[[], WriteResult]]:
    """Preview the missing rows. Return them with a function that writes them."""
    alias = request.alias
    directory = copies.enter_context(scratch_directory())
    rows = copies.enter_context(
        plan_missing_rows(
            connections[alias],
            file.path,
            request.missing_rows,
            directory,
            confirm_migrations=partial(listener.confirm_migrations, alias),
            trust_migrations=request.trust_migrations,
            progress=listener.general.step("Comparing"),
            restore_point_ms=file.time_ms,
            includes_uploads=request.includes_uploads,
            only_uploads=only_uploads,
            deleted_keys=deleted_keys,
            deleted_at_ms=_change_time_ms(request) if deleted_keys else None,
        )
    )
    listener.rows_previewed(alias, rows)
    _check_conflicts(request, rows)
    return rows, lambda: RowWriter(alias, rows).write(listener.general.step("Writing the rows"))


def _check_conflicts(request: RestoreRequest, rows: RowPlan | ValuePlan) -> None:
    if rows.conflicts and not request.skip_conflicts:
        advice = (
            "Change or delete the conflicting data, or add --skip-conflicts to restore only the "
            "remaining rows."
        )
        if request.deleted_by or request.updated_by:
            advice += " If a later change deleted a referenced row, you can undo that change first."
        raise OperationAborted(f"Nothing was changed. {describe_conflicts(rows)}\n{advice}")


def write_rows(plan: MissingRowsPlan, listener: RowsListener, *, empties_cache: bool) -> None:
    """Carry out a plan. Call this inside the `plan_rows()` context that produced the plan."""
    # The uploads come first. They are found through the missing rows, so a repeated command would
    # overlook them if an interrupted command had written only the rows.
    parts = [part for part in (*plan.uploads, plan) if part.has_rows]
    undo_points = {}
    for alias, pending in {part.alias: part.pending for part in parts}.items():
        undo_points[alias] = create_undo_point_or_ask(alias, pending, listener.general)
    try:
        for part in parts:
            _write_rows(part, undo_points.pop(part.alias, UndoPoint()), listener)
    finally:
        # A large restore takes several transactions, so even a failure may have written rows.
        if parts and empties_cache:
            caches.discard_cached_values(listener.general)


def _write_rows(plan: MissingRowsPlan, undo_point: UndoPoint, listener: RowsListener) -> None:
    alias = plan.alias
    # The scratch databases can be large, so delete them as soon as the rows have been written.
    with plan.scratch_copies:
        written = plan.write()
    if not written.indexes:
        return  # Every row has changed since the preview.
    names = ", ".join(
        escape_unprintable(table.name) for table in plan.rows.tables if table.restored
    )
    event = f"Missing rows were restored in {names} ({written.rows:,} in total)."
    if isinstance(plan.rows, ValuePlan):
        event = f"An update of {names} was undone. Rows restored: {written.rows:,}."
    record_event(alias, "restore", event)
    listener.rows_written(alias, written)
    report_undo(alias, undo_point, written.indexes[0], listener.general)


def describe_conflicts(rows: RowPlan | ValuePlan) -> str:
    """Return a message that lists the rows that cannot be restored."""
    lines = [f"  * {escape_unprintable(conflict)}" for conflict in rows.conflicts]
    heading = "The following rows, and the rows that depend on them, cannot be restored:"
    if isinstance(rows, ValuePlan):
        heading = "The earlier values of some rows conflict with the current data, for example:"
    return "\n".join([heading, *lines])
