"""Opens a group from disk: first its identity, then its log, its database and its Raft core.

Nothing is written to the database or the log until both files are known to match each other and to
belong to this node.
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
from raftdjango.formats.data_dir import layout
from raftdjango.formats.data_dir.boot_marker import record_clean_stop
from raftdjango.formats.data_dir.database_marker import record_database
from raftdjango.formats.data_dir.divergence_marker import mark_lost_commits
from raftdjango.formats.data_dir.identity import open_identity, with_cluster, write_identity
from raftdjango.formats.data_dir.known_addresses import abandoned_addresses
from raftdjango.formats.sql.integrity import describe_corruption, may_be_corruption
from raftdjango.formats.system_tables.members import read_members
from raftdjango.node.applier import Applier, EnvironmentFault, open_database
from raftdjango.node.database.local import APPLIER_LOCK_TIMEOUT_S
from raftdjango.node.database.quarantine import is_lost, quarantine_database
from raftdjango.node.errors import (
    DatabaseCorrupt,
    LogLost,
    MustJoin,
    StartupError,
)
from raftdjango.node.guards.history import read_history
from raftdjango.node.limits import LOG_CACHE_BYTES_MAX
from raftdjango.node.link.roster import Roster
from raftdjango.node.raft.loop import monotonic_ms
from raftdjango.node.raft.stuck.record import RejectionRecord
from raftdjango.node.raft.watermarks import WatermarkFile, check_log_end, read_watermarks
from raftdjango.node.startup_checks import check_applied_state, save_stop_index
from raftdjango.utils.files.durable import sync_database

if TYPE_CHECKING:
    from pathlib import Path

    from raftdjango.conf import Settings
    from raftdjango.formats.data_dir.identity import Identity
    from raftdjango.formats.system_tables.members import MemberRow
    from raftdjango.formats.wire.peer_pb2 import History

logger = logging.getLogger("raftdjango.node")


@dataclass(slots=True)
class OpenedGroup:
    """A group's open files, together with the Raft core and the applier that use them."""

    database: Path
    group_dir: Path
    identity: Identity
    node_id: str
    """This node's id in Raft."""
    store: WriteAheadLog
    watermarks: WatermarkFile
    connection: sqlite3.Connection
    applier: Applier
    core: RaftCore
    roster: Roster
    rejections: RejectionRecord
    history: History
    members: tuple[MemberRow, ...]
    """The rows of the members table at the time the database was opened."""

    def save_cluster_id(self, cluster_id: bytes) -> None:
        """Record the group's database file, and save the cluster id in the identity file."""
        record_database(self.group_dir, self.database)
        if self.identity.cluster_id != cluster_id:
            self.identity = with_cluster(self.identity, cluster_id)
            # `raftctl recover` and `clone` need the cluster id in the database, even after a power
            # failure. Blocking the event loop is acceptable because a cluster forms only once.
            sync_database(self.database)
            write_identity(self.group_dir, self.identity)
            logger.info("Group %s: Cluster %s has formed.", self.identity.group, cluster_id.hex())

    def close(
        self, *, is_clean_stop: bool = False, is_applying: bool = False, is_writing: bool = False
    ) -> None:
        """Close the log and the database. After a clean stop, also save the applied index.

        A stop counts as clean only if the caller has synced the database.

        If `is_applying` is true, leave the database open, because closing a connection that the
        applier thread is still using would crash the process. If `is_writing` is true, the log
        thread is still running, so leave everything open.
        """
        if is_writing:
            logger.error(
                "Group %s: The disk is not responding, so the raftnode is exiting without closing "
                "the log. No confirmed writes have been lost. Check the disk.",
                self.identity.group,
            )
            return
        if is_clean_stop and not is_applying:
            try:
                save_stop_index(self.group_dir, self.applier.state.applied_index)
                record_clean_stop(self.group_dir)
            except OSError as error:
                logger.warning("Could not record the applied index of %s: %s", self.database, error)
        self.store.close()
        self.watermarks.close()
        if not is_applying:
            self.connection.close()


def open_group(settings: Settings, name: str, database: Path, *, join: bool = False) -> OpenedGroup:
    """Open a group's log and database. Raise `StartupError` if they cannot be used.

    If `join` is true and the log and database are empty, raise `MustJoin`, so that the node
    downloads a snapshot from an existing cluster instead of bootstrapping a new cluster. If a file
    is corrupt, raise another subclass of `SnapshotNeeded`.
    """
    group_dir = settings.group_dir(name)
    identity = open_identity(group_dir, group=name, node_id=settings.node_id)
    if identity.cluster_id and not any((group_dir / layout.LOG_DIR).glob(layout.LOG_SEGMENTS)):
        raise LogLost(f"The log in {group_dir / layout.LOG_DIR} is missing.", group_dir)
    store = open_log(group_dir)
    try:
        return _open_with_log(store, settings, database, identity, join=join)
    except BaseException:
        store.close()
        raise


def open_log(group_dir: Path) -> WriteAheadLog:
    """Open a group's log. Raise `LogLost` if the log is corrupt or incomplete."""
    try:
        store = WriteAheadLog.open(group_dir / layout.LOG_DIR)
    except LogDamaged as error:
        reason = f"The log is corrupt ({error.path}, offset {error.offset}: {error.what})."
        raise LogLost(reason, group_dir) from error
    except (StorageError, OSError) as error:
        if getattr(error.__cause__, "errno", None) == errno.EIO:
            raise LogLost(f"The log cannot be read ({error.__cause__}).", group_dir) from error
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
        _quarantine_leftover_files(name, database)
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
            raise StartupError(f"The database file {database} cannot be used: {error}") from error
        if join and not store.last_index and not applier.state.applied_index:
            raise MustJoin(name)
        check_applied_state(database, applier.state, identity, store, group_dir)
        node_id = _find_node_id(settings, identity, members)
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
            watermarks=_open_watermarks(database, group_dir, applier.state.applied_index),
        )
        opened.watermarks.record_log_position(store.position)
        on_error.pop_all()
        return opened


def _quarantine_leftover_files(group: str, database: Path) -> None:
    """Move the remaining files of a lost database to quarantine, and log a warning."""
    if quarantined := quarantine_database(database):
        logger.warning(
            "Group %s: The database file %s was lost. Its -wal file has been moved to %s-wal.",
            group,
            database,
            quarantined,
        )
    else:
        logger.warning("Group %s: The database file %s was lost.", group, database)


def _find_node_id(settings: Settings, identity: Identity, members: tuple[MemberRow, ...]) -> str:
    """Return this incarnation's Raft id from the members table, defaulting to the node name."""
    for member in members:
        if member.incarnation == identity.incarnation:
            return member.node_id
    return settings.node_id


def _make_roster(settings: Settings, identity: Identity) -> Roster:
    path = settings.group_dir(identity.group) / layout.PEERS
    try:
        return Roster(
            identity.group,
            settings.node_id,
            settings.nodes,
            identity.incarnation,
            state_file=path,
            abandoned_addresses=abandoned_addresses(settings.data_dir, settings.nodes),
        )
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise LogLost(f"The file {path} cannot be read ({error}).", path.parent) from error


def _open_watermarks(database: Path, group_dir: Path, applied_index: int) -> WatermarkFile:
    """Open the watermark file for writing.

    If the database has lost commits although the machine has not rebooted, mark the database for
    comparison with the other nodes.
    """
    previous = read_watermarks(group_dir)
    if previous.is_from_current_boot and 0 < applied_index < previous.applied_index:
        # SQLite ignores everything after a corrupt frame in the `-wal` file, even though the
        # database file may already contain pages from the ignored commits.
        logger.warning(
            "The database %s is at index %d but had previously reached index %d, so its -wal file "
            "was corrupted or removed. The node will reapply the missing entries and compare its "
            "database with those of the other nodes.",
            database,
            applied_index,
            previous.applied_index,
        )
        mark_lost_commits(group_dir)
    watermarks = WatermarkFile(group_dir)
    watermarks.record_applied_index(applied_index)
    return watermarks


def _make_core(
    settings: Settings, node_id: str, store: WriteAheadLog, applied_index: int
) -> RaftCore:
    try:
        config = Config(
            node_id=node_id,
            election_timeout_ms=settings.election_timeout_ms,
            heartbeat_ms=settings.heartbeat_ms,
            # While this many messages are in flight, new entries are batched into the next message.
            # With eight writers, writing and acknowledging entries in batches saves a member about
            # 20% of its CPU time.
            inflight_max=4,
            gather_ms=20,
            early_reads=True,  # A read may skip a migration (see reads.py).
            cache_bytes_max=LOG_CACHE_BYTES_MAX,
            # The node, not the core, decides when to compact the log (see compaction.py).
            snapshots=True,
            snapshot_log_bytes=0,
            snapshot_trailing_entries=0,
        )
    except ValueError as error:
        raise StartupError(f"The RAFTDJANGO setting is invalid: {error}.") from error
    try:
        return RaftCore(
            config,
            store,
            hard_state=store.hard_state,
            bootstrap=Membership(voters=frozenset(settings.nodes)),
            applied_index=applied_index,
            rng=random.Random(),  # noqa: S311 - only used to randomize election timeouts
            now_ms=monotonic_ms(),
        )
    except InvariantViolation as error:
        raise StartupError(f"The raftnode cannot resume from its log: {error}") from error
