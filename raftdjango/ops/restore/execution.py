"""Carries out a plan that the operator has confirmed. Only this stage of a restore changes data."""

from __future__ import annotations

from contextlib import nullcontext
from typing import TYPE_CHECKING, assert_never

from raftdjango.client.local_database import local_state
from raftdjango.ops import clone
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.audit_trail import record_event
from raftdjango.ops.health.status import Unreachable
from raftdjango.ops.missing_rows.writing import RowWriter
from raftdjango.ops.restore import caches, empty_machine
from raftdjango.ops.restore.plan import (
    AwaitClusterPlan,
    MissingRowsPlan,
    NewClusterPlan,
    ReplacementPlan,
    annotate_errors,
)
from raftdjango.ops.restore.undo import UndoPoint, create_undo_point, find_archive_undo
from raftdjango.ops.text.escaping import escape_unprintable
from raftdjango.shards.databases import KEYS_ALIAS
from raftdjango.wire.advice import START_RAFTNODE

if TYPE_CHECKING:
    from contextlib import AbstractContextManager

    from raftdjango.ops.restore.listener import RestoreListener
    from raftdjango.ops.restore.pending import PendingRestore
    from raftdjango.ops.restore.plan import RestorePlan


def execute(plan: RestorePlan, listener: RestoreListener) -> None:
    """Carry out a plan. Call this inside the `plan_restore()` context that produced the plan."""
    match plan:
        case ReplacementPlan():
            _replace_databases(plan, listener)
        case MissingRowsPlan():
            _write_missing_rows(plan, listener)
        case NewClusterPlan():
            _start_new_cluster(plan, listener)
        case AwaitClusterPlan():
            _await_cluster(plan)
        case _:
            assert_never(plan)


def _replace_databases(plan: ReplacementPlan, listener: RestoreListener) -> None:
    """Upload all files first, and then replace the databases one at a time.

    Each database has its own log, so the replacements cannot be one atomic step. A failed upload is
    the most likely error, and uploading first ensures that it leaves every database unchanged.
    """
    restored_aliases: list[str] = []

    def error_context(alias: str) -> AbstractContextManager[None]:
        return annotate_errors(alias, restored_aliases) if plan.all_databases else nullcontext()

    # Upload in reverse order so that the shard keys are sent last. `send()` checks the keys again,
    # and that check should run as close as possible to the time when the keys are replaced.
    uploads = {}
    for replacement in reversed(plan.replacements):
        with error_context(replacement.alias):
            uploads[replacement.alias] = replacement.pending.send(
                listener.step("Reading the file"), listener.step("Sending the file to the members")
            )

    for replacement in plan.replacements:
        alias = replacement.alias
        digest, failures = uploads[alias]
        with error_context(alias):
            listener.database_started(alias)
            # The database of shard keys gets no undo point, because undoing the restore would
            # remove shard keys, which is not allowed.
            undo_point = UndoPoint()
            if alias != KEYS_ALIAS:
                undo_point = _create_undo_point(alias, replacement.pending, listener)
            listener.begin("Replacing the database")
            caches.announce_restore(alias)
            index = replacement.pending.commit(digest)
            restored_aliases.append(alias)
            listener.database_replaced(replacement.preview, index, failures)
            _report_undo(alias, undo_point, index, listener)
    caches.empty_caches(restored_aliases, listener)


def _write_missing_rows(plan: MissingRowsPlan, listener: RestoreListener) -> None:
    if not plan.has_rows:
        return
    alias = plan.alias
    # The scratch databases can be large, so delete them as soon as the rows have been written.
    with plan.scratch_copies:
        undo_point = _create_undo_point(alias, plan.pending, listener)
        try:
            written = RowWriter(alias, plan.rows).write(listener.step("Writing the rows"))
        finally:
            # A large restore takes several transactions, so even a failure may have written rows.
            caches.discard_cached_values(listener)
    names = ", ".join(
        escape_unprintable(table.name) for table in plan.rows.tables if table.restored
    )
    record_event(
        alias, "restore", f"Missing rows were restored in {names} ({written.rows:,} in total)."
    )
    listener.rows_written(alias, written)
    _report_undo(alias, undo_point, written.indexes[0], listener)


def _start_new_cluster(plan: NewClusterPlan, listener: RestoreListener) -> None:
    # The other machines may have formed a cluster during planning or confirmation.
    empty_machine.check_no_running_cluster()
    clone.replace_files(plan.databases)
    for alias, path in plan.databases.items():
        state = local_state(path)
        listener.database_created(alias, state.applied_index if state else 0)
        record_event(alias, "restore", f"The site was restored as a new cluster on {plan.node_id}.")


def _await_cluster(plan: AwaitClusterPlan) -> None:
    """Prepare this machine to join the new cluster, and then raise `Unreachable`.

    The command must not exit with status 0, which would suggest that the site has been restored.
    """
    clone.replace_files({})
    raise Unreachable(
        f"The site will not be restored until you run this command on {plan.first_node_id}. "
        f"This machine ({plan.node_id}) will wait for the data from that machine, "
        f"so you can start the raftnode here now: {START_RAFTNODE}"
    )


def _create_undo_point(alias: str, pending: PendingRestore, listener: RestoreListener) -> UndoPoint:
    """Create the undo point. On failure, ask the operator whether to continue anyway."""
    check_progress = listener.step("Checking the current database")
    copy_progress = listener.step("Backing up the current database")
    try:
        return create_undo_point(alias, pending.size, pending.check, check_progress, copy_progress)
    except OperationAborted as error:
        pending.check.close()
        listener.confirm_without_undo(error)
        return UndoPoint()


def _report_undo(alias: str, undo_point: UndoPoint, index: int, listener: RestoreListener) -> None:
    """Report how to undo the restore whose first log entry is at `index`."""
    if undo_point.timeline is not None:
        listener.undo_point_archived(alias, find_archive_undo(alias, undo_point.timeline, index))
    elif undo_point.file is not None:
        listener.undo_backup_saved(alias, undo_point.file, undo_point.file_index)
