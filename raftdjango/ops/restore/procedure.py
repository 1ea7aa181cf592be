"""The steps of a full restore, which are the same for every source and in every setup.

The operator's connection may be lost at any step. Up to `stop_web_servers()`, that cancels the
restore, and nothing has changed. From then on, the restore asks nothing and needs no terminal.

Each database has its own log, so the replacements cannot be one atomic step. Everything that is
slow or likely to fail therefore comes first, and the site is half restored for as short a time as
possible.
"""

from __future__ import annotations

import signal
import sqlite3
import threading
from contextlib import ExitStack, closing, contextmanager, nullcontext
from typing import TYPE_CHECKING, NoReturn

from raftdjango.backends.node_client.local_database import (
    connect_read_only,
    has_project_tables,
    local_state,
)
from raftdjango.conf import database_path, get_settings, main_alias, storage_databases
from raftdjango.formats.sql.schema import has_table
from raftdjango.ops import clone
from raftdjango.ops.errors import OperationAborted, RestoreUncertain
from raftdjango.ops.health.audit_trail import record_event
from raftdjango.ops.health.status import Unreachable
from raftdjango.ops.inert import enabled_schedules, format_schedule_warning
from raftdjango.ops.local_node import node_client
from raftdjango.ops.restore import caches, empty_machine, missing_writes
from raftdjango.ops.restore.pauses import describe_unpaused
from raftdjango.ops.restore.plan import (
    AwaitClusterPlan,
    NewClusterPlan,
    ReplacementPlan,
    annotate_errors,
    plan_restore,
)
from raftdjango.ops.restore.tasks import compare_tasks
from raftdjango.ops.restore.undo import UndoPoint
from raftdjango.ops.restore.undo_steps import create_undo_point_or_ask, report_undo
from raftdjango.ops.site_record import is_production
from raftdjango.ops.text.lists import format_list
from raftdjango.shards.databases import KEYS_ALIAS
from raftdjango.storage.tables import FILE_TABLE, display_name
from raftdjango.utils.advice import HERE, command

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence
    from contextlib import AbstractContextManager
    from pathlib import Path

    from raftdjango.ops.dialog import Dialog
    from raftdjango.ops.restore.listener import RestoreListener
    from raftdjango.ops.restore.pauses import Pause
    from raftdjango.ops.restore.plan import PreparedDatabase, Replacement, RestorePlan
    from raftdjango.ops.restore.request import RestoreRequest

    Uploads = dict[str, tuple[bytes, list[str]]]
    """The digest of each database's file, and the errors of the members that don't have it."""

CATCH_UP_TIMEOUT_S = 600
"""Other nodes may still be applying the restore."""
STOP_ADVICE = "stop the web servers, the workers and the scheduler on all machines"
_LIST_UPLOADS_SQL = "SELECT bucket, name, sha256 FROM raft_file"


def restore(
    request: RestoreRequest, listener: RestoreListener, dialog: Dialog, pause: Pause
) -> None:
    """Replace one or all databases on every node."""
    with plan_restore(request, listener) as plan, ExitStack() as cleanup:
        _preview(request, plan, listener, dialog)
        if request.dry_run:
            return
        if not isinstance(plan, ReplacementPlan):
            _restore_empty_machine(plan, listener, dialog, pause)
            return
        is_fully_paused = _confirm(request, plan, listener, dialog, pause)
        with _resuming(plan, pause):
            pause.stop_workers(plan)
            _settle_tasks_of_running_site(plan, listener)
            check = _watch(plan, listener, cleanup, is_fully_paused=is_fully_paused)
            uploads = _send_files(plan, listener)
            undo_points = _create_undo_points(plan, listener)
            check.before_first_change()
            pause.stop_web_servers(plan)
            cleanup.enter_context(_ignoring_hangups())
            _replace_databases(plan, uploads, undo_points, check, listener)
            # Don't keep a paused site waiting for its status.
            _resolve_missing_writes(plan, dialog, wait=not is_fully_paused)


def _preview(
    request: RestoreRequest, plan: RestorePlan, listener: RestoreListener, dialog: Dialog
) -> None:
    listener.preview_plan(plan)
    # Staging and production share an image, and a new site may have another site's bucket.
    may_be_copy = (
        request.source.archive
        or request.same_site
        or (request.is_before_start and not is_production())
    )
    # An import has already warned about its files.
    if may_be_copy and not request.is_import and isinstance(plan, ReplacementPlan):
        _warn_about_schedules(plan, dialog)


def _warn_about_schedules(plan: ReplacementPlan, dialog: Dialog) -> None:
    names = []
    for database in plan.databases:
        uri = f"{database.path.absolute().as_uri()}?immutable=1"
        with closing(sqlite3.connect(uri, uri=True)) as file:
            names += enabled_schedules(file)
    if names:
        dialog.warn(format_schedule_warning(names))


def _confirm(
    request: RestoreRequest,
    plan: ReplacementPlan,
    listener: RestoreListener,
    dialog: Dialog,
    pause: Pause,
) -> bool:
    """Ask the questions, and return whether the pause will stop every process that can write."""
    listener.should_hold([database.preview.tasks for database in plan.databases])
    unpaused = describe_unpaused(pause, plan.timeout_s)
    is_serving = pause.is_automatic and not request.is_before_start
    if plan.overwrites_rows or is_serving:
        if unpaused:
            dialog.warn(unpaused)
            dialog.confirm("Have you stopped them?")
        subject = "the site's data" if plan.all_databases else f"database {request.alias}"
        dialog.confirm(
            f"Replace {subject} on all machines? This also discards any writes made since the "
            "preview."
        )
    elif request.is_before_start and not request.is_import:
        dialog.confirm("Start the site with this data?")
    return not unpaused


@contextmanager
def _resuming(plan: ReplacementPlan, pause: Pause) -> Iterator[None]:
    has_succeeded = False
    try:
        yield
        has_succeeded = True
    finally:
        pause.resume(plan, has_succeeded=has_succeeded)


@contextmanager
def _ignoring_hangups() -> Iterator[None]:
    """Keep running if the terminal closes. Ctrl-C still works, because its user reads the error."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    previous = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        yield
    finally:
        signal.signal(signal.SIGHUP, previous)


def _watch(
    plan: ReplacementPlan, listener: RestoreListener, cleanup: ExitStack, *, is_fully_paused: bool
) -> InterferenceCheck:
    """Begin to look for the effects of any processes that are still running."""
    replacements = [] if is_fully_paused else sorted(plan.databases, key=_commit_order)
    files = {replacement.alias: replacement.path for replacement in replacements}
    return InterferenceCheck(files, cleanup, may_repeat_tasks=listener.may_repeat_tasks)


def _replace_databases(
    plan: ReplacementPlan,
    uploads: Uploads,
    undo_points: dict[str, UndoPoint],
    check: InterferenceCheck,
    listener: RestoreListener,
) -> None:
    """Commit the files, empty the caches, and report how to undo whatever has been committed."""
    indexes: dict[str, int] = {}
    try:
        for replacement in sorted(plan.databases, key=_commit_order):
            with _error_context(plan, replacement.alias, list(indexes)):
                if indexes:
                    check.before_commit(replacement.alias)
                _commit(replacement, uploads, indexes, listener)
        caches.empty_caches(list(indexes), listener)
    finally:
        for alias, index in indexes.items():
            report_undo(alias, undo_points[alias], index, listener)
        listener.print_undo_command()
    check.after_last_change()


def _resolve_missing_writes(
    plan: ReplacementPlan | NewClusterPlan, dialog: Dialog, *, wait: bool
) -> None:
    for database in plan.databases:
        missing_writes.resolve_restored(database.alias, database.origin, dialog, wait=wait)


def _settle_tasks_of_running_site(plan: ReplacementPlan, listener: RestoreListener) -> None:
    for replacement in plan.databases:
        # The last tasks may have finished on another machine.
        node_client(replacement.alias).refresh(timeout_s=plan.timeout_s)
    _settle_tasks(plan.databases, listener)


def _settle_tasks(databases: Sequence[PreparedDatabase], listener: RestoreListener) -> None:
    """Compare the tasks again, because more of them may have run since the preview."""
    tasks = [database.update_tasks(hold=False) for database in databases]
    for database, current in zip(databases, tasks, strict=True):
        listener.tasks_compared(database.preview, current)
    if listener.should_hold(tasks):
        for database in databases:
            listener.tasks_held(database.alias, database.update_tasks(hold=True))


def _commit_order(replacement: Replacement) -> tuple[bool, bool, bool]:
    """Sort the uploads before the rows that refer to them, because the site may still be running.

    Otherwise, a row that is added between the two replacements would remain but lose its file. An
    empty main database comes last, so that an interrupted restore still leaves an empty site.
    """
    alias = replacement.alias
    has_uploads = alias != main_alias() and alias in storage_databases().values()
    is_empty_main = alias == main_alias() and not has_project_tables(database_path(alias))
    return alias != KEYS_ALIAS, not has_uploads, is_empty_main


def _error_context(
    plan: ReplacementPlan, alias: str, restored_aliases: Sequence[str] = ()
) -> AbstractContextManager[None]:
    return annotate_errors(alias, restored_aliases) if plan.all_databases else nullcontext()


def _send_files(plan: ReplacementPlan, listener: RestoreListener) -> Uploads:
    # Upload in reverse order so that the shard keys are sent last. `send()` checks the keys again,
    # and that check should run as close as possible to the time when the keys are replaced.
    uploads = {}
    for replacement in reversed(plan.databases):
        with _error_context(plan, replacement.alias):
            uploads[replacement.alias] = replacement.pending.send(
                listener.step("Reading the file"), listener.step("Sending the file to the members")
            )
    return uploads


def _create_undo_points(plan: ReplacementPlan, listener: RestoreListener) -> dict[str, UndoPoint]:
    # The database of shard keys gets no undo point, because undoing the restore would remove shard
    # keys, which is not allowed.
    undo_points = {KEYS_ALIAS: UndoPoint()}
    # An undo backup omits the writes that follow it, so the main database comes last.
    for replacement in reversed(plan.databases):
        alias = replacement.alias
        if alias != KEYS_ALIAS:
            undo_points[alias] = create_undo_point_or_ask(alias, replacement.pending, listener)
    return undo_points


def _commit(
    replacement: Replacement, uploads: Uploads, indexes: dict[str, int], listener: RestoreListener
) -> None:
    """Replace one database, and add the log index of its restore to `indexes`."""
    alias = replacement.alias
    digest, failures = uploads[alias]
    state = local_state(database_path(alias))
    listener.begin("Replacing the database")
    caches.announce_restore(alias)
    try:
        indexes[alias] = replacement.pending.commit(digest)
    except RestoreUncertain:
        # The undo command must cover this database too, from the last known entry.
        if state is not None:
            indexes[alias] = state.applied_index + 1
        raise
    listener.database_replaced(replacement.preview, indexes[alias], failures)


def _restore_empty_machine(
    plan: NewClusterPlan | AwaitClusterPlan, listener: RestoreListener, dialog: Dialog, pause: Pause
) -> None:
    """Restore a site whose raftnodes have never run, so that there is nothing to pause."""
    if pause.is_automatic:  # A deploy or a container has started the raftnode.
        raise OperationAborted(
            "Nothing was changed, because the raftnode has stopped. Run the command again."
        )
    if isinstance(plan, AwaitClusterPlan):
        _await_cluster(plan)
    listener.should_hold([database.preview.tasks for database in plan.databases])
    dialog.confirm(f"No cluster is running. Create a new cluster on {plan.node_id} with this data?")
    start_new_cluster(plan, listener)
    _resolve_missing_writes(plan, dialog, wait=True)
    dialog.say(
        f"The site has been restored on {plan.node_id}. Start its raftnode with: "
        f"{command('start', node=HERE)}"
    )
    if len(get_settings().nodes) > 1:
        dialog.say(
            "The other machines will join the cluster when they start. If another machine might "
            "start first, run this command there too, so that the machine waits for the restored "
            "cluster instead of forming a new cluster."
        )


def start_new_cluster(plan: NewClusterPlan, listener: RestoreListener) -> None:
    """Install the files of a confirmed plan on this machine, whose raftnode must be stopped."""
    event = f"This site was cloned from another site on {plan.node_id}."
    if not plan.is_copy:
        event = f"The site was restored as a new cluster on {plan.node_id}."
        # The other machines may have formed a cluster during planning or confirmation.
        empty_machine.check_no_running_cluster()
        _settle_tasks(plan.databases, listener)
    listener.files_set_aside(clone.replace_files(plan.files))
    for alias, path in plan.files.items():
        state = local_state(path)
        listener.database_created(alias, state.applied_index if state else 0)
        record_event(alias, "restore", event)


def _await_cluster(plan: AwaitClusterPlan) -> NoReturn:
    """Prepare this machine to join the new cluster, and then raise `Unreachable`.

    The command must not exit with status 0, which would suggest that the site has been restored.
    """
    clone.replace_files({})
    raise Unreachable(
        f"The site will not be restored until you run this command on {plan.first_node_id}. "
        f"This machine ({plan.node_id}) will wait for the data from that machine, "
        f"so you can start the raftnode here now: {command('start', node=HERE)}"
    )


class InterferenceCheck:
    """Compares the running site with the prepared files, from before they are sent.

    A restore cannot pause replicas, or the services that an operator manages. If the operator has
    not stopped them all, two things can go wrong:

    * A task runs after the files have been prepared, so it is not held, and would run again.
    * The uploads are restored before the rows. If a request deletes a row and its file in between,
      only the row returns.
    """

    def __init__(
        self, files: Mapping[str, Path], cleanup: ExitStack, *, may_repeat_tasks: bool
    ) -> None:
        """`files` must be in the order of their commits."""
        self._may_repeat_tasks = may_repeat_tasks
        self._repeated_tasks: list[str] = []
        # A connection keeps its file readable after the file has been renamed.
        self._sources = {}
        for alias, path in files.items():
            uri = f"{path.absolute().as_uri()}?mode=ro&immutable=1"
            source = sqlite3.connect(uri, uri=True, isolation_level=None)
            self._sources[alias] = cleanup.enter_context(closing(source))
        # The applier modifies a file when it installs that file, so list the uploads now.
        self._uploads = {
            alias: cleanup.enter_context(_listing_uploads(source))
            for alias, source in list(self._sources.items())[:-1]
            if has_table(source, FILE_TABLE)
        }

    def before_first_change(self) -> None:
        """Raise `OperationAborted` if the restore would now repeat a task without consent."""
        if tasks := [task for alias in self._sources for task in self._find_repeated(alias)]:
            raise OperationAborted(
                "Nothing was changed, because these tasks have started since the restore was "
                f"prepared, and would run again:\n{format_list(tasks)}\n"
                f"To restore the site, {STOP_ADVICE}, and run the command again."
            )

    def before_commit(self, alias: str) -> None:
        """Remember the tasks that have run while the earlier databases were being replaced."""
        if alias in self._sources:
            self._repeated_tasks += self._find_repeated(alias)

    def after_last_change(self) -> None:
        """Raise `OperationAborted` if the restored site is not what the operator has confirmed."""
        problems = []
        if self._repeated_tasks:
            problems.append(
                "These tasks started during the restore, so they were not held, and will run "
                f"again:\n{format_list(self._repeated_tasks)}"
            )
        if names := sorted(name for alias in self._uploads for name in self._find_deleted(alias)):
            problems.append(
                "The site deleted or replaced some of the restored uploads during the restore "
                f"({len(names):,} in total):\n{format_list(names)}\n"
                f"If restored rows need these files, {STOP_ADVICE}, and repeat the restore, which "
                "discards all later writes. If you gave a relative time, use the exact time from "
                "the preview."
            )
        if problems:
            raise OperationAborted("\n".join(["All databases have been restored.", *problems]))

    def _find_repeated(self, alias: str) -> list[str]:
        if self._may_repeat_tasks:
            return []
        node_client(alias).refresh(timeout_s=CATCH_UP_TIMEOUT_S)
        others = [database_path(other) for other in self._sources if other != alias]
        tasks = compare_tasks(self._sources[alias], database_path(alias), others)
        return [*tasks.repeated, *tasks.repeated_runs]

    def _find_deleted(self, alias: str) -> Iterator[str]:
        node_client(alias).refresh(timeout_s=CATCH_UP_TIMEOUT_S)
        with closing(connect_read_only(database_path(alias))) as database:
            for *upload, sha256 in self._uploads[alias].execute(_LIST_UPLOADS_SQL):
                current = database.execute(
                    "SELECT sha256 FROM raft_file WHERE bucket = ? AND name = ?", upload
                )
                if current.fetchall() != [(sha256,)]:
                    yield display_name(*upload)


@contextmanager
def _listing_uploads(source: sqlite3.Connection) -> Iterator[sqlite3.Connection]:
    """Yield a temporary database with the names and digests of the uploads."""
    with closing(sqlite3.connect("")) as listing:
        listing.execute("CREATE TABLE raft_file (bucket, name, sha256)")
        listing.executemany(
            "INSERT INTO raft_file VALUES (?, ?, ?)", source.execute(_LIST_UPLOADS_SQL)
        )
        yield listing
