"""`raftctl recover`: create a new cluster from one machine after the majority is permanently lost.

The machine becomes a single-node cluster with a new cluster id, so members of the old cluster
cannot participate if they come back.

An interrupted recovery can safely be run again. The cluster id and the members are changed in a
single transaction, and the new group directory is built completely before it is moved into place.
"""

from __future__ import annotations

import os
import sqlite3
from contextlib import closing, contextmanager, suppress
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple
from urllib.parse import urlsplit

import requests
from django.utils.translation import gettext

from raftcore import align
from raftcore.storage.errors import LogDamaged, StorageError
from raftcore.storage.recovery import read_index
from raftcore.storage.wal import WriteAheadLog
from raftcore.types import Membership, SnapshotMeta
from raftdjango.backends.node_client.local_database import connect_read_only
from raftdjango.conf import (
    database_arguments,
    database_path,
    get_settings,
    group_of,
    replicated_aliases,
)
from raftdjango.formats.archive import ArchiveError
from raftdjango.formats.data_dir import layout
from raftdjango.formats.data_dir.cluster_id import recovered_id
from raftdjango.formats.data_dir.database_lock import DatabaseInUse, check_not_in_use
from raftdjango.formats.data_dir.errors import StartupError
from raftdjango.formats.data_dir.identity import (
    Identity,
    open_identity,
    with_cluster,
    write_identity,
)
from raftdjango.formats.data_dir.lock import DataDirLock
from raftdjango.formats.data_dir.on_demand_files import is_locked
from raftdjango.formats.data_dir.set_aside_marker import SetAsideMarker
from raftdjango.formats.entries import member_name
from raftdjango.formats.sql.integrity import describe_corruption, may_be_corruption
from raftdjango.formats.system_tables.members import read_members
from raftdjango.formats.system_tables.schema import MEMBER, STATE, AppliedState, read_state
from raftdjango.node.applier import Applier, ApplyGate, EnvironmentFault, open_database
from raftdjango.node.applier.restoring import RestoreFileMissing, copy_into
from raftdjango.node.database.applier_runner import apply_log
from raftdjango.node.database.corruption import check_file
from raftdjango.node.database.invalid_wal import repair_invalid_wal
from raftdjango.node.database.uploads import UploadedFiles
from raftdjango.node.link.client import (
    BAD_GATEWAY,
    PROBE_TIMEOUT_S,
    UNREACHABLE,
    describe_failure,
    new_session,
)
from raftdjango.node.link.direct import direct_connection
from raftdjango.node.link.timeouts import TIMEOUT_S_MAX
from raftdjango.node.problems import join_sentences, sentence, with_reason
from raftdjango.node.raft.stuck.decision import rejections_in
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.overview import probe_cluster
from raftdjango.ops.repair.log_gap import LogGap, completed_copy, find_gap
from raftdjango.utils.advice import EACH, HERE, command, instruction
from raftdjango.utils.files import durable, unsynced
from raftdjango.utils.files.permissions import owner_of
from raftdjango.utils.files.progress import ProgressCallback, no_progress

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftdjango.conf import Settings
    from raftdjango.ops.repair.skip_report import SkipReport

BUSY_TIMEOUT_S = 10.0
"""How long to wait for an application process to release SQLite's write lock on the database."""


class SurvivingState(NamedTuple):
    """The state of one replicated database on this machine before the recovery."""

    alias: str
    database: Path
    applied_index: int
    last_index: int
    """The index of the last log entry, or the applied index if the log has no later entry."""
    last_term: int
    """The term of the entry at `last_index`. A machine with a higher term has every acknowledged
    write that a machine with a lower term has, even if its log is shorter.
    """
    last_written: datetime
    other_members: dict[str, str]
    """The addresses of the other members, by name. The new cluster does not include them."""
    gap: LogGap | None = None
    """The entries between the database and the log, if the log begins too late."""

    @property
    def missing_entries(self) -> range:
        """The entries that a recovery from this machine would have to skip."""
        return self.gap.missing if self.gap else range(0)


def read_surviving_state(alias: str, progress: ProgressCallback = no_progress) -> SurvivingState:
    """Inspect the database and the log without changing them.

    Raise `OperationAborted` if they cannot be used for a recovery.
    """
    settings = get_settings()
    database = database_path(alias)
    try:
        with suppress(OSError):  # Reading the database reports any lasting error.
            repair_invalid_wal(database, settings.group_dir(group_of(alias)))
    except StartupError as error:
        raise OperationAborted(str(error)) from error
    state, other_members = _read_database(database, settings.node_id, progress)
    log_dir = settings.group_dir(group_of(alias)) / layout.LOG_DIR
    last_term = state.applied_term
    last_index = state.applied_index
    gap = None
    if _has_files(log_dir):
        with _explaining_log_errors(log_dir):
            log = read_index(log_dir)
            gap = find_gap(group_of(alias), state, log_dir, log.first_index)
        if log.last_index > state.applied_index:
            last_term = log.term(log.last_index)
            last_index = log.last_index
    return SurvivingState(
        alias=alias,
        database=database,
        applied_index=state.applied_index,
        last_index=last_index,
        last_term=last_term,
        last_written=_last_commit_time(database, log_dir),
        other_members=other_members,
        gap=gap,
    )


def _has_files(log_dir: Path) -> bool:
    try:
        return any(log_dir.iterdir())
    except OSError:
        return log_dir.exists()  # Reading the log reports the error.


def _last_commit_time(database: Path, log_dir: Path) -> datetime:
    """Return the time of the last commit, based on the modification times of the files.

    A commit changes both the log and the database, whereas stopping the services only checkpoints
    the database. Ignore the `-shm` file and an empty `-wal` file, which even a read can update.
    """
    wal = Path(f"{database.resolve()}-wal")
    paths = [database]
    if wal.exists() and wal.stat().st_size:
        paths.append(wal)
    groups = [paths, list(log_dir.iterdir())] if _has_files(log_dir) else [paths]
    seconds = min(max(path.stat().st_mtime for path in group) for group in groups)
    return datetime.fromtimestamp(seconds).astimezone()


def check_others_are_down(surviving: Sequence[SurvivingState]) -> set[str]:
    """Raise `OperationAborted` if another member is still running, to prevent split brain.

    A member that has lost its data is harmless, and joins the new cluster by itself. Return the
    names of such members.
    """
    other_members = {member for state in surviving for member in state.other_members.items()}
    running = [member for member in other_members if _is_raftnode_running(*member)]
    for name, address in running:
        _check_has_no_data(name, address, surviving)
    return {name for name, _ in running}


def _check_has_no_data(name: str, address: str, surviving: Sequence[SurvivingState]) -> None:
    empty = [state.alias for state in surviving if _is_empty(name, address, state.alias)]
    if 0 < len(empty) < len(surviving):
        raise _partly_empty_error(name, empty)
    if not empty:
        raise OperationAborted(
            gettext(
                "Node %(name)s is still responding at %(address)s. If you can restart a "
                "majority of the members, do that instead of recovering. Otherwise, %(stop)s, "
                "and run this command again. Keep %(name)s stopped until you have set its data "
                "aside."
            )
            % {"name": name, "address": address, "stop": instruction("stop", node=name)}
        )


def _is_empty(name: str, address: str, alias: str) -> bool:
    cluster = probe_cluster(name, address, group_of(alias))
    return cluster is not None and not cluster.id


def _partly_empty_error(name: str, empty_aliases: Sequence[str]) -> OperationAborted:
    """Explain how to complete a recovery after empty members have joined its first databases.

    Those databases must not be recovered again, because the members may have accepted writes since.
    """
    steps = [instruction("recover", "--database", alias) for alias in empty_aliases]
    return OperationAborted(
        f"Nothing was changed, because node {name} is running and has only some of the databases. "
        "This can happen after an interrupted recovery. To recover the remaining databases, "
        f"{', and then '.join(steps)}."
    )


def _is_raftnode_running(name: str, address: str) -> bool:
    """Return whether a raftnode is running at the address.

    Raise `OperationAborted` if the check is inconclusive because of a timeout or a TLS error.
    """
    if not _accepts_connections(address):
        return False
    with new_session(get_settings()) as session:
        try:
            response = session.get(f"{address}/raft/v1/health/live", timeout=TIMEOUT_S_MAX)
        except requests.Timeout as error:
            raise OperationAborted(
                gettext(
                    "Node %(name)s may still be running, because %(address)s accepts connections, "
                    "although it does not respond. The machine may only be overloaded. If you "
                    "cannot get a majority of the members working again, stop the raftnode on "
                    "%(name)s and any proxy in front of it, or power off that machine. Then run "
                    "this command again."
                )
                % {"name": name, "address": address}
            ) from error
        except OSError as error:
            code, reason = describe_failure(error)
            if code == UNREACHABLE:
                return False
            statement = gettext(
                "Node %(name)s may still be running, because a server responds at %(address)s, "
                "but a TLS connection to it could not be established."
            ) % {"name": name, "address": address}
            advice = gettext("Fix the TLS error or stop that server, and run this command again.")
            raise OperationAborted(
                join_sentences(with_reason(statement, reason), advice)
            ) from error
    # A reverse proxy returns a gateway error if the raftnode behind it is down. A running raftnode
    # can return the same status codes, but its error responses are JSON.
    is_json = "json" in response.headers.get("Content-Type", "")
    return is_json or response.status_code not in BAD_GATEWAY


def _accepts_connections(address: str) -> bool:
    """Return whether a process listens at the address. Its kernel answers even if it is starved."""
    url = urlsplit(address)
    port = url.port or (443 if url.scheme == "https" else 80)
    try:
        direct_connection(url.hostname or "", port, PROBE_TIMEOUT_S).close()
    except OSError:
        return False
    return True


@contextmanager
def node_stopped(error_message: str | None = None) -> Iterator[None]:
    """Lock the node's files as `files_locked()` does, and check that they are complete."""
    with files_locked(error_message):
        _check_files_are_complete()
        yield


def check_node_is_stopped() -> None:
    """Make the checks of `node_stopped()` without taking its locks.

    Taking the locks would stop an on-demand raftnode, and erase the last raftnode's exit reason.
    """
    data_dir = get_settings().data_dir
    try:
        check_user()
        if is_locked(data_dir / layout.LOCK):
            raise OperationAborted(_describe_running_node())
        for alias in replicated_aliases():
            check_not_in_use(database_path(alias), data_dir)
    except (DatabaseInUse, OSError) as error:
        raise OperationAborted(str(error)) from error
    _check_files_are_complete()


def _check_files_are_complete() -> None:
    if unfinished := SetAsideMarker.read(get_settings().data_dir):
        raise OperationAborted(f"Nothing was changed. {unfinished.advice}")


@contextmanager
def files_locked(error_message: str | None) -> Iterator[None]:
    """Lock the data directory so that no raftnode can start during the `with` block.

    Raise `OperationAborted` if a raftnode is running. `error_message` replaces the default message.
    """
    check_user()
    lock = DataDirLock(get_settings().data_dir)
    try:
        lock.acquire()
    except StartupError as error:
        raise OperationAborted(error_message or _describe_running_node()) from error
    try:
        databases = map(database_path, replicated_aliases())
        try:
            lock.add_databases(get_settings().node_id, filter(os.path.exists, databases))
        except (DatabaseInUse, OSError) as error:
            raise OperationAborted(str(error)) from error
        yield
    finally:
        lock.release()


def _describe_running_node() -> str:
    return (
        "Nothing was changed, because the raftnode or another recovery is running on this machine. "
        f"To check whether the cluster has a leader, {instruction('status')}. If it does, there is "
        "nothing to recover. If the majority of the machines is permanently lost, "
        f"{stop_and_repeat()}."
    )


def stop_and_repeat() -> str:
    """Return a clause that says how to repeat a command with this machine's services stopped."""
    return f"{instruction('stop', node=HERE)}, and run this command again"


def _start_over() -> str:
    """Return the clause that advises how to continue if no machine has usable files."""
    return (
        f"{instruction('set-aside', '--all', node=EACH)}, start all machines, and restore from a "
        "backup or the archive"
    )


def check_user() -> None:
    """Raise `OperationAborted` if root would create files that the raftnode cannot use."""
    # The raftnode creates the lock file, whereas DATA_DIR may be a volume with any owner.
    lock = get_settings().data_dir / layout.LOCK
    if os.geteuid() == 0 and lock.exists() and lock.stat().st_uid != 0:
        raise OperationAborted(
            "Nothing was changed, because this command runs as root and would create files that "
            f"{owner_of(lock)}, the owner of {lock}, cannot use. Run the command as that user."
        )


def rehearse(surviving: SurvivingState) -> SkipReport | None:
    """Apply the log across the gap to a copy, and return a report if entries were skipped."""
    with _explaining_failures(surviving), _completed_copy(surviving) as (_, report):
        return report


def recover(surviving: SurvivingState) -> Path | None:
    """Turn this machine into a single-node cluster for one database.

    The caller must have the operator's consent to skip any `missing_entries`. Return the directory
    to which the old log was moved, or None if there was no log.
    """
    settings = get_settings()
    group = group_of(surviving.alias)
    with _explaining_failures(surviving):
        if surviving.gap is None:
            apply_whole_log(settings.group_dir(group), surviving.database)
        else:
            _close_gap(surviving)
        return start_new_cluster(settings, group, surviving.database)


def _close_gap(surviving: SurvivingState) -> None:
    with (
        _completed_copy(surviving) as (copy, _),
        closing(open_database(surviving.database, timeout_s=BUSY_TIMEOUT_S)) as connection,
    ):
        state = read_state(copy)
        assert state is not None
        # The copy may differ from the cluster's database. With another cluster id, no raftnode
        # serves it as a member's database if the command is interrupted.
        new_id = recovered_id(state.cluster_id or b"")
        copy.execute(f"UPDATE main.{STATE} SET cluster_id = ?", (new_id,))
        copy_into(connection, copy, BUSY_TIMEOUT_S)


@contextmanager
def _completed_copy(
    surviving: SurvivingState,
) -> Iterator[tuple[sqlite3.Connection, SkipReport | None]]:
    assert surviving.gap is not None
    log_dir = get_settings().group_dir(group_of(surviving.alias)) / layout.LOG_DIR
    with (
        closing(_open_log(log_dir)) as log,
        completed_copy(surviving.gap, surviving.database, log) as completed,
    ):
        yield completed


@contextmanager
def _explaining_failures(surviving: SurvivingState) -> Iterator[None]:
    try:
        yield
    except (sqlite3.Error, EnvironmentFault, StorageError, ArchiveError, OSError) as error:
        if surviving.gap is not None and isinstance(error, RestoreFileMissing):
            raise OperationAborted(
                f"Nothing was changed, because entry {error.index:,} restored {surviving.database} "
                "from a file that this machine no longer has. Run this command on another machine, "
                f"or {_start_over()}."
            ) from error
        raise OperationAborted(
            gettext(
                "The database %(path)s could not be recovered: %(error)s No data was lost. Fix "
                "the problem and run the command again."
            )
            % {"path": surviving.database, "error": sentence(error)}
        ) from error


def _read_database(
    database: Path, node_id: str, progress: ProgressCallback
) -> tuple[AppliedState, dict[str, str]]:
    """Return the database's applied state and the addresses of the other members, by name."""
    state = None
    try:
        if database.exists():
            with closing(connect_read_only(database)) as connection:
                state = read_state(connection)
                rows = read_members(connection) if state is not None else ()
                # Run the integrity check while this connection is open. Otherwise, SQLite would
                # checkpoint the database when the check closes its own connection.
                if corruption := check_file(database, progress):
                    raise _corruption_error(database, corruption)
    except (sqlite3.Error, UnicodeDecodeError, EnvironmentFault) as error:
        raise _read_error(database, error) from error
    if state is None or not state.cluster_id:
        raise OperationAborted(
            gettext(
                "%(path)s is not the database of a cluster. To create a cluster from an ordinary "
                "SQLite file, %(adopt)s."
            )
            % {"path": database, "adopt": instruction("adopt", "FILE")}
        )
    other_members = {
        member_name(row.node_id): row.url
        for row in rows
        if row.url and member_name(row.node_id) != node_id
    }
    return state, other_members


def _read_error(database: Path, error: Exception) -> OperationAborted:
    if may_be_corruption(error):
        return _corruption_error(database, describe_corruption(error))
    return OperationAborted(
        gettext("The database %(path)s cannot be read: %(error)s")
        % {"path": database, "error": sentence(error)}
    )


def _corruption_error(database: Path, corruption: str) -> OperationAborted:
    return OperationAborted(
        gettext(
            "Nothing was changed, because %(path)s is corrupt: %(corruption)s. Run this command on "
            "another machine. Alternatively, run '%(set_aside)s', and copy another member's "
            "database to that path. If no other member's database is available, %(start_over)s."
        )
        % {
            "path": database,
            "corruption": corruption,
            "set_aside": command("set-aside", "--only", "database", *database_arguments(database)),
            "start_over": _start_over(),
        }
    )


def _open_log(directory: Path) -> WriteAheadLog:
    with _explaining_log_errors(directory):
        return WriteAheadLog.open(directory)


@contextmanager
def _explaining_log_errors(directory: Path) -> Iterator[None]:
    try:
        yield
    except LogDamaged as error:
        raise OperationAborted(
            gettext(
                "The log in %(path)s is corrupt: %(corruption)s. To recover from the database "
                "alone, run '%(set_aside)s' and then this command again. Any entries that "
                "exist only in this log will be lost."
            )
            % {
                "path": directory,
                "corruption": error.what,
                "set_aside": command(
                    "set-aside", "--only", "log", *database_arguments(directory.parent.name)
                ),
            }
        ) from error
    except (StorageError, OSError) as error:
        raise OperationAborted(
            gettext("The log in %(path)s cannot be opened: %(error)s")
            % {"path": directory, "error": sentence(error)}
        ) from error


def apply_whole_log(
    group_dir: Path, database: Path, uploads_parent_dir: Path | None = None
) -> None:
    """Apply all log entries to the database, including entries that may be uncommitted.

    Without a majority, this machine cannot determine which entries were committed, and any entry
    could be an acknowledged write.
    """
    if not _has_files(group_dir / layout.LOG_DIR):
        return
    with (
        closing(_open_log(group_dir / layout.LOG_DIR)) as log,
        closing(open_database(database)) as connection,
    ):
        applier = Applier(connection)
        applier.prepare()
        applier.rebuild_indexes()
        applier.find_file = UploadedFiles(uploads_parent_dir or group_dir, database).find
        applier.gate = ApplyGate(
            rejections_in(log, max(applier.state.applied_index, log.first_index - 1))
        )
        apply_log(applier, log, log.last_index)


def start_new_cluster(settings: Settings, group: str, database: Path) -> Path | None:
    """Replace the group directory with a new directory for a single-node cluster.

    The new log begins after the database's applied index. Return the path to which the old
    directory was moved, or None if it did not exist.
    """
    group_dir = settings.group_dir(group)
    new_dir = group_dir.with_name(layout.NEW_GROUP_DIR.format(group))
    unsynced.remove_tree(new_dir)
    identity = open_identity(new_dir, group=group, node_id=settings.node_id)
    if (group_dir / layout.SYNC_FAILED).exists():
        durable.create_marker(new_dir / layout.SYNC_FAILED)
    with closing(open_database(database, timeout_s=BUSY_TIMEOUT_S)) as connection:
        state = read_state(connection)
        assert state is not None
        identity = with_cluster(identity, recovered_id(state.cluster_id or b""))
        write_identity(new_dir, identity)
        with closing(_open_log(new_dir / layout.LOG_DIR)) as log:
            members = Membership(voters=frozenset({settings.node_id}))
            snapshot = SnapshotMeta(state.applied_index, state.applied_term, state.time_ms, members)
            align(log, snapshot)
        _write_cluster_id(connection, identity, settings)
    # The group directory does not exist between the two renames. If the command is killed at that
    # point, the raftnode refuses to start, and running the command again completes the recovery.
    old_dir = None
    if group_dir.exists():
        old_name = layout.FORMER_GROUP_DIR.format(group, identity.cluster_id.hex()[:8])
        old_dir = group_dir.with_name(old_name)
        durable.rename(group_dir, old_dir)
    durable.rename(new_dir, group_dir)
    return old_dir


def _write_cluster_id(
    connection: sqlite3.Connection, identity: Identity, settings: Settings
) -> None:
    """Store the new cluster id in the database, and make this machine the only member."""
    connection.execute("PRAGMA synchronous = FULL")
    connection.execute("BEGIN IMMEDIATE")
    connection.execute(f"UPDATE main.{STATE} SET cluster_id = ?", (identity.cluster_id,))
    connection.execute(f"DELETE FROM main.{MEMBER}")
    connection.execute(
        f"INSERT INTO main.{MEMBER} (node_id, url, incarnation) VALUES (?, ?, ?)",
        (settings.node_id, settings.url, identity.incarnation),
    )
    connection.execute("COMMIT")
