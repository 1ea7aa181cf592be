"""Turns a request into a plan. Planning runs the checks and writes only temporary files.

    | request                                                     | plan               |
    |-------------------------------------------------------------|--------------------|
    | one database, or `--all` with a running raftnode            | `ReplacementPlan`  |
    | `--all` on an empty machine that has the lowest id in NODES | `NewClusterPlan`   |
    | `--all` on any other empty machine                          | `AwaitClusterPlan` |

A plan is valid only inside `plan_restore()`, which holds the necessary locks and temporary files.
"""

from __future__ import annotations

from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

from raftdjango.archive import ArchiveError
from raftdjango.client.local_database import has_project_tables
from raftdjango.conf import database_path, get_settings, replicated_aliases
from raftdjango.entries import RESTORE_FORMAT_VERSION
from raftdjango.exceptions import ReplicationError
from raftdjango.ops import clone
from raftdjango.ops.backups.full_disk import reporting_full_disk
from raftdjango.ops.backups.shard_files import (
    check_shard_keys_preserved,
    cluster_has_all_shard_keys,
)
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.status import Unreachable, get_status, wait_for_leader
from raftdjango.ops.missing_rows.files import (
    find_file_storage_aliases,
)
from raftdjango.ops.repair.recover import node_stopped
from raftdjango.ops.restore import empty_machine
from raftdjango.ops.restore.pending import begin_restore
from raftdjango.ops.restore.preview import (
    DatabasePreview,
    preview,
    translate_read_errors,
)
from raftdjango.ops.restore.releases import prepare_for_release
from raftdjango.ops.restore.source import SourceReader
from raftdjango.ops.restore.tasks import RestoredTasks, prepare_tasks
from raftdjango.ops.timelines.resolver import Scope, scope_for_one_database
from raftdjango.shards.databases import KEYS_ALIAS

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from raftdjango.ops.restore.listener import RestoreListener
    from raftdjango.ops.restore.pending import PendingRestore
    from raftdjango.ops.restore.request import RestoreRequest

CLUSTER_FORMATION_TIMEOUT_S = 30.0
"""Minimum timeout for the cluster to form. It applies only if this machine has no tables yet."""
RAFTNODE_STARTING_MESSAGE = (
    "Nothing was changed, because this machine's raftnode is starting. Run the command again."
)
NO_DATABASE = Path(":memory:")
"""Placeholder for the current database on an empty machine."""


@dataclass(frozen=True)
class Replacement:
    """A verified file that is ready to replace one database."""

    preview: DatabasePreview
    pending: PendingRestore

    @property
    def alias(self) -> str:
        """The alias of the database to replace."""
        return self.preview.alias

    def update_tasks(self, *, hold: bool) -> RestoredTasks:
        """Compare the tasks again, because more of them may have run since the preview."""
        return _prepare_tasks(database_path(self.alias), self.pending.path, hold=hold)


@dataclass(frozen=True, kw_only=True)
class ReplacementPlan:
    """A plan to replace one or all databases on every node of the running cluster."""

    replacements: tuple[Replacement, ...]
    """The replacements in the order of the preview. `execution.py` commits the uploads earlier."""
    all_databases: bool
    overwrites_rows: bool
    """Whether any affected table currently contains rows. If so, the operator must confirm."""
    file_storage_aliases: tuple[str, ...] = ()
    """Other databases that store uploaded files for the restored rows. They are not restored."""
    release_warning: str | None = None
    """What to deploy after the restore, if the deployed release does not fit the data."""


@dataclass(frozen=True, kw_only=True)
class NewClusterPlan:
    """A plan to start a new cluster on this empty machine. The other machines join it later."""

    node_id: str
    databases: Mapping[str, Path]
    """The new database files by alias."""
    has_other_nodes: bool
    release_warning: str | None = None
    """What to deploy after the restore, if the deployed release does not fit the data."""


@dataclass(frozen=True, kw_only=True)
class AwaitClusterPlan:
    """A plan to make this empty machine wait for the first machine instead of forming a cluster."""

    node_id: str
    first_node_id: str


RestorePlan = ReplacementPlan | NewClusterPlan | AwaitClusterPlan


@contextmanager
def plan_restore(request: RestoreRequest, listener: RestoreListener) -> Iterator[RestorePlan]:
    """Yield the plan for a request. On exit, release the locks and delete the temporary files."""
    with ExitStack() as resources:
        if not request.all_databases:
            yield _plan_one_database(request, listener, resources)
        elif _is_before_first_start(request):
            yield _plan_new_cluster(request, listener, resources)
        else:
            yield _plan_all_databases(request, listener, resources)


@contextmanager
def annotate_errors(alias: str, restored_aliases: Sequence[str] = ()) -> Iterator[None]:
    """Add context to errors from `restore --all`.

    The message names the database `alias` and the databases that have already been restored.
    """
    try:
        yield
    except (OperationAborted, ArchiveError, ReplicationError) as error:
        if restored_aliases:
            progress = f"Only the following databases were restored: {', '.join(restored_aliases)}."
        else:
            progress = "No other database was restored."
        raise OperationAborted(f"Database {alias}: {error}\n{progress}") from error


def _plan_one_database(
    request: RestoreRequest, listener: RestoreListener, resources: ExitStack
) -> ReplacementPlan:
    alias = request.alias
    pending = resources.enter_context(begin_restore(alias, timeout_s=request.timeout_s))
    scope = Scope.DATABASE
    if request.source.as_of:
        scope = scope_for_one_database(alias, request.source.timeline)
    reader = SourceReader(request.source, scope)
    replacement = _prepare_replacement(alias, pending, reader, request, listener)
    return ReplacementPlan(
        replacements=(replacement,),
        all_databases=False,
        overwrites_rows=replacement.preview.overwrites_rows,
        file_storage_aliases=tuple(find_file_storage_aliases(alias, pending.path)),
        release_warning=prepare_for_release({alias: pending.path}),
    )


def _plan_all_databases(
    request: RestoreRequest, listener: RestoreListener, resources: ExitStack
) -> ReplacementPlan:
    # Restore the shard keys first. Otherwise, a key that already has rows in a restored shard
    # could be treated as a new key.
    aliases = sorted(request.source.aliases, key=lambda alias: alias != KEYS_ALIAS)
    if not any(has_project_tables(database_path(alias)) for alias in aliases):
        request = replace(request, timeout_s=max(request.timeout_s, CLUSTER_FORMATION_TIMEOUT_S))
        _wait_for_cluster(request)
    site_reader = SourceReader(request.source, Scope.RESTORE_SITE, aliases)
    replacements = []
    overwrites_rows = False
    for alias in aliases:
        with annotate_errors(alias):
            listener.database_started(alias)
            pending = resources.enter_context(begin_restore(alias, timeout_s=request.timeout_s))
            reader = site_reader
            if alias in request.source_by_alias:
                reader = SourceReader(request.source_of(alias), Scope.DATABASE)
            replacement = _prepare_replacement(alias, pending, reader, request, listener)
            overwrites_rows |= replacement.preview.overwrites_rows
            if alias == KEYS_ALIAS:
                if cluster_has_all_shard_keys(pending.path):
                    listener.shard_keys_planned(are_replaced=False)
                    continue
                check_shard_keys_preserved(pending.path)
                listener.shard_keys_planned(are_replaced=True)
            replacements.append(replacement)
    files = {replacement.alias: replacement.pending.path for replacement in replacements}
    return ReplacementPlan(
        replacements=tuple(replacements),
        all_databases=True,
        overwrites_rows=overwrites_rows,
        release_warning=prepare_for_release(files),
    )


def _wait_for_cluster(request: RestoreRequest) -> None:
    try:
        wait_for_leader(
            request.alias, timeout_s=request.timeout_s, format_version=RESTORE_FORMAT_VERSION
        )
    except OperationAborted as error:
        if not empty_machine.is_empty_machine():
            raise
        raise OperationAborted(
            f"{error} Start the other raftnodes and run the command again. If you have already run "
            "this command on the other machines and they are waiting for this machine, stop this "
            "machine's raftnode first."
        ) from error


def _prepare_replacement(
    alias: str,
    pending: PendingRestore,
    reader: SourceReader,
    request: RestoreRequest,
    listener: RestoreListener,
) -> Replacement:
    """Check the source file for one database, make a replicable copy, and preview the changes."""
    database = database_path(alias)
    if alias != KEYS_ALIAS and not get_settings().archive and has_project_tables(database):
        # Without an archive, the undo point is a backup, which requires a slow integrity check.
        # Start the check early.
        pending.check.begin()
    with reader.open(alias, listener) as file:
        pending.prepare(file.path, listener.step("Checking the file"))
    # A restore may return to the time before the first migration, but nobody adopts an empty file
    # in order to delete a site's data.
    if (
        request.is_adoption
        and has_project_tables(database)
        and not has_project_tables(pending.path)
    ):
        raise OperationAborted(
            f"Nothing was changed, because {file.name} has no tables, so adopting it would only "
            "delete the cluster's data. Specify the file that contains your data. If the cluster "
            "already has that data, there is nothing to adopt."
        )
    listener.begin("Comparing the file with the database")
    changes = _prepare_tasks_and_preview(
        alias, file.name, database, pending.path, hold_tasks=request.hold_tasks
    )
    listener.replacement_previewed(changes)
    return Replacement(changes, pending)


def _prepare_tasks_and_preview(
    alias: str, source_name: str, database: Path, new_path: Path, *, hold_tasks: bool
) -> DatabasePreview:
    """Adjust the tasks in `new_path`, and compare it with `database`."""
    tasks = _prepare_tasks(database, new_path, hold=hold_tasks)
    return DatabasePreview(alias, source_name, preview(database, new_path), tasks)


def _prepare_tasks(database: Path, new_path: Path, *, hold: bool) -> RestoredTasks:
    with translate_read_errors(database), reporting_full_disk(new_path.parent):
        return prepare_tasks(database, new_path, hold=hold)


def _is_before_first_start(request: RestoreRequest) -> bool:
    """Return whether this is an empty machine whose raftnode is not running.

    Raise `Unreachable` if the raftnode does not respond and the machine is not empty.
    """
    try:
        get_status(request.alias, timeout_s=request.timeout_s, may_start=True)
    except Unreachable:
        if empty_machine.is_empty_machine():
            return True
        raise
    return False


def _plan_new_cluster(
    request: RestoreRequest, listener: RestoreListener, resources: ExitStack
) -> NewClusterPlan | AwaitClusterPlan:
    settings = get_settings()
    resources.enter_context(node_stopped(RAFTNODE_STARTING_MESSAGE))
    directory = resources.enter_context(clone.work_directory())
    empty_machine.check_no_running_cluster()
    first_node_id = min(settings.nodes)
    if settings.node_id != first_node_id:
        return AwaitClusterPlan(node_id=settings.node_id, first_node_id=first_node_id)

    aliases = request.source.aliases
    reader = SourceReader(request.source, Scope.NEW_CLUSTER, aliases)
    databases = {
        alias: clone.make_empty_database(alias, directory)
        for alias in replicated_aliases()
        if alias not in aliases
    }
    for alias in aliases:
        listener.database_started(alias)
        with annotate_errors(alias), reader.open(alias, listener) as file:
            progress = listener.step("Checking the file")
            new_path = clone.make_database(alias, file.path, directory, progress, is_same_site=True)
        contents = _prepare_tasks_and_preview(
            alias, file.name, NO_DATABASE, new_path, hold_tasks=request.hold_tasks
        )
        listener.new_database_previewed(contents)
        databases[alias] = new_path
    return NewClusterPlan(
        node_id=settings.node_id,
        databases=databases,
        has_other_nodes=len(settings.nodes) > 1,
        release_warning=prepare_for_release(databases, is_new_cluster=True),
    )
