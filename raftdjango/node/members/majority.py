"""How a member judges a comparison: the majority of the members is right.

A member that differs leaves service: it accepts no writes and gives no copies until it has installed
another member's. With `AUTO_RESYNC` it fetches that copy by itself.
"""

from __future__ import annotations

import asyncio
import logging
import zlib
from typing import TYPE_CHECKING

from raftcore.quorum import majority
from raftcore.types import Role
from raftdjango.conf import raftctl
from raftdjango.data_dir.divergence_marker import RESYNCS_MAX, DivergenceMarker
from raftdjango.entries import RESTORE_FORMAT_VERSION, Compare
from raftdjango.node.database.comparing import Comparer, diverging_tables, fetch_digests
from raftdjango.node.link.calls import Declined
from raftdjango.node.link.remote import TIMEOUT_S
from raftdjango.node.problems import Kind
from raftdjango.node.tasks import run_periodically
from raftdjango.sql.integrity import index_named_in

if TYPE_CHECKING:
    from raftdjango.applier.digests import Digests
    from raftdjango.node.database.corruption import CorruptionMonitor
    from raftdjango.node.database.integrity_check import CorruptionFound
    from raftdjango.node.database.local import LocalDatabase
    from raftdjango.node.link.calls import GetDigests
    from raftdjango.node.raft.proposals.pending import Proposals
    from raftdjango.node.raft.state import GroupState
    from raftdjango.wire.peer_pb2 import CallEnvelope

logger = logging.getLogger("raftdjango.node")

HOUR_MS = 3_600_000
NO_COMPARISON = 1
"""The first entry is never a comparison. If asked for it, a damaged member gives its finding."""


class MemberComparer(Comparer):
    """Compares a member's database with those of all other members."""

    def __init__(
        self,
        state: GroupState,
        database: LocalDatabase,
        watch: CorruptionMonitor,
        proposals: Proposals,
    ) -> None:
        super().__init__(state, database, watch)
        self._state, self._proposals = state, proposals
        self._period = self._period_at(database.applier.state.time_ms)
        if self._marker.differs:
            self._leave_service()

    async def run(self) -> None:
        await asyncio.gather(super().run(), run_periodically(1.0, self._propose_if_due))

    def propose(self) -> bool:
        if is_possible := self._state.format_version >= RESTORE_FORMAT_VERSION:
            self._proposals.submit_internal(Compare())
        return is_possible

    async def serve_digests(self, call: GetDigests, caller: object) -> CallEnvelope:
        if self._state.roster.is_outside_cluster:
            raise Declined("it waits to be let into the cluster")
        return await super().serve_digests(call, caller)

    async def is_shared_by_damaged_members(self, damage: CorruptionFound) -> bool:
        """Return whether a majority, including this node, has left service with this finding."""
        return await self._is_shared(NO_COMPARISON, damage)

    def resync(self, reason: str = "it takes a copy of another node's database") -> None:
        """Take another member's copy. The group is not ready until that is installed."""
        self._state.problems[Kind.RESYNCING] = reason
        self._state.request_snapshot(reason)

    async def _find_diverged_tables(self, index: int, mine: Digests) -> list[str] | None:
        state = self._state
        if state.is_alone:
            return []  # The only node of a cluster is right by definition.
        theirs, _ = await self._ask_others(index)
        odd = diverging_tables(mine, theirs, suspect=self._marker.is_suspect)
        if not odd and (unsure := diverging_tables(mine, theirs, suspect=True)):
            logger.critical(
                "Group %s: at entry %d the nodes' databases differ in %s, and no majority tells "
                "which is right. On a machine whose database is wrong: %s.",
                state.name,
                index,
                ", ".join(unsure),
                raftctl("resync", state.name),
            )
            return None
        return odd if theirs else None

    async def _is_shared(self, index: int, damage: CorruptionFound) -> bool:
        if self._state.is_alone:
            return False
        sound, errors = await self._ask_others(index)
        # Members of all supported releases quote `CorruptionFound` when they decline to give digests.
        sharing = 1 + sum(str(damage) in error for error in errors)
        if sharing < majority(1 + len(sound) + len(errors)):
            return False
        # An index can be rebuilt in place. For other damage, a sound member's snapshot is the cure.
        return bool(index_named_in(damage.finding)) or not sound

    async def _ask_others(self, index: int) -> tuple[list[Digests], list[str]]:
        """Return the digests of the other members, and the errors of those that give none."""
        state = self._state
        digests, errors = [], []
        others = sorted(state.roster.members.keys() - {state.machine})
        for name, urls in [(name, state.roster.addresses(name)) for name in others]:
            try:
                with state.transport.caller().at(name, urls, TIMEOUT_S) as member:
                    digests.append(await fetch_digests(member, index, self._new_deadline()))
            except OSError as error:
                logger.info("%s does not take part in a comparison: %s", name, error)
                errors.append(str(error))
        return digests, errors

    def _on_diverged(self, tables: str) -> None:
        marker, copied_at = self._marker, self._marker.copied_at
        if marker.has_lost_commits:
            self._corruption_monitor.on_corruption(f"it has lost commits, and differs in {tables}")
            return
        if self._state.settings.auto_resync and not marker.differs:
            # Count one copy, however often this node restarts before it is installed.
            copied_at = (*marker.recent_resyncs(now_ms := self._state.cluster_time_ms()), now_ms)
        # The database is now known to differ, so it is no longer merely suspect.
        differs = f"its database differs from the other nodes' in {tables}"
        self._save_marker(DivergenceMarker(differs=differs, copied_at=copied_at))
        self._leave_service()

    def _on_equal(self, index: int) -> None:
        if self._marker.differs:  # A restore has made the databases equal again.
            self._state.reopen()
        super()._on_equal(index)

    def _leave_service(self) -> None:
        state, marker = self._state, self._marker
        by_hand = f"have it take another's copy: {raftctl('resync', state.name)} {state.machine}"
        if not state.settings.auto_resync:
            reason = f"{marker.differs}; {by_hand}"
        elif len(marker.recent_resyncs(state.cluster_time_ms())) > RESYNCS_MAX:
            reason = (
                f"{marker.differs}, again after {RESYNCS_MAX} copies of another's within a day: "
                f"find the program that writes to it, or replace the disk; then {by_hand}"
            )
        else:
            self.resync(reason := f"{marker.differs}; it takes another's copy")
        state.problems[Kind.DIFFERS] = reason

    def _propose_if_due(self) -> None:
        """Followers track the schedule too, so that a new leader does not repeat a comparison."""
        state = self._state
        before, self._period = self._period, self._period_at(state.cluster_time_ms())
        if self._period > before and state.role is Role.LEADER and not state.is_alone:
            self.propose()

    def _period_at(self, cluster_time_ms: int) -> int:
        """Return the number of the scheduled interval that contains this time.

        Each group's intervals have their own offset, so that groups do not all compare at once.
        """
        every_ms = int(self._context.settings.verify_hours * HOUR_MS)
        shift_ms = zlib.crc32(self._context.name.encode()) % max(every_ms, 1)
        return (cluster_time_ms + shift_ms) // every_ms if every_ms else 0
