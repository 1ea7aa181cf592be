"""Plans and carries out `restore --missing-rows`, including the rows' uploads.

`ops/missing_rows/` finds and writes the rows of one database.
"""

from __future__ import annotations

from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Protocol

from django.db import connections

from raftdjango.ops.backups.paths import scratch_directory
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.audit_trail import record_event
from raftdjango.ops.missing_rows.files import (
    Upload,
    find_deleted_uploads,
)
from raftdjango.ops.missing_rows.preparation import plan_missing_rows
from raftdjango.ops.missing_rows.writing import RowWriter
from raftdjango.ops.restore import caches
from raftdjango.ops.restore.nearby_uploads import add_nearby_uploads
from raftdjango.ops.restore.pending import begin_restore
from raftdjango.ops.restore.source import SourceFile, SourceReader
from raftdjango.ops.restore.undo import UndoPoint
from raftdjango.ops.restore.undo_steps import create_undo_point_or_ask, report_undo
from raftdjango.ops.text.escaping import escape_unprintable
from raftdjango.ops.timelines.resolver import Scope
from raftdjango.storage.tables import FILE_TABLE

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftdjango.ops.missing_rows.plan import RowPlan
    from raftdjango.ops.missing_rows.writing import WriteResult
    from raftdjango.ops.restore.listener import RestoreListener
    from raftdjango.ops.restore.pending import PendingRestore
    from raftdjango.ops.restore.request import RestoreRequest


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


@dataclass(frozen=True, kw_only=True)
class MissingRowsPlan:
    """A plan to restore rows in one database while keeping all later writes."""

    alias: str
    rows: RowPlan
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
    file = _open_source(request, listener, copies)
    rows = _plan_rows(request, file, listener, copies)
    plan = MissingRowsPlan(alias=alias, rows=rows, pending=pending, scratch_copies=copies)
    if not request.includes_uploads:
        return plan
    return replace(plan, uploads=tuple(_plan_uploads(request, plan, file, listener, resources)))


def _open_source(request: RestoreRequest, listener: RowsListener, copies: ExitStack) -> SourceFile:
    reader = SourceReader(request.source_of(request.alias), Scope.DATABASE)
    return copies.enter_context(reader.open(request.alias, listener.general))


def _plan_uploads(
    request: RestoreRequest,
    plan: MissingRowsPlan,
    rows_file: SourceFile,
    listener: RowsListener,
    resources: ExitStack,
) -> Iterator[MissingRowsPlan]:
    """Yield a plan for each database from which files of the restored rows have been deleted.

    `rows_file` is the rows' database at the restore point.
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
            file = rows_file
        progress = listener.general.step("Searching for the deleted files")
        add_nearby_uploads(alias, file, uploads, progress)
        files_request = replace(request, alias=alias, missing_rows=(FILE_TABLE,))
        rows = _plan_rows(files_request, file, listener, copies, uploads)
        yield MissingRowsPlan(alias=alias, rows=rows, pending=pending, scratch_copies=copies)


def _plan_rows(
    request: RestoreRequest,
    file: SourceFile,
    listener: RowsListener,
    copies: ExitStack,
    only_uploads: set[Upload] | None = None,
) -> RowPlan:
    """Find the missing rows, and preview them."""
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
        )
    )
    listener.rows_previewed(alias, rows)
    _check_conflicts(request, rows)
    return rows


def _check_conflicts(request: RestoreRequest, rows: RowPlan) -> None:
    if rows.conflicts and not request.skip_conflicts:
        advice = (
            "Change or delete the conflicting data, or add --skip-conflicts to restore only the "
            "remaining rows."
        )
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
        written = RowWriter(alias, plan.rows).write(listener.general.step("Writing the rows"))
    names = ", ".join(
        escape_unprintable(table.name) for table in plan.rows.tables if table.restored
    )
    event = f"Missing rows were restored in {names} ({written.rows:,} in total)."
    record_event(alias, "restore", event)
    listener.rows_written(alias, written)
    report_undo(alias, undo_point, written.indexes[0], listener.general)


def describe_conflicts(rows: RowPlan) -> str:
    """Return a message that lists the rows that cannot be restored."""
    lines = [f"  * {escape_unprintable(conflict)}" for conflict in rows.conflicts]
    heading = "The following rows, and the rows that depend on them, cannot be restored:"
    return "\n".join([heading, *lines])
