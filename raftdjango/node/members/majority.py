"""Evaluates a comparison on a member, on the assumption that the majority of members is correct.

A member that has diverged goes out of service. It neither accepts writes nor sends snapshots until
it has installed a snapshot from another member. If `AUTO_RESYNC` is enabled, it downloads that
snapshot automatically.
"""

from __future__ import annotations

import asyncio
import logging
import zlib
from typing import TYPE_CHECKING

from raftcore.quorum import majority
from raftcore.types import Role
from raftdjango.conf import database_arguments
from raftdjango.formats.data_dir.divergence_marker import RESYNCS_MAX, DivergenceMarker
from raftdjango.formats.entries import RESTORE_FORMAT_VERSION, Compare
from raftdjango.formats.sql.integrity import index_named_in
from raftdjango.node.database.comparing import Comparer, diverging_tables, fetch_digests
from raftdjango.node.link.calls import Declined
from raftdjango.node.link.client import CallFailed
from raftdjango.node.link.remote import TIMEOUT_S
from raftdjango.node.problems import ProblemKind, join_sentences
from raftdjango.node.tasks import run_periodically
from raftdjango.utils.advice import instruction

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.formats.wire.peer_pb2 import CallEnvelope
    from raftdjango.node.applier.digests import Digests
    from raftdjango.node.database.corruption import CorruptionMonitor
    from raftdjango.node.database.integrity_check import CorruptionFound
    from raftdjango.node.database.local import LocalDatabase
    from raftdjango.node.link.calls import GetDigests
    from raftdjango.node.raft.proposals.pending import Proposals
    from raftdjango.node.raft.state import GroupState

logger = logging.getLogger("raftdjango.node")

HOUR_MS = 3_600_000
CORRUPTION_PROBE_INDEX = 1
"""A log index that never holds a `Compare` entry. A member with a corrupt database responds to a
request for the digests at this index with the finding of its integrity check."""


class MemberComparer(Comparer):
    """Compares a member's database with the databases of all other members."""

    def __init__(
        self,
        state: GroupState,
        database: LocalDatabase,
        corruption_monitor: CorruptionMonitor,
        proposals: Proposals,
    ) -> None:
        super().__init__(state, database, corruption_monitor)
        self._state = state
        self._proposals = proposals
        self.has_replicas: Callable[[], bool] = lambda: False
        self._comparison_period = self._period_at(database.applier.state.time_ms)
        if self._marker.differs:
            self._leave_service()

    async def run(self) -> None:
        await asyncio.gather(super().run(), run_periodically(1.0, self._propose_if_due))

    def propose(self) -> bool:
        if self._state.format_version < RESTORE_FORMAT_VERSION:
            return False
        self._proposals.submit_internal(Compare())
        return True

    async def serve_digests(self, call: GetDigests, caller: object) -> CallEnvelope:
        if self._state.roster.is_outside_cluster:
            raise Declined("The node is waiting to be admitted to the cluster.")
        return await super().serve_digests(call, caller)

    async def is_corruption_shared(self, corruption: CorruptionFound) -> bool:
        """Return whether this corruption has taken a majority of the members out of service."""
        return await self._is_corruption_shared(CORRUPTION_PROBE_INDEX, corruption)

    def resync(self, reason: str = "The node is downloading a snapshot from another node.") -> None:
        """Resync from another member. The group is not ready until the snapshot is installed."""
        self._state.problems[ProblemKind.RESYNCING] = reason
        self._state.request_snapshot(reason)

    async def _find_diverged_tables(self, index: int, own_digests: Digests) -> list[str] | None:
        state = self._state
        if state.is_alone:
            return []  # The only node in a cluster is correct by definition.
        peer_digests, _ = await self._fetch_peer_digests(index)
        diverged_tables = diverging_tables(
            own_digests, peer_digests, suspect=self._marker.is_suspect
        )
        if diverged_tables:
            return diverged_tables
        if disputed_tables := diverging_tables(own_digests, peer_digests, suspect=True):
            logger.critical(
                "Group %s: At entry %d, the nodes have different data in %s, and there is no "
                "majority to determine which version is correct. For each node whose database is "
                "incorrect, %s.",
                state.name,
                index,
                ", ".join(disputed_tables),
                instruction("resync", *database_arguments(state.name), "NODE"),
            )
            return None
        return [] if peer_digests else None

    async def _is_corruption_shared(self, index: int, corruption: CorruptionFound) -> bool:
        if self._state.is_alone:
            return False
        intact_digests, errors = await self._fetch_peer_digests(index)
        affected_count = 1 + sum(
            isinstance(error, CallFailed) and error.finding == corruption.finding
            for error in errors
        )
        if affected_count < majority(1 + len(intact_digests) + len(errors)):
            return False
        # An index can be rebuilt in place. Any other corruption is repaired with a snapshot, as
        # long as at least one member has an intact database.
        return bool(index_named_in(corruption.finding)) or not intact_digests

    async def _fetch_peer_digests(self, index: int) -> tuple[list[Digests], list[OSError]]:
        """Request digests from all other members. Return the digests and the errors."""
        state = self._state
        digests = []
        errors = []
        peers = sorted(state.roster.members.keys() - {state.machine})
        urls_by_peer = {name: state.roster.addresses(name) for name in peers}
        for name, urls in urls_by_peer.items():
            try:
                with state.transport.caller().at(name, urls, TIMEOUT_S) as member:
                    digests.append(await fetch_digests(member, index, self._new_deadline()))
            except OSError as error:
                logger.info("%s is excluded from the comparison: %s", name, error)
                errors.append(error)
        return digests, errors

    def _on_diverged(self, tables: str) -> None:
        marker = self._marker
        if marker.has_lost_commits:
            # `on_corruption` puts this finding in parentheses, so it is not a complete sentence.
            self._corruption_monitor.on_corruption(
                f"the database has lost commits and has diverged in {tables}"
            )
            return
        resync_times = marker.copied_at
        if self._state.settings.auto_resync and not marker.differs:
            # Count the resync only once, even if the node restarts before it has finished.
            now_ms = self._state.cluster_time_ms()
            resync_times = (*marker.recent_resyncs(now_ms), now_ms)
        # The new marker omits `is_suspect`, because the divergence is now confirmed.
        divergence = f"The database has diverged from the other nodes in {tables}."
        self._save_marker(DivergenceMarker(differs=divergence, copied_at=resync_times))
        self._leave_service()

    def _on_verified(self, index: int) -> None:
        if self._marker.differs:  # A restore has made the databases identical again.
            self._state.reopen()
        super()._on_verified(index)

    def _leave_service(self) -> None:
        state = self._state
        marker = self._marker
        resync = instruction("resync", *database_arguments(state.name), state.machine)
        if not state.settings.auto_resync:
            reason = join_sentences(
                marker.differs,
                f"To resync the database from another node, {resync}.",
            )
        elif len(marker.recent_resyncs(state.cluster_time_ms())) > RESYNCS_MAX:
            reason = join_sentences(
                marker.differs,
                f"This node has already been resynced {RESYNCS_MAX} times in the last 24 hours. "
                "Find the program that is writing to the database, or replace the disk. Then "
                f"{resync}.",
            )
        else:
            reason = join_sentences(
                marker.differs, "The node is downloading a snapshot from another node."
            )
            self.resync(reason)
        state.problems[ProblemKind.DIFFERS] = reason

    def _propose_if_due(self) -> None:
        """If this node is the leader, propose a comparison at the start of each period.

        Followers also track the current period, so that a new leader does not repeat a comparison.
        """
        state = self._state
        previous_period = self._comparison_period
        self._comparison_period = self._period_at(state.cluster_time_ms())
        if (
            self._comparison_period > previous_period
            and state.role is Role.LEADER
            and (not state.is_alone or self.has_replicas())
        ):
            self.propose()

    def _period_at(self, cluster_time_ms: int) -> int:
        """Return the number of the comparison period that contains the given cluster time.

        Each group's periods have a different offset, so that the groups are not all compared at
        the same time. Return 0 if scheduled comparisons are disabled.
        """
        period_ms = int(self._context.settings.verify_hours * HOUR_MS)
        if not period_ms:
            return 0
        offset_ms = zlib.crc32(self._context.name.encode()) % max(period_ms, 1)
        return (cluster_time_ms + offset_ms) // period_ms
