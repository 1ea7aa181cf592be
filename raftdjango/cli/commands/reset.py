"""`raftdjango reset`: continue from the database files that a developer has deleted or replaced.

A raftnode trusts its log more than its database file. This command declares that the file is right:

* If the file is missing or empty, the log is set aside, so the next write forms a new cluster.
* An ordinary SQLite file is adopted.
* A replicated file gets a new cluster, as in a recovery, except that the log is not applied.
* A backup, or a replicated file of another site, is adopted without its tasks and schedules.

A database that matches its log is left alone, so an interrupted command can simply be run again.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing
from enum import Enum, auto
from typing import TYPE_CHECKING

from django.db import connections

from raftcore.storage.errors import StorageError
from raftdjango.backends.node_client.local_database import connect_after_recovery
from raftdjango.cli.command import Command
from raftdjango.conf import (
    database_path,
    get_settings,
    group_of,
    is_cache_only,
    raw_settings,
    replicated_aliases,
)
from raftdjango.formats.data_dir.cluster_id import ORIGIN_BYTES
from raftdjango.formats.data_dir.errors import StartupError
from raftdjango.formats.data_dir.identity import cluster_ids, open_identity
from raftdjango.formats.data_dir.replica_marker import check_not_replica
from raftdjango.formats.data_dir.set_aside_marker import SetAsideMarker
from raftdjango.formats.sql.integrity import describe_corruption, find_corruption, may_be_corruption
from raftdjango.formats.system_tables.schema import project_tables_and_views, read_state
from raftdjango.node.applier import EnvironmentFault
from raftdjango.node.applier.database import register_functions
from raftdjango.node.database.quarantine import is_lost
from raftdjango.node.database.sqlite_lock_holder import describe_sqlite_user
from raftdjango.node.raft.opening import open_log
from raftdjango.node.sole_member import check_databases, check_logs
from raftdjango.node.startup_checks import check_applied_state
from raftdjango.ops.adoption.in_place import adopt_while_locked, is_backup
from raftdjango.ops.adoption.leftover_wal import set_aside_leftover_wal
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.repair.recover import files_locked, start_new_cluster
from raftdjango.ops.repair.set_aside import Plan, Selection
from raftdjango.utils.advice import instruction
from raftdjango.utils.manual import help_command
from raftdjango.utils.wording import sentence

if TYPE_CHECKING:
    from argparse import Namespace
    from pathlib import Path

    from raftdjango.formats.system_tables.schema import AppliedState
    from raftdjango.ops.dialog import Dialog

RAFTNODE_IS_RUNNING = (
    "Nothing was changed, because a raftnode that you started or another command is using this "
    "project's files. Stop it, and run this command again."
)


class Change(Enum):
    """What the developer has done to a database file."""

    DELETED = auto()
    ORDINARY_COPY = auto()
    REPLICATED_COPY = auto()
    COPY_OF_A_SITE = auto()


class Reset(Command):
    name = "reset"
    examples = ("raftdjango reset",)
    description = (
        "Run this command after you have deleted or replaced a database file on this computer. It "
        "sets the database's Raft log aside and continues from the file, or with an empty database "
        "if there is no file. It deletes no data, and never acts on a deployed site.\n\n"
        "Stop the development server first. To replace the file, delete or move it before you copy "
        "in the new file."
    )
    interrupt_message = "Run the command again to finish."

    @classmethod
    def run_here(cls, options: Namespace, dialog: Dialog) -> None:
        check_is_development()
        connections.close_all()  # An app may have queried a database while Django was starting.
        try:
            check_not_replica(get_settings().data_dir)
            with files_locked(RAFTNODE_IS_RUNNING):
                _prepare_files(dialog)
                _reset_changed_databases(dialog)
        except (StartupError, sqlite3.Error, EnvironmentFault, StorageError) as error:
            raise OperationAborted(
                f"The databases could not be reset. {sentence(error)}"
            ) from error


def check_is_development() -> None:
    """Raise `OperationAborted` unless these are the settings of a developer's computer."""
    if raw_settings().get("NODES"):
        raise OperationAborted(
            "Nothing was changed, because RAFTDJANGO['NODES'] is set, and this command is only for "
            f"development. To replace a cluster's data, see '{help_command('guides/restore')}'."
        )
    if not replicated_aliases():
        raise OperationAborted("Nothing was changed, because no database is replicated.")


def check_not_in_use() -> None:
    """Raise `OperationAborted` if another process has a database open."""
    for database in map(database_path, replicated_aliases()):
        if process := describe_sqlite_user(database):
            raise OperationAborted(
                f"Nothing was changed, because {process} has {database} open. Stop the "
                "development server and any workers or shells, and run this command again."
            )


def _prepare_files(dialog: Dialog) -> None:
    """Check that no other process or machine needs the files, and make them safe to open."""
    settings = get_settings()
    databases = {group_of(alias): database_path(alias) for alias in replicated_aliases()}
    check_not_in_use()
    _finish_setting_aside(dialog)
    check_logs(settings, databases)
    ids = cluster_ids(settings.data_dir)
    for group, database in databases.items():
        if kept := set_aside_leftover_wal(database.resolve(), ids.get(group)):
            dialog.say(f"{database}-wal was older than the database, and was moved to {kept}.")
    check_databases(settings, databases)


def _finish_setting_aside(dialog: Dialog) -> None:
    unfinished = SetAsideMarker.read(get_settings().data_dir)
    if unfinished is None:
        return
    for alias in replicated_aliases():
        if Selection([alias], only=None).options == unfinished.options:
            _start_empty(alias, dialog)
            return
    raise OperationAborted(f"Nothing was changed. {unfinished.advice}")


def _reset_changed_databases(dialog: Dialog) -> None:
    changes = {alias: change for alias in replicated_aliases() if (change := _find_change(alias))}
    if not changes:
        dialog.say(
            "Every database matches its log, so nothing needs to be reset. To start with an empty "
            "database, delete its file, and run this command again."
        )
        return
    # Cached values describe the former rows. Empty the cache first, because a repeated command
    # could not tell that this step is still missing.
    caches = [alias for alias in replicated_aliases() if is_cache_only(group_of(alias))]
    for alias in caches:
        _start_empty(alias, dialog)
    for alias in replicated_aliases():
        if alias not in caches:
            _continue_after(changes.get(alias), alias, dialog)
    dialog.say(
        f"Next, {instruction('manage', 'migrate')}, and restart any running server or worker."
    )


def _find_change(alias: str) -> Change | None:
    group = group_of(alias)
    database = database_path(alias)
    cluster_id = cluster_ids(get_settings().data_dir).get(group)
    state, has_tables = _read_file(database)
    if state is None or not state.cluster_id:
        if has_tables:
            return Change.COPY_OF_A_SITE if is_backup(database) else Change.ORDINARY_COPY
        return Change.DELETED if cluster_id else None
    if state.group_name != group:
        raise OperationAborted(
            f"{database} is a copy of the database {state.group_name!r}, not of {group!r}. Put the "
            "right file there, and run this command again."
        )
    if state.cluster_id == cluster_id and _matches_log(database, state, group):
        return None
    return _classify_replicated_copy(state.cluster_id, cluster_id)


def _classify_replicated_copy(file_cluster_id: bytes, cluster_id: bytes | None) -> Change:
    has_same_origin = cluster_id and cluster_id[-ORIGIN_BYTES:] == file_cluster_id[-ORIGIN_BYTES:]
    return Change.REPLICATED_COPY if has_same_origin else Change.COPY_OF_A_SITE


def _read_file(database: Path) -> tuple[AppliedState | None, bool]:
    """Check a file's integrity, and return its applied state and whether it has any tables."""
    if is_lost(database):
        return None, False
    try:
        with closing(connect_after_recovery(database)) as connection:
            register_functions(connection)
            corruption = find_corruption(connection)
            if not corruption:
                return read_state(connection), bool(project_tables_and_views(connection))
    except (sqlite3.Error, UnicodeDecodeError) as error:
        if not may_be_corruption(error):
            raise
        corruption = describe_corruption(error)
    raise OperationAborted(
        f"{database} is corrupt ({corruption}). This can happen if a database is copied or "
        "replaced while it is in use. Move the file and any -wal and -shm files elsewhere, put an "
        "intact copy in its place if you have one, and run this command again."
    )


def _matches_log(database: Path, state: AppliedState, group: str) -> bool:
    settings = get_settings()
    directory = settings.group_dir(group)
    try:
        identity = open_identity(directory, group=group, node_id=settings.node_id)
        with closing(open_log(directory)) as log:
            check_applied_state(database, state, identity, log, directory)
            return state.applied_index == log.last_index
    except StartupError:
        return False


def _continue_after(change: Change | None, alias: str, dialog: Dialog) -> None:
    database = database_path(alias)
    old_log = None
    match change:
        case None:
            dialog.say(f"Database {alias} is unchanged, and keeps its data in {database}.")
        case Change.DELETED:
            _start_empty(alias, dialog)
        case Change.ORDINARY_COPY | Change.COPY_OF_A_SITE:
            _, original, old_log, removed_work = adopt_while_locked(
                alias, dialog.step("Checking the file"), is_copy=change is Change.COPY_OF_A_SITE
            )
            dialog.say(f"Database {alias} continues from {database}.")
            dialog.say(f"  The original file is kept as {original}.")
            for message in removed_work:
                dialog.warn(message)
        case Change.REPLICATED_COPY:
            old_log = start_new_cluster(get_settings(), group_of(alias), database)
            dialog.say(f"Database {alias} continues from {database}.")
    if old_log:
        dialog.say(f"  The old log was moved to {old_log}.")


def _start_empty(alias: str, dialog: Dialog) -> None:
    plan = Plan(Selection([alias], only=None))
    moves = plan.moves()
    plan.carry_out()
    dialog.say(f"Database {alias} is now empty.")
    for path, destination in moves.items():
        dialog.say(f"  {path} was moved to {destination}.")
