"""Opens one group from disk: first its identity, then the log, the database and the Raft core.

Nothing is written to the database or the log until it is certain that they belong to each other and
to this node.
"""

from __future__ import annotations

import logging
import random
import sqlite3
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING

from raftcore import Config, Membership, RaftCore
from raftcore.errors import InvariantViolation
from raftcore.storage.errors import StorageError
from raftcore.storage.wal import WriteAheadLog
from raftdjango.applier import Applier, EnvironmentFault, open_database
from raftdjango.node.bootstrap.decisions import Roster
from raftdjango.node.data_dir import open_identity, with_cluster, write_identity
from raftdjango.node.errors import DatabaseIncomplete, StartRefused
from raftdjango.node.legacy_workers import applier_waits
from raftdjango.node.members.table import read_members
from raftdjango.node.raft.loop import monotonic_ms
from raftdjango.node.startup_checks import check_state, save_stop_index

if TYPE_CHECKING:
    from pathlib import Path

    from raftdjango.conf import Settings
    from raftdjango.node.data_dir import Identity
    from raftdjango.node.members.table import MemberRow
    from raftdjango.system_tables.schema import AppliedState

logger = logging.getLogger("raftdjango.node")

APPLIER_LOCK_TIMEOUT_S = 1.0
"""How long the applier waits for SQLite's write lock before it checks whether it should stop."""


@dataclass(slots=True)
class OpenedGroup:
    """The open files of one group, and the Raft core and applier that work on them."""

    name: str
    settings: Settings
    database: Path
    group_dir: Path
    identity: Identity
    node_id: str
    """This node's id in Raft."""
    store: WriteAheadLog
    connection: sqlite3.Connection
    applier: Applier
    core: RaftCore
    roster: Roster
    state: AppliedState
    """The state of the database when it was opened. `applier.state` is the present one."""
    members: tuple[MemberRow, ...] = field(default=())

    def read_members(self) -> tuple[MemberRow, ...]:
        """Return the members that the database has now. Call it in the thread that applies."""
        return read_members(self.connection)

    def save_cluster_id(self, cluster_id: bytes) -> None:
        """Write the cluster's id to the identity file, unless it is there already."""
        if self.identity.cluster_id != cluster_id:
            self.identity = with_cluster(self.identity, cluster_id)
            # This happens once in a cluster's life, so the event loop may wait for the disk.
            write_identity(self.group_dir, self.identity)
            logger.info("Group %s: cluster %s has formed", self.name, cluster_id.hex())

    def close(self, *, is_clean_stop: bool = False, is_applying: bool = False) -> None:
        """Close the log and the database, and after a clean stop save the applied index.

        If `is_applying`, the database stays open: a thread still uses the connection, and closing
        it would crash the process.
        """
        if is_clean_stop and not is_applying:
            try:
                save_stop_index(self.database, self.group_dir, self.applier.state.applied_index)
            except OSError as error:
                logger.warning("How far %s is was not noted: %s", self.database, error)
        self.store.close()
        if not is_applying:
            self.connection.close()


def open_group(settings: Settings, name: str, database: Path, *, join: bool = False) -> OpenedGroup:
    """Open a group's log and database, or raise `StartRefused`.

    With `join`, an empty log and database raise `DatabaseIncomplete`: the node must fetch a
    snapshot from an existing cluster instead of bootstrapping a new one.
    """
    group_dir = settings.group_dir(name)
    identity = open_identity(group_dir, group=name, node_id=settings.node_id)
    try:
        store = WriteAheadLog.open(group_dir / "log")
    except (StorageError, OSError) as error:
        raise StartRefused(f"The log of group {name} cannot be used: {error}") from error
    try:
        return _open_with_log(store, settings, database, identity, join=join)
    except BaseException:
        store.close()
        raise


def _open_with_log(
    store: WriteAheadLog, settings: Settings, database: Path, identity: Identity, *, join: bool
) -> OpenedGroup:
    name = identity.group
    group_dir = settings.group_dir(name)
    try:
        connection = open_database(database)
        waiting = partial(applier_waits, group_dir)
        applier = Applier(connection, waiting=waiting, lock_timeout_s=APPLIER_LOCK_TIMEOUT_S)
        applier.prepare()
    except (sqlite3.Error, EnvironmentFault) as error:
        raise StartRefused(f"Database file {database} cannot be used: {error}") from error
    try:
        if join and not store.last_index and not applier.state.applied_index:
            raise DatabaseIncomplete(
                f"Group {name} has to join a cluster, and RAFTDJANGO['NODES'] names no other "
                "machine to ask. Add the cluster's members there.",
                0,
            )
        check_state(database, applier.state, identity, store, group_dir)
        members = read_members(connection)
        bound = [each.node_id for each in members if each.incarnation == identity.incarnation]
        node_id = bound[0] if bound else settings.node_id
        return OpenedGroup(
            name=name,
            settings=settings,
            database=database,
            group_dir=group_dir,
            identity=identity,
            store=store,
            connection=connection,
            applier=applier,
            node_id=node_id,
            core=_make_core(settings, node_id, store, applier.state.applied_index),
            roster=Roster(
                name,
                settings.node_id,
                settings.nodes,
                identity.incarnation,
                memory=group_dir / "peers.json",
            ),
            state=applier.state,
            members=members,
        )
    except BaseException:
        connection.close()
        raise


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
        raise StartRefused(f"RAFTDJANGO: {error}.") from error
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
        raise StartRefused(f"The raftnode cannot go on from its log: {error}") from error
