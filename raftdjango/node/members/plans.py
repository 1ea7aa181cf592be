"""The three ways in which a machine obtains its database from the other members.

    plan         situation                                 join request       log
    JoinPlan     `raftnode --join` without any data        yes                is empty
    RejoinPlan   the log or identity is lost or corrupt    as a `Successor`   is moved aside
    ResyncPlan   the database is lost, corrupt,            no                 is kept
                 diverged, or too far behind

An empty machine that was started without `--join` opens its database first, because it may have to
form the cluster. If a cluster already exists, `Bootstrap` sends the join request. Once admitted,
the machine is treated like any member that is too far behind, and uses a `ResyncPlan`.

`Plan.fetch` downloads a snapshot without changing the log or the database. `install_snapshot` then
replaces the database with that snapshot. A crash at any point is safe, because the node checks its
files when it next opens the group and chooses a new plan. In particular, the log is aligned with
the snapshot before the database is replaced. A crash between those two steps leaves a gap between
the database and the log, which results in a `ResyncPlan`.
"""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from contextlib import closing
from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftcore.starting import align
from raftdjango.formats.data_dir.divergence_marker import mark_replaced
from raftdjango.node.applier import EnvironmentFault
from raftdjango.node.database.installing import install, received_snapshot_path
from raftdjango.node.errors import LogLost
from raftdjango.node.guards.history import save_history
from raftdjango.node.guards.lost_writes import save_if_writes_lost
from raftdjango.node.members.fetching import Admitted, Fetcher
from raftdjango.node.raft.catching_up import catch_up
from raftdjango.node.raft.opening import open_log
from raftdjango.node.startup_checks import remove_stop_index

if TYPE_CHECKING:
    from pathlib import Path

    from raftcore.types import SnapshotMeta
    from raftdjango.formats.system_tables.members import MemberRow
    from raftdjango.formats.wire.peer_pb2 import Join
    from raftdjango.node.context import Context
    from raftdjango.node.members.successor import Successor

logger = logging.getLogger("raftdjango.node")


@dataclass(frozen=True, slots=True)
class FetchedSnapshot:
    """A snapshot that was downloaded to `received_snapshot_path()` and is ready to be installed."""

    plan: Plan
    meta: SnapshotMeta
    history: bytes
    """The encoded terms of the entries that the snapshot includes."""


@dataclass(frozen=True, kw_only=True)
class Plan(ABC):
    """A strategy for obtaining a snapshot."""

    members: tuple[MemberRow, ...]
    """The members to contact in addition to the nodes in `NODES`."""
    corruption: str = ""
    """A description of the corruption or data loss that the snapshot repairs, if any."""

    async def fetch(self, context: Context) -> FetchedSnapshot | None:
        """Download a snapshot, retrying indefinitely.

        Return None if the database should be reopened without a snapshot.
        """
        try:
            fetcher = Fetcher(context, self.members, self._identity_directory(context))
        except LogLost:
            # The identity file is corrupt. Reopening the group will result in a `RejoinPlan`.
            return None
        context.cluster_id = context.cluster_id or fetcher.identity.cluster_id
        index_min = await self._prepare(context, fetcher)
        if index_min is None:
            return None
        meta, history = await fetcher.fetch(index_min)
        return FetchedSnapshot(self, meta, history)

    def _identity_directory(self, context: Context) -> Path:
        """Return the directory that contains the identity to use for requests to the members."""
        return context.directory

    @abstractmethod
    async def _prepare(self, context: Context, fetcher: Fetcher) -> int | None:
        """Return the log index that the snapshot must include, or None to skip the download."""


@dataclass(frozen=True, kw_only=True)
class JoinPlan(Plan):
    """The plan for a machine without data, which must first become a member."""

    request: Join

    async def _prepare(self, context: Context, fetcher: Fetcher) -> int | None:
        result = await fetcher.join(self.request)
        return result.index if isinstance(result, Admitted) else None


@dataclass(frozen=True, kw_only=True)
class RejoinPlan(Plan):
    """The plan for a member that has lost its log and must rejoin as a new incarnation."""

    successor: Successor

    def _identity_directory(self, context: Context) -> Path:
        return self.successor.directory

    async def _prepare(self, context: Context, fetcher: Fetcher) -> int | None:
        result = await fetcher.join(self.successor.join_request)
        return result.index if isinstance(result, Admitted) else None


@dataclass(frozen=True, kw_only=True)
class ResyncPlan(Plan):
    """The plan for a member that keeps its identity and log and replaces only its database."""

    index_min: int
    """The log index that the snapshot must include."""

    async def _prepare(self, context: Context, fetcher: Fetcher) -> int:
        is_first_snapshot = not context.applied_index and not self.corruption
        logger.log(
            logging.INFO if is_first_snapshot else logging.WARNING,
            "Requesting a snapshot from another node to replace %s (log index %d or later).",
            context.database,
            self.index_min,
        )
        return self.index_min


@dataclass(frozen=True, slots=True)
class SnapshotInstalled:
    """The snapshot has replaced the database."""

    quarantined_log: Path | None
    """The path to which a corrupt log was moved, if any."""
    quarantined_database: Path | None
    """The path to which a corrupt database was moved, if any."""


@dataclass(frozen=True, slots=True)
class SnapshotTooOld:
    """The snapshot was not installed because it predates writes that were visible locally."""

    index_min: int
    """The log index that the next snapshot must include."""


def install_snapshot(
    context: Context, snapshot: FetchedSnapshot, visible_index: int
) -> SnapshotInstalled | SnapshotTooOld:
    """Replace the closed database with a snapshot.

    `visible_index` is the last entry that application processes on this machine may have read. The
    database must not revert to an earlier entry.

    This function blocks. It can safely be retried if it raises `Locked`.
    """
    plan = snapshot.plan
    # A corrupt database is not saved here, because it will be quarantined anyway and may be
    # impossible to copy.
    if not context.corruption:
        save_if_writes_lost(
            context.database, snapshot.history, has_joined=isinstance(plan, RejoinPlan)
        )
    save_history(context.directory, snapshot.history)
    quarantined_log = plan.successor.take_over() if isinstance(plan, RejoinPlan) else None
    if not align_log_and_roll_forward(context, snapshot.meta, visible_index):
        return SnapshotTooOld(visible_index)
    remove_stop_index(context.directory)
    quarantined_database = install(context)
    mark_replaced(context.directory)
    return SnapshotInstalled(quarantined_log, quarantined_database)


def align_log_and_roll_forward(context: Context, meta: SnapshotMeta, visible_index: int) -> bool:
    """Align the closed log with the snapshot, and roll the snapshot forward to `visible_index`.

    Return False if the snapshot cannot reach that index, for example because an entry in between
    restores a backup. This function blocks. It can safely be retried after any error.
    """
    with closing(open_log(context.directory)) as log:
        align(log, meta)
        # Stop at `visible_index`, because later entries are not known to be committed.
        last_index = min(visible_index, log.last_index)
        if last_index <= meta.index:
            return True
        if log.first_index > meta.index + 1:
            return False
        try:
            catch_up(received_snapshot_path(context), log, last_index)
        except EnvironmentFault as fault:
            logger.warning(
                "Could not apply the log to the downloaded snapshot of %s: %s",
                context.database,
                fault,
            )
            return False
    return True
