"""Turns a request into a plan. Planning runs the checks and writes only temporary files.

    | request                                                     | plan               |
    |-------------------------------------------------------------|--------------------|
    | one database, or `--all` with a running raftnode            | `ReplacementPlan`  |
    | `--all` on an empty machine that has the lowest id in NODES | `NewClusterPlan`   |
    | `--all` on any other empty machine                          | `AwaitClusterPlan` |
    | `clone` and `raftdjango load`, on the first machine         | `NewClusterPlan`   |

Each database is prepared by itself. The plan then checks the site as a whole, because a row's file,
or the release that fits the data, can depend on another database.

A plan is valid only inside `plan_restore()`, which holds the necessary locks and temporary files.
"""

from __future__ import annotations

from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING

from raftdjango.backends.node_client.local_database import has_project_tables
from raftdjango.conf import database_path, get_settings, replicated_aliases
from raftdjango.exceptions import ReplicationError
from raftdjango.formats.archive import ArchiveError
from raftdjango.formats.entries import RESTORE_FORMAT_VERSION
from raftdjango.ops import clone
from raftdjango.ops.backups.full_disk import reporting_full_disk
from raftdjango.ops.backups.shard_files import (
    check_shard_keys_preserved,
    cluster_has_all_shard_keys,
)
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.status import Unreachable, get_status, wait_for_leader
from raftdjango.ops.inert import make_inert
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
from raftdjango.ops.restore.uploads import UploadReport, check_uploads
from raftdjango.ops.timelines.resolver import Scope, scope_for_one_database
from raftdjango.shards.databases import KEYS_ALIAS

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from raftdjango.ops.restore.listener import RestoreListener
    from raftdjango.ops.restore.pending import PendingRestore
    from raftdjango.ops.restore.request import RestoreRequest
    from raftdjango.ops.restore.source import Origin, Reader

CLUSTER_FORMATION_TIMEOUT_S = 30.0
"""Minimum timeout for the cluster to form. It applies only if this machine has no tables yet."""
FIRST_START_TIMEOUT_S = 3.0
"""How long an empty machine waits for a raftnode that may have been started just now."""
RAFTNODE_STARTING_MESSAGE = (
    "Nothing was changed, because this machine's raftnode is starting. Run the command again."
)
NO_DATABASE = Path(":memory:")
"""Placeholder for the current database on an empty machine."""


@dataclass(frozen=True, kw_only=True)
class PreparedDatabase:
    """A verified file that is ready to become one of the site's databases."""

    preview: DatabasePreview
    path: Path
    origin: Origin | None
    current: Path = NO_DATABASE
    others: Sequence[Path] = ()
    """The other current databases that the restore replaces."""

    @property
    def alias(self) -> str:
        """The alias of the database."""
        return self.preview.alias

    def update_tasks(self, *, hold: bool) -> RestoredTasks:
        """Compare the tasks with the current database, and optionally hold the repeated tasks."""
        return _prepare_tasks(self.current, self.path, self.others, hold=hold)


@dataclass(frozen=True, kw_only=True)
class Replacement(PreparedDatabase):
    """A file that is ready to replace a database of the running cluster."""

    pending: PendingRestore


@dataclass(frozen=True)
class Findings:
    """The results of checking the restored site as a whole."""

    uploads: UploadReport = field(default_factory=UploadReport)
    release_warning: str | None = None
    """What to deploy after the restore, if the deployed release does not fit the data."""


@dataclass(frozen=True, kw_only=True)
class ReplacementPlan:
    """A plan to replace one or all databases on every node of the running cluster."""

    databases: tuple[Replacement, ...]
    """The replacements in the order of the preview. `procedure.py` commits the uploads earlier."""
    findings: Findings
    all_databases: bool
    overwrites_rows: bool
    """Whether any affected table currently contains rows. If so, the operator must confirm."""
    timeout_s: float
    file_storage_aliases: tuple[str, ...] = ()
    """Other databases that store uploaded files for the restored rows. They are not restored."""


@dataclass(frozen=True, kw_only=True)
class NewClusterPlan:
    """A plan to start a new cluster on this machine. The other machines join it later."""

    databases: tuple[PreparedDatabase, ...]
    findings: Findings
    files: Mapping[str, Path]
    """The new database files by alias, including those that start empty."""
    node_id: str
    is_copy: bool
    """Whether the cluster is another site than the one that the data comes from."""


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
        databases=(replacement,),
        findings=_check_replacements([replacement], request, listener),
        all_databases=False,
        overwrites_rows=replacement.preview.overwrites_rows,
        timeout_s=request.timeout_s,
        file_storage_aliases=tuple(find_file_storage_aliases(alias, pending.path)),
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
    return ReplacementPlan(
        databases=tuple(replacements),
        findings=_check_replacements(replacements, request, listener),
        all_databases=True,
        overwrites_rows=overwrites_rows,
        timeout_s=request.timeout_s,
    )


def _check_replacements(
    replacements: list[Replacement], request: RestoreRequest, listener: RestoreListener
) -> Findings:
    files = {replacement.alias: replacement.path for replacement in replacements}
    uploads = _check_uploads(files, replacements, listener, has_current_data=True)
    warning = prepare_for_release(files, may_retire=request.retires_unfit_release)
    # A site that has not started is migrated before its code runs.
    return Findings(uploads, None if request.is_before_start else warning)


def _check_uploads(
    files: Mapping[str, Path],
    databases: Sequence[PreparedDatabase],
    listener: RestoreListener,
    *,
    has_current_data: bool,
) -> UploadReport:
    listener.begin("Checking the uploads")
    origins = {database.alias: database.origin for database in databases if database.origin}
    return check_uploads(files, origins, listener, has_current_data=has_current_data)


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
    aliases = request.source.aliases if request.all_databases else []
    others = [database_path(other) for other in aliases if other != alias]
    changes = _preview(alias, file.name, database, pending.path, others)
    listener.replacement_previewed(changes)
    return Replacement(
        preview=changes,
        path=pending.path,
        origin=file.origin,
        current=database,
        others=others,
        pending=pending,
    )


def _preview(
    alias: str, source_name: str, database: Path, new_path: Path, others: Sequence[Path] = ()
) -> DatabasePreview:
    """Adjust the tasks in `new_path`, and compare it with `database`."""
    tasks = _prepare_tasks(database, new_path, others, hold=False)
    return DatabasePreview(alias, source_name, preview(database, new_path), tasks)


def _prepare_tasks(
    database: Path, new_path: Path, others: Sequence[Path], *, hold: bool
) -> RestoredTasks:
    with translate_read_errors(database), reporting_full_disk(new_path.parent):
        return prepare_tasks(database, new_path, others, hold=hold)


def _is_before_first_start(request: RestoreRequest) -> bool:
    """Return whether this is an empty machine whose raftnode is not running.

    Raise `Unreachable` if the raftnode does not respond and the machine is not empty.
    """
    timeout_s = request.timeout_s
    if not empty_machine.expects_raftnode(request.alias) and empty_machine.is_empty_machine():
        timeout_s = min(timeout_s, FIRST_START_TIMEOUT_S)
    try:
        get_status(request.alias, timeout_s=timeout_s, may_start=True)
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
    return plan_new_cluster(reader, aliases, directory, listener, is_copy=False)


def plan_new_cluster(
    reader: Reader,
    aliases: Sequence[str],
    directory: Path,
    listener: RestoreListener,
    *,
    is_copy: bool,
) -> NewClusterPlan:
    """Build the databases of a new cluster in `directory`. Those not in `aliases` start empty."""
    files = {
        alias: clone.make_empty_database(alias, directory)
        for alias in replicated_aliases()
        if alias not in aliases
    }
    databases = []
    for alias in aliases:
        listener.database_started(alias)
        errors = nullcontext() if is_copy else annotate_errors(alias)
        with errors, reader.open(alias, listener) as file:
            path = clone.make_database(
                alias, file.path, directory, listener.step("Checking the file")
            )
        if is_copy:
            removed_work = make_inert(path)
            contents = DatabasePreview(alias, file.name, tables=[], tasks=RestoredTasks())
        else:
            removed_work = []
            contents = _preview(alias, file.name, NO_DATABASE, path)
        listener.new_database_previewed(contents, removed_work)
        databases.append(PreparedDatabase(preview=contents, path=path, origin=file.origin))
        files[alias] = path
    uploads = _check_uploads(files, databases, listener, has_current_data=False)
    # The releases that the original site has retired say nothing about a copy's code.
    release_warning = None if is_copy else prepare_for_release(files, is_new_cluster=True)
    return NewClusterPlan(
        databases=tuple(databases),
        findings=Findings(uploads, release_warning),
        files=files,
        node_id=get_settings().node_id,
        is_copy=is_copy,
    )
