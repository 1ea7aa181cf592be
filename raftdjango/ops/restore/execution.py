"""Carries out a plan that the operator has confirmed. Only this stage of a restore changes data."""

from __future__ import annotations

from contextlib import nullcontext
from typing import TYPE_CHECKING, assert_never

from raftdjango.checks.storages import storage_databases
from raftdjango.client.local_database import local_state
from raftdjango.conf import database_path, main_alias
from raftdjango.ops import clone
from raftdjango.ops.errors import RestoreUncertain
from raftdjango.ops.health.audit_trail import record_event
from raftdjango.ops.health.status import Unreachable
from raftdjango.ops.restore import caches, empty_machine
from raftdjango.ops.restore.deleted_uploads import reporting_deleted_uploads
from raftdjango.ops.restore.plan import (
    AwaitClusterPlan,
    NewClusterPlan,
    ReplacementPlan,
    annotate_errors,
)
from raftdjango.ops.restore.undo import UndoPoint
from raftdjango.ops.restore.undo_steps import create_undo_point_or_ask, report_undo
from raftdjango.shards.databases import KEYS_ALIAS
from raftdjango.wire.advice import START_RAFTNODE

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from contextlib import AbstractContextManager

    from raftdjango.ops.restore.listener import RestoreListener
    from raftdjango.ops.restore.plan import Replacement, RestorePlan


def execute(plan: RestorePlan, listener: RestoreListener) -> None:
    """Carry out a plan. Call this inside the `plan_restore()` context that produced the plan."""
    match plan:
        case ReplacementPlan():
            with checking_uploads(plan):
                _replace_databases(plan, listener)
        case NewClusterPlan():
            _start_new_cluster(plan, listener)
        case AwaitClusterPlan():
            _await_cluster(plan)
        case _:
            assert_never(plan)


def checking_uploads(plan: ReplacementPlan) -> AbstractContextManager[None]:
    """Return a context that fails if the site deletes a restored upload while the plan runs."""
    return reporting_deleted_uploads(sorted(plan.replacements, key=_commit_order))


def _replace_databases(plan: ReplacementPlan, listener: RestoreListener) -> None:
    """Upload all files first, and then replace the databases one at a time.

    Each database has its own log, so the replacements cannot be one atomic step. A failed upload is
    the most likely error, and uploading first ensures that it leaves every database unchanged.
    """
    restored_aliases: list[str] = []
    uploads = _send_files(plan, listener)
    for replacement in sorted(plan.replacements, key=_commit_order):
        alias = replacement.alias
        with _error_context(plan, alias, restored_aliases):
            listener.database_started(alias)
            undo_point = _undo_point_for(replacement, listener)
            index = _commit(replacement, *uploads[alias], listener)
            restored_aliases.append(alias)
            report_undo(alias, undo_point, index, listener)
    caches.empty_caches(restored_aliases, listener)


def replace_without_pause(
    plan: ReplacementPlan, listener: RestoreListener, before_first_change: Callable[[], None]
) -> None:
    """Replace the databases, with no question and no slow step between the first and the last.

    Unlike `execute()`, this creates all undo points first. The site is then half restored for as
    short a time as possible, and an operator who is no longer connected cannot be needed.
    """
    uploads = _send_files(plan, listener)
    undo_points = {}
    # An undo backup omits the writes that follow it, so the main database comes last.
    for replacement in reversed(plan.replacements):
        listener.database_started(replacement.alias)
        undo_points[replacement.alias] = _undo_point_for(replacement, listener)
    before_first_change()
    indexes: dict[str, int] = {}
    try:
        for replacement in sorted(plan.replacements, key=_commit_order):
            alias = replacement.alias
            state = local_state(database_path(alias))
            with annotate_errors(alias, list(indexes)):
                try:
                    indexes[alias] = _commit(replacement, *uploads[alias], listener)
                except RestoreUncertain:
                    # The undo command must cover this database too, from the last known entry.
                    if state is not None:
                        indexes[alias] = state.applied_index + 1
                    raise
        caches.empty_caches(list(indexes), listener)
    finally:
        for alias, index in indexes.items():
            report_undo(alias, undo_points[alias], index, listener)


def _commit_order(replacement: Replacement) -> tuple[bool, bool]:
    """Sort the uploads before the rows that refer to them, because the site may still be running.

    Otherwise, a row that is added between the two replacements would remain but lose its file.
    """
    alias = replacement.alias
    has_uploads = alias != main_alias() and alias in storage_databases().values()
    return alias != KEYS_ALIAS, not has_uploads


def _error_context(
    plan: ReplacementPlan, alias: str, restored_aliases: Sequence[str] = ()
) -> AbstractContextManager[None]:
    return annotate_errors(alias, restored_aliases) if plan.all_databases else nullcontext()


def _send_files(
    plan: ReplacementPlan, listener: RestoreListener
) -> dict[str, tuple[bytes, list[str]]]:
    # Upload in reverse order so that the shard keys are sent last. `send()` checks the keys again,
    # and that check should run as close as possible to the time when the keys are replaced.
    uploads = {}
    for replacement in reversed(plan.replacements):
        with _error_context(plan, replacement.alias):
            uploads[replacement.alias] = replacement.pending.send(
                listener.step("Reading the file"), listener.step("Sending the file to the members")
            )
    return uploads


def _undo_point_for(replacement: Replacement, listener: RestoreListener) -> UndoPoint:
    # The database of shard keys gets no undo point, because undoing the restore would remove shard
    # keys, which is not allowed.
    if replacement.alias == KEYS_ALIAS:
        return UndoPoint()
    return create_undo_point_or_ask(replacement.alias, replacement.pending, listener)


def _commit(
    replacement: Replacement, digest: bytes, failures: list[str], listener: RestoreListener
) -> int:
    listener.begin("Replacing the database")
    caches.announce_restore(replacement.alias)
    index = replacement.pending.commit(digest)
    listener.database_replaced(replacement.preview, index, failures)
    return index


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
