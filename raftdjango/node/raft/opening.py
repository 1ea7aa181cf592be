"""Opens one group from disk: first its identity, then the log, the database and the Raft core.

Nothing is written to the database or the log until it is certain that they belong to each other and
to this node.
"""

from __future__ import annotations

import errno
import logging
import random
import sqlite3
from contextlib import ExitStack, closing
from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftcore import Config, Membership, RaftCore
from raftcore.errors import InvariantViolation
from raftcore.storage.errors import LogDamaged, StorageError
from raftcore.storage.wal import WriteAheadLog
from raftdjango.applier import Applier, EnvironmentFault, open_database
from raftdjango.data_dir import layout
from raftdjango.data_dir.database_marker import record_database
from raftdjango.data_dir.divergence_marker import mark_lost_commits
from raftdjango.data_dir.identity import open_identity, with_cluster, write_identity
from raftdjango.data_dir.known_addresses import abandoned_addresses
from raftdjango.node.database.local import APPLIER_LOCK_TIMEOUT_S
from raftdjango.node.database.quarantine import is_lost, quarantine_database
from raftdjango.node.errors import (
    DatabaseCorrupt,
    LogLost,
    MustJoin,
    StartupError,
)
from raftdjango.node.guards.history import read_history
from raftdjango.node.link.roster import Roster
from raftdjango.node.raft.loop import monotonic_ms
from raftdjango.node.raft.stuck.record import RejectionRecord
from raftdjango.node.raft.watermarks import MarksFile, check_log_end, read_marks
from raftdjango.node.startup_checks import check_state, save_stop_index
from raftdjango.sql.integrity import describe_corruption, may_be_corruption
from raftdjango.system_tables.members import read_members

if TYPE_CHECKING:
    from pathlib import Path

    from raftdjango.conf import Settings
    from raftdjango.data_dir.identity import Identity
    from raftdjango.system_tables.members import MemberRow
    from raftdjango.wire.peer_pb2 import History

logger = logging.getLogger("raftdjango.node")


@dataclass(slots=True)
class OpenedGroup:
    """The open files of one group, and the Raft core and applier that work on them."""

    database: Path
    group_dir: Path
    identity: Identity
    node_id: str
    """This node's id in Raft."""
    store: WriteAheadLog
    marks: MarksFile
    connection: sqlite3.Connection
    applier: Applier
    core: RaftCore
    roster: Roster
    rejections: RejectionRecord
    history: History
    members: tuple[MemberRow, ...]
    """The table of members when the database was opened."""

    def save_cluster_id(self, cluster_id: bytes) -> None:
        """Write the cluster's id to the identity file, unless it is there already."""
        record_database(self.group_dir, self.database)
        if self.identity.cluster_id != cluster_id:
            self.identity = with_cluster(self.identity, cluster_id)
            # This happens once in a cluster's life, so the event loop may wait for the disk.
            write_identity(self.group_dir, self.identity)
            logger.info("Group %s: cluster %s has formed", self.identity.group, cluster_id.hex())

    def close(
        self, *, is_clean_stop: bool = False, is_applying: bool = False, is_writing: bool = False
    ) -> None:
        """Close the log and the database, and after a clean stop save the applied index.

        If `is_applying`, the database stays open: a thread still uses the connection, and closing
        it would crash the process. If the log thread `is_writing`, all stays open.
        """
        if is_writing:
            logger.error(
                "Group %s: the disk does not answer, so the raftnode ends without closing the "
                "log. Check the disk. Nothing that was confirmed is lost.",
                self.identity.group,
            )
            return
        if is_clean_stop and not is_applying:
            try:
                save_stop_index(self.database, self.group_dir, self.applier.state.applied_index)
            except OSError as error:
                logger.warning("How far %s is was not noted: %s", self.database, error)
        self.store.close()
        self.marks.close()
        if not is_applying:
            self.connection.close()


def open_group(settings: Settings, name: str, database: Path, *, join: bool = False) -> OpenedGroup:
    """Open a group's log and database, or raise `StartupError`.

    With `join`, an empty log and database raise `MustJoin`: the node must fetch a
    copy from an existing cluster instead of bootstrapping a new one. Damaged files raise
    another kind of `SnapshotNeeded`.
    """
    group_dir = settings.group_dir(name)
    identity = open_identity(group_dir, group=name, node_id=settings.node_id)
    if identity.cluster_id and not any((group_dir / layout.LOG_DIR).glob(layout.LOG_SEGMENTS)):
        raise LogLost(f"its log in {group_dir / layout.LOG_DIR} is lost", group_dir)
    store = open_log(group_dir)
    try:
        return _open_with_log(store, settings, database, identity, join=join)
    except BaseException:
        store.close()
        raise


def open_log(group_dir: Path) -> WriteAheadLog:
    """Open a group's log. Raise `LogLost` unless it has all that was written to it."""
    try:
        store = WriteAheadLog.open(group_dir / layout.LOG_DIR)
    except LogDamaged as error:
        reason = f"its log is damaged ({error.path}, offset {error.offset}: {error.what})"
        raise LogLost(reason, group_dir) from error
    except (StorageError, OSError) as error:
        if getattr(error.__cause__, "errno", None) == errno.EIO:
            raise LogLost(f"its log cannot be read ({error.__cause__})", group_dir) from error
        raise StartupError(f"The log of group {group_dir.name} cannot be used: {error}") from error
    try:
        check_log_end(group_dir, store.position)
    except BaseException:
        store.close()
        raise
    return store


def _open_with_log(
    store: WriteAheadLog, settings: Settings, database: Path, identity: Identity, *, join: bool
) -> OpenedGroup:
    name = identity.group
    group_dir = settings.group_dir(name)
    if identity.cluster_id and is_lost(database):
        kept = quarantine_database(database)
        rest = f" What was left of it is kept as {kept}-wal." if kept else ""
        logger.warning("Group %s: the database file %s is lost.%s", name, database, rest)
    with ExitStack() as on_error:
        try:
            connection = on_error.enter_context(closing(open_database(database)))
            applier = Applier(connection, lock_timeout_s=APPLIER_LOCK_TIMEOUT_S)
            applier.prepare()
            members = read_members(connection)
        except (sqlite3.Error, EnvironmentFault, UnicodeDecodeError) as error:
            if identity.cluster_id and may_be_corruption(error):
                raise DatabaseCorrupt(
                    database, describe_corruption(error), store.first_index - 1
                ) from error
            raise StartupError(f"Database file {database} cannot be used: {error}") from error
        if join and not store.last_index and not applier.state.applied_index:
            raise MustJoin(name)
        check_state(database, applier.state, identity, store, group_dir)
        bound = [each.node_id for each in members if each.incarnation == identity.incarnation]
        node_id = bound[0] if bound else settings.node_id
        opened = OpenedGroup(
            database=database,
            group_dir=group_dir,
            identity=identity,
            store=store,
            connection=connection,
            applier=applier,
            node_id=node_id,
            core=_make_core(settings, node_id, store, applier.state.applied_index),
            roster=_make_roster(settings, identity),
            members=members,
            rejections=RejectionRecord(
                group_dir, first_index=store.first_index, applied_index=applier.state.applied_index
            ),
            history=read_history(group_dir, store, applier.state.applied_index),
            marks=_take_over_marks(database, group_dir, applier.state.applied_index),
        )
        opened.marks.note_log(store.position)
        on_error.pop_all()
        return opened


def _make_roster(settings: Settings, identity: Identity) -> Roster:
    path = settings.group_dir(identity.group) / layout.PEERS
    try:
        return Roster(
            identity.group,
            settings.node_id,
            settings.nodes,
            identity.incarnation,
            memory=path,
            left=abandoned_addresses(settings.data_dir, settings.nodes),
        )
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise LogLost(f"its file {path} cannot be read ({error})", path.parent) from error


def _take_over_marks(database: Path, group_dir: Path, applied_index: int) -> MarksFile:
    """Open the marks for writing. Have a database compared that has lost commits in no crash."""
    last = read_marks(group_dir)
    if last.is_of_this_boot and 0 < applied_index < last.applied_index:
        # SQLite skips a damaged `-wal` from the damage on, although the file may have pages of
        # the skipped commits already.
        logger.warning(
            "%s shows entry %d, and has shown entry %d: its -wal file was damaged or removed. The "
            "node applies the log again, and compares the database with the other nodes'.",
            database,
            applied_index,
            last.applied_index,
        )
        mark_lost_commits(group_dir)
    marks = MarksFile(group_dir)
    marks.note_applied(applied_index)
    return marks


def _make_core(
    settings: Settings, node_id: str, store: WriteAheadLog, applied_index: int
) -> RaftCore:
    try:
        config = Config(
            node_id=node_id,
            election_timeout_ms=settings.election_timeout_ms,
            heartbeat_ms=settings.heartbeat_ms,
            # While this many messages are in flight, entries collect for the next one. With eight
            # writers, a member that writes and acknowledges several entries at once needs a fifth
            # less processor time.
            inflight_max=4,
            gather_ms=20,
            # The node decides by its own rules when to compact the log: see raft/compaction.py.
            snapshots=True,
            snapshot_log_bytes=0,
            snapshot_trailing_entries=0,
        )
    except ValueError as error:
        raise StartupError(f"RAFTDJANGO: {error}.") from error
    try:
        return RaftCore(
            config,
            store,
            hard_state=store.hard_state,
            bootstrap=Membership(voters=frozenset(settings.nodes)),
            applied_index=applied_index,
            rng=random.Random(),  # noqa: S311 - spreads elections, guards nothing
            now_ms=monotonic_ms(),
        )
    except InvariantViolation as error:
        raise StartupError(f"The raftnode cannot go on from its log: {error}") from error
