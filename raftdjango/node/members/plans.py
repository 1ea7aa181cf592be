"""The three ways in which a member gets its database from the other members.

    plan         situation                                 asks to join       log
    JoinPlan     `raftnode --join` without any data        yes                is empty
    RejoinPlan   the log or identity is lost or corrupt    as a `Successor`   is moved aside
    ResyncPlan   the database is lost, corrupt,            no                 is kept
                 diverged, or too far behind

An empty machine that was started without `--join` opens its database first, because it may have to
form the cluster. If a cluster exists already, `Bootstrap` asks to join it. From then on the machine
is a member that is too far behind, and follows a `ResyncPlan`.

`Plan.fetch` downloads a snapshot, and changes neither the log nor the database. `install_snapshot`
takes its result and replaces the database. The process may crash at any point, since the next opening
finds what is wrong with the files and makes a new plan. In particular, the log is aligned with the
snapshot before the database is replaced. After a crash between those two steps, the database ends
before the log begins, which leads to a `ResyncPlan`.
"""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from contextlib import closing
from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftcore.starting import align
from raftdjango.applier import EnvironmentFault
from raftdjango.data_dir.divergence_marker import mark_replaced
from raftdjango.node.database.installing import install, received_snapshot_path
from raftdjango.node.errors import LogLost
from raftdjango.node.guards.history import save_history
from raftdjango.node.guards.lost_writes import save_if_writes_lost
from raftdjango.node.members.fetching import Admitted, Fetcher
from raftdjango.node.raft.catching_up import catch_up
from raftdjango.node.raft.opening import open_log
from raftdjango.node.startup_checks import forget_stop_index

if TYPE_CHECKING:
    from pathlib import Path

    from raftcore.types import SnapshotMeta
    from raftdjango.node.context import Context
    from raftdjango.node.members.successor import Successor
    from raftdjango.system_tables.members import MemberRow
    from raftdjango.wire.peer_pb2 import Join

logger = logging.getLogger("raftdjango.node")


@dataclass(frozen=True, slots=True)
class FetchedSnapshot:
    """A snapshot that has been downloaded to `received_snapshot_path()`, and is ready to be installed."""

    plan: Plan
    meta: SnapshotMeta
    history: bytes
    """The encoded terms of the entries that the snapshot includes."""


@dataclass(frozen=True, kw_only=True)
class Plan(ABC):
    """How one snapshot is obtained."""

    members: tuple[MemberRow, ...]
    """The members to ask, in addition to those in `NODES`."""
    damage: str = ""
    """The corruption or loss that the snapshot repairs, if any."""

    async def fetch(self, context: Context) -> FetchedSnapshot | None:
        """Download a snapshot, however long that takes.

        Return None if the database should be reopened without a snapshot.
        """
        try:
            fetcher = Fetcher(context, self.members, self._identity_directory(context))
        except LogLost:
            return None  # The identity is corrupt. The next opening leads to a `RejoinPlan`.
        context.cluster_id = context.cluster_id or fetcher.identity.cluster_id
        index_min = await self._prepare(context, fetcher)
        if index_min is None:
            return None
        meta, history = await fetcher.fetch(index_min)
        return FetchedSnapshot(self, meta, history)

    def _identity_directory(self, context: Context) -> Path:
        """Return the directory of the identity under which this machine calls the members."""
        return context.directory

    @abstractmethod
    async def _prepare(self, context: Context, fetcher: Fetcher) -> int | None:
        """Return the log index that the snapshot must include, or None if no snapshot is needed."""


@dataclass(frozen=True, kw_only=True)
class JoinPlan(Plan):
    """A machine without data asks to become a member."""

    request: Join

    async def _prepare(self, context: Context, fetcher: Fetcher) -> int | None:
        result = await fetcher.join(self.request)
        return result.index if isinstance(result, Admitted) else None


@dataclass(frozen=True, kw_only=True)
class RejoinPlan(Plan):
    """A member that may have forgotten its votes asks to be replaced by a new incarnation."""

    successor: Successor

    def _identity_directory(self, context: Context) -> Path:
        return self.successor.directory

    async def _prepare(self, context: Context, fetcher: Fetcher) -> int | None:
        result = await fetcher.join(self.successor.join)
        return result.index if isinstance(result, Admitted) else None


@dataclass(frozen=True, kw_only=True)
class ResyncPlan(Plan):
    """A member keeps its identity and its log, and replaces only its database."""

    index_min: int
    """The log index that the snapshot must include."""

    async def _prepare(self, context: Context, fetcher: Fetcher) -> int:
        is_first_snapshot = not context.applied_index and not self.damage
        logger.log(
            logging.INFO if is_first_snapshot else logging.WARNING,
            "%s needs a copy of another node's database. Requesting one as of index %d or later.",
            context.database,
            self.index_min,
        )
        return self.index_min


@dataclass(frozen=True, slots=True)
class Installed:
    """The snapshot has replaced the database."""

    kept_log: Path | None
    """Where a corrupt log was moved."""
    kept_database: Path | None
    """Where a corrupt database was moved."""


@dataclass(frozen=True, slots=True)
class TooOld:
    """The snapshot was not installed, because it is missing writes that this machine has shown."""

    index_min: int
    """The log index that the next snapshot must include."""


def install_snapshot(
    context: Context, snapshot: FetchedSnapshot, visible_index: int
) -> Installed | TooOld:
    """Replace the closed database with a snapshot. This blocks, and may be repeated after `Locked`.

    `visible_index` is the last entry that application processes may have read on this machine. The
    database must not go back to an earlier entry.
    """
    plan = snapshot.plan
    # A corrupt file is kept in any case, and may be impossible to copy.
    if not context.corruption:
        save_if_writes_lost(
            context.database, snapshot.history, has_joined=isinstance(plan, RejoinPlan)
        )
    save_history(context.directory, snapshot.history)
    kept_log = plan.successor.take_over() if isinstance(plan, RejoinPlan) else None
    if not continue_log(context, snapshot.meta, visible_index):
        return TooOld(visible_index)
    forget_stop_index(context.directory)
    kept_database = install(context)
    mark_replaced(context.directory)
    return Installed(kept_log, kept_database)


def continue_log(context: Context, meta: SnapshotMeta, visible_index: int) -> bool:
    """Align the closed log with the snapshot, and apply it to the snapshot up to `visible_index`.

    Return False if the snapshot cannot get that far, for example because one of those entries
    restores a backup. This blocks, and may be repeated after any error.
    """
    with closing(open_log(context.directory)) as log:
        align(log, meta)
        # Entries after `visible_index` may never be committed.
        last = min(visible_index, log.last_index)
        if last <= meta.index:
            return True
        if log.first_index > meta.index + 1:
            return False
        try:
            catch_up(received_snapshot_path(context), log, last)
        except EnvironmentFault as fault:
            logger.warning("The copy cannot catch up with %s: %s", context.database, fault)
            return False
    return True
