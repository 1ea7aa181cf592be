"""`raftctl recover`: starts a new cluster from one machine after the majority is lost for good.

The machine becomes a cluster of one with a new cluster id, so members of the old cluster that come
back cannot take part. An interrupted recovery can be run again: it changes the database in one
transaction, and builds the new log's folder completely before it moves that into place.
"""

from __future__ import annotations

import os
import shutil
import sqlite3
from contextlib import closing, contextmanager
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from django.utils.translation import gettext

from raftcore import align
from raftcore.storage.errors import LogDamaged, StorageError
from raftcore.storage.wal import WriteAheadLog
from raftcore.types import Membership, SnapshotMeta
from raftdjango.applier import Applier, EnvironmentFault, Gate, open_database
from raftdjango.client.local_database import connect_read_only
from raftdjango.conf import database_path, get_settings, group_of, replicated_aliases
from raftdjango.data_dir import layout
from raftdjango.data_dir.cluster_id import recovered_id
from raftdjango.data_dir.database_lock import DatabaseInUse
from raftdjango.data_dir.errors import StartupError
from raftdjango.data_dir.identity import Identity, open_identity, with_cluster, write_identity
from raftdjango.data_dir.lock import DataDirLock
from raftdjango.entries import member_name
from raftdjango.fileio.durable import sync_directory
from raftdjango.fileio.progress import Progress, no_progress
from raftdjango.node.database.applier_runner import apply_log
from raftdjango.node.database.corruption import check_file
from raftdjango.node.database.uploads import UploadedFiles
from raftdjango.node.link.client import BAD_GATEWAY, UNREACHABLE, describe_failure, new_session
from raftdjango.node.raft.stuck.decision import rejections_in
from raftdjango.ops.errors import OperationAborted
from raftdjango.sql.integrity import describe_corruption, may_be_corruption
from raftdjango.system_tables.members import read_members
from raftdjango.system_tables.schema import MEMBER, STATE, AppliedState, read_state

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftdjango.conf import Settings

PROBE_TIMEOUT_S = 2.0
BUSY_TIMEOUT_S = 10.0
"""How long to wait for a worker that holds SQLite's write lock on the database file."""


class SurvivingState(NamedTuple):
    """The data that this machine still has of one replicated database."""

    alias: str
    database: Path
    applied_index: int
    last_index: int
    """The index of the log's last entry, or the applied index if the log has no later entry."""
    last_term: int
    """The term of that entry. Of two machines, the one with the later term has all acknowledged
    writes that the other has, even if its log is shorter.
    """
    last_written: datetime
    others: dict[str, str]
    """The addresses, by name, of the members that a recovery leaves behind."""


def read_surviving_state(alias: str, progress: Progress = no_progress) -> SurvivingState:
    """Read the database and the log without changing them. Refuse if they cannot be recovered."""
    settings, database = get_settings(), database_path(alias)
    state, others = _read_database(database, settings.node_id, progress)
    log = settings.group_dir(group_of(alias)) / layout.LOG_DIR
    last_term, last_index = state.applied_term, state.applied_index
    if log.exists():
        with closing(_open_log(log)) as store:
            if state.applied_index < store.first_index - 1:
                raise OperationAborted(
                    gettext(
                        "The database %(path)s ends at entry %(applied)d, and the log begins at "
                        "entry %(first)d: the entries between them are gone. Run this command on "
                        "another machine, or put a newer copy of the database there."
                    )
                    % {
                        "path": database,
                        "applied": state.applied_index,
                        "first": store.first_index,
                    }
                )
            if store.last_index > state.applied_index:
                last_term, last_index = store.term(store.last_index), store.last_index
    return SurvivingState(
        alias,
        database,
        state.applied_index,
        last_index,
        last_term,
        _last_written(database),
        others,
    )


def _last_written(database: Path) -> datetime:
    """Return the time of the last commit. Mere reading touches `-shm`, and makes an empty `-wal`."""
    wal = Path(f"{database.resolve()}-wal")
    files = [database, wal] if wal.exists() and wal.stat().st_size else [database]
    return datetime.fromtimestamp(max(each.stat().st_mtime for each in files)).astimezone()


def check_others_are_down(surviving: Sequence[SurvivingState]) -> None:
    """Refuse while another member answers: both would continue, each without the other's writes."""
    for name, address in {item for each in surviving for item in each.others.items()}:
        if not _answers(name, address):
            continue
        raise OperationAborted(
            gettext(
                "Node %(name)s answers at %(address)s, so it is not gone. If a majority can be "
                "started again, do that. If not, stop the raftnode of %(name)s for good; it can "
                "join later, with an empty DATA_DIR."
            )
            % {"name": name, "address": address}
        )


def _answers(name: str, address: str) -> bool:
    """Return whether a raftnode runs at this address. Refuse if a fault of TLS hides that."""
    with new_session(get_settings().ca_file) as session:
        try:
            response = session.get(f"{address}/raft/v1/health/live", timeout=PROBE_TIMEOUT_S)
        except OSError as error:
            code, reason = describe_failure(error)
            if code == UNREACHABLE:
                return False
            raise OperationAborted(
                gettext(
                    "Node %(name)s may not be gone, since something answers at %(address)s. "
                    "%(why)s Or stop what answers there."
                )
                % {"name": name, "address": address, "why": reason}
            ) from error
    # A proxy outlives its raftnode. The raftnode's own refusals are JSON.
    is_json = "json" in response.headers.get("Content-Type", "")
    return is_json or response.status_code not in BAD_GATEWAY


@contextmanager
def node_stopped(why_not: str = "") -> Iterator[None]:
    """Lock the data directory so that no raftnode can start. Refuse if one is running."""
    lock = DataDirLock(get_settings().data_dir)
    try:
        lock.acquire()
    except StartupError as refusal:
        raise OperationAborted(
            why_not
            or gettext(
                "Nothing was changed, since the raftnode of this machine is running (or another "
                "raftctl recover is). Look whether the cluster has a leader: manage.py raftctl "
                "status. If it has one, there is nothing to recover. If most machines are gone "
                "for good, stop the raftnode and run this command again."
            )
        ) from refusal
    try:
        databases = map(database_path, replicated_aliases())
        try:
            lock.add_databases(get_settings().node_id, filter(os.path.exists, databases))
        except (DatabaseInUse, OSError) as refusal:
            raise OperationAborted(f"{refusal}") from refusal
        yield
    finally:
        lock.release()


def recover(surviving: SurvivingState) -> Path | None:
    """Make this machine a cluster of one for a database.

    Return the folder to which the old log was moved, or None if there was no log.
    """
    settings, group = get_settings(), group_of(surviving.alias)
    try:
        apply_whole_log(settings.group_dir(group), surviving.database)
        return start_new_cluster(settings, group, surviving.database)
    except (sqlite3.Error, EnvironmentFault, StorageError, OSError) as error:
        raise OperationAborted(
            gettext(
                "%(path)s could not be recovered: %(error)s. Nothing is lost; mend that and run "
                "the command again."
            )
            % {"path": surviving.database, "error": f"{error}".rstrip(".")}
        ) from error


def _read_database(
    database: Path, node_id: str, progress: Progress
) -> tuple[AppliedState, dict[str, str]]:
    """Return the applied state of the database, and the other members' addresses by name."""
    state = None
    try:
        if database.exists():
            with closing(connect_read_only(database)) as connection:
                state = read_state(connection)
                rows = read_members(connection) if state is not None else ()
                # While the first connection is open, closing the check's does not checkpoint.
                if damage := check_file(database, progress):
                    raise _damaged(database, damage)
    except (sqlite3.Error, UnicodeDecodeError, EnvironmentFault) as error:
        if may_be_corruption(error):
            raise _damaged(database, describe_corruption(error)) from error
        raise OperationAborted(
            gettext("%(path)s cannot be read: %(error)s.") % {"path": database, "error": error}
        ) from error
    if state is None or not state.cluster_id:
        raise OperationAborted(
            gettext(
                "%(path)s is no database of a cluster. To begin a cluster with an ordinary file: "
                "manage.py raftctl adopt FILE."
            )
            % {"path": database}
        )
    return state, {
        member_name(row.node_id): row.url
        for row in rows
        if row.url and member_name(row.node_id) != node_id
    }


def _damaged(database: Path, damage: str) -> OperationAborted:
    return OperationAborted(
        gettext(
            "Nothing was changed, since %(path)s is damaged: %(damage)s. Run this command on "
            "another machine, or move this file away with its -wal and -shm, and put another "
            "member's database there. If none is left, keep this file, start the raftnodes with "
            "empty disks, and restore a backup or the archive."
        )
        % {"path": database, "damage": damage}
    )


def _open_log(directory: Path) -> WriteAheadLog:
    try:
        return WriteAheadLog.open(directory)
    except LogDamaged as error:
        raise OperationAborted(
            gettext(
                "The log in %(path)s is damaged: %(what)s. To go by the database alone, move that "
                "folder away and run this command again. Entries that only this log has are then "
                "lost."
            )
            % {"path": directory, "what": error.what}
        ) from error
    except (StorageError, OSError) as error:
        raise OperationAborted(
            gettext("The log in %(path)s cannot be used: %(error)s")
            % {"path": directory, "error": error}
        ) from error


def apply_whole_log(group_dir: Path, database: Path, uploads_in: Path | None = None) -> None:
    """Apply all entries of the log to the database, even those that may not have been committed.

    This machine can no longer tell which entries were committed, and any of them may be a write
    that was acknowledged.
    """
    if not (group_dir / layout.LOG_DIR).exists():
        return
    with (
        closing(_open_log(group_dir / layout.LOG_DIR)) as log,
        closing(open_database(database)) as live,
    ):
        applier = Applier(live)
        applier.prepare()
        applier.rebuild_indexes()
        applier.find_file = UploadedFiles(uploads_in or group_dir, database).find
        applier.gate = Gate(
            rejections_in(log, max(applier.state.applied_index, log.first_index - 1))
        )
        apply_log(applier, log, log.last_index)


def start_new_cluster(settings: Settings, group: str, database: Path) -> Path | None:
    """Replace the group's folder by one for a cluster of one, and return where the old one is now.

    The new log begins after the database's applied index.
    """
    group_dir = settings.group_dir(group)
    new_dir = group_dir.with_name(layout.NEW_GROUP_DIR.format(group))
    shutil.rmtree(new_dir, ignore_errors=True)
    identity = open_identity(new_dir, group=group, node_id=settings.node_id)
    with closing(open_database(database, timeout_s=BUSY_TIMEOUT_S)) as live:
        state = read_state(live)
        assert state is not None
        identity = with_cluster(identity, recovered_id(state.cluster_id or b""))
        write_identity(new_dir, identity)
        with closing(_open_log(new_dir / layout.LOG_DIR)) as log:
            members = Membership(voters=frozenset({settings.node_id}))
            base = SnapshotMeta(state.applied_index, state.applied_term, state.time_ms, members)
            align(log, base)
        _write_cluster_id(live, identity, settings)
    # Between the two renames the node has no folder. If the command dies there, the raftnode
    # refuses to start, and the next run of the command finishes the recovery.
    old_dir = None
    if group_dir.exists():
        old_name = layout.FORMER_GROUP_DIR.format(group, identity.cluster_id.hex()[:8])
        old_dir = group_dir.with_name(old_name)
        group_dir.rename(old_dir)
    new_dir.rename(group_dir)
    sync_directory(settings.data_dir)
    return old_dir


def _write_cluster_id(live: sqlite3.Connection, identity: Identity, settings: Settings) -> None:
    """Record the new cluster id in the database, with this machine as the only member."""
    live.execute("PRAGMA synchronous = FULL")
    live.execute("BEGIN IMMEDIATE")
    live.execute(f"UPDATE main.{STATE} SET cluster_id = ?", (identity.cluster_id,))
    live.execute(f"DELETE FROM main.{MEMBER}")
    live.execute(
        f"INSERT INTO main.{MEMBER} (node_id, url, incarnation) VALUES (?, ?, ?)",
        (settings.node_id, settings.url, identity.incarnation),
    )
    live.execute("COMMIT")
