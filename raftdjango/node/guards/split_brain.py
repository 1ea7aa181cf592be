"""Detects a split brain among the known machines, and takes one of the two clusters out of service.

Once a second, a node exchanges `ClusterInfo` with each machine that is listed in `NODES` or in the
members table but has not been accepted as a peer. A healthy cluster has no such machines.
`precedence.py` decides which cluster yields. Only a cluster that has a leader can make another
cluster yield, so a former member that returns after `raftctl recover` does no harm. A node that
yields notifies the other members of its cluster, because they may be unable to reach the other
cluster themselves.

Conflicts are not stored on disk. A conflict expires when the other cluster has not responded for
`CONFLICT_EXPIRY_S`.
"""

from __future__ import annotations

import asyncio
import logging
from dataclasses import dataclass
from enum import Enum, auto
from typing import TYPE_CHECKING

from raftdjango.formats.entries import MemberRole
from raftdjango.formats.wire.peer_pb2 import ClusterInfo
from raftdjango.node.context import Component
from raftdjango.node.guards.precedence import (
    ROW_COUNT_UNKNOWN,
    count_rows,
    describe_conflict,
    describe_leaderless,
    precedence_reason,
)
from raftdjango.node.link.calls import CompareClusters
from raftdjango.node.link.client import UNREACHABLE, CallFailed
from raftdjango.node.link.timeouts import pause_after_rejection_s
from raftdjango.node.problems import ProblemKind
from raftdjango.node.tasks import offload, run_periodically

if TYPE_CHECKING:
    from raftdjango.node.context import Handlers
    from raftdjango.node.guards.member_context import MemberContext
    from raftdjango.node.link.signing import PeerIdentity

logger = logging.getLogger("raftdjango.node")

FIRST_RESPONSES_TIMEOUT_S = 3.0
"""Maximum time that a single-node cluster waits for the other machines at startup.

The limit prevents an unresponsive DNS server from causing a long delay.
"""
RESPONSE_TIMEOUT_S = 2.0
CONFLICT_EXPIRY_S = 8.0
"""A conflict expires this many seconds after the other cluster's last response. The delay is long
enough for a conflict to persist across a typical restart."""
RELAYED_CONFLICT_EXPIRY_S = 3.0
"""Expiry time for a conflict that was reported by another member of this cluster."""
CLONE_WARNING_DURATION_S = 60.0
"""How long `raftctl status` shows the warning about a cloned disk."""


class _ConflictOutcome(Enum):
    STAYS = auto()
    YIELDS = auto()
    """The node's cluster yields. The node reports this outcome to the other members."""
    TOLD_TO_YIELD = auto()
    """Another member has reported that the node's cluster yields."""
    MAY_YIELD = auto()
    """The node yields but does not report the outcome. Without a leader, the node's row count and
    applied index may be out of date."""


@dataclass(frozen=True, slots=True)
class _Conflict:
    other_cluster: ClusterInfo
    outcome: _ConflictOutcome
    """The outcome for this node's cluster."""
    message: str
    expires_at: float


class SplitBrainGuard(Component):
    """Tracks the conflicts between one group and other clusters."""

    def __init__(self, state: MemberContext, *, wants_to_join: bool) -> None:
        """`wants_to_join` indicates whether the raftnode was started with `--join`."""
        self._state = state
        self._roster = state.roster
        self._wants_to_join = wants_to_join
        self._conflicts: dict[bytes, _Conflict] = {}
        """The current conflicts, keyed by the id of the other cluster."""
        self._logged_stays_by_cluster: dict[bytes, bool] = {}
        """For each conflict, the most recently logged outcome: True if this cluster stays in
        service.
        """
        self._row_count_task: asyncio.Task[int] | None = None
        """The task that counts the rows. The count is reused for the duration of a conflict so that
        later writes cannot reverse the outcome."""
        self._is_row_count_current = False
        self._last_contact_at = 0.0
        self._pending_requests: set[tuple[str, str]] = set()
        self._paused_until: dict[tuple[str, str], float] = {}
        self._unchecked_machines: set[str] = set()
        """The machines that a single-node cluster must try to reach before it becomes ready.

        Such a cluster needs no election, so it would otherwise accept writes immediately.
        """
        if state.cluster_id and state.is_alone:
            self._unchecked_machines = {name for name, _ in state.roster.nodes} - {state.machine}
        self._startup_deadline = state.now() + FIRST_RESPONSES_TIMEOUT_S
        self._update_problems()

    def handlers(self) -> Handlers:
        return {CompareClusters: self._on_compare_clusters}

    async def run(self) -> None:
        await run_periodically(1.0, self._tick)

    def _tick(self) -> None:
        state = self._state
        self._expire_conflicts()
        if self._startup_deadline < state.now():
            self._unchecked_machines.clear()
        self._update_problems()
        if state.cluster_id:
            self._start_exchanges()

    def _expire_conflicts(self) -> None:
        state = self._state
        for cluster_id, conflict in list(self._conflicts.items()):
            if conflict.expires_at < state.now():
                del self._conflicts[cluster_id]
                self._logged_stays_by_cluster.pop(cluster_id, None)
                logger.info(
                    "Group %s: The conflict with cluster %s has been resolved.",
                    state.name,
                    cluster_id.hex()[:8],
                )
        if not self._conflicts and self._last_contact_at + CONFLICT_EXPIRY_S < state.now():
            self._row_count_task = None

    def _start_exchanges(self) -> None:
        """Contact each machine that is not a peer, or all machines if this cluster yields."""
        state = self._state
        own_info = self._cluster_info()
        member_addresses = [(name, row.url) for name, row in self._roster.members.items()]
        for name, url in dict.fromkeys([*self._roster.nodes, *member_addresses]):
            must_contact = own_info.HasField("yields_to") or self._is_call_due(name, url)
            is_pending = (name, url) in self._pending_requests
            if must_contact and url and name != state.machine and not is_pending:
                self._pending_requests.add((name, url))
                state.tasks.start(self._exchange_info(name, url, own_info))

    def _is_call_due(self, name: str, url: str) -> bool:
        """Return whether to ask a machine now whether it belongs to another cluster."""
        transport = self._state.transport
        if transport.is_admitted(name):
            return False
        if self._conflicts:
            return True
        # After a restart no member is admitted yet. Calls would double the handshakes that a slow
        # machine has to complete, and would get no response before the link does.
        is_paused = self._state.now() < self._paused_until.get((name, url), 0.0)
        return not is_paused and not transport.is_awaiting(name, url)

    async def _on_compare_clusters(
        self, call: CompareClusters, caller: PeerIdentity
    ) -> ClusterInfo:
        if call.cluster.url and not call.cluster.id:
            self._on_clone_probe(caller, call.cluster.url.rstrip("/"))
        await self._count_rows_if_other_cluster(call.cluster)
        own_info = self._cluster_info()
        self._compare(own_info, call.cluster)
        self._update_problems()
        return own_info

    def _on_clone_probe(self, caller: PeerIdentity, url: str) -> None:
        """Warn the operator if a startup probe comes from a clone (see `cloned_disks.py`)."""
        state = self._state
        member = self._roster.members.get(caller.node_id)
        is_moving = caller.node_id != state.machine and (caller.node_id, url) in self._roster.nodes
        if member is not None and member.incarnation == caller.incarnation and not is_moving:
            message = f"A clone of {caller.node_id} tried to start at {url} and was rejected."
            logger.warning("Group %s: %s", state.name, message)
            expires_at = state.now() + CLONE_WARNING_DURATION_S
            state.problems.watch(
                ProblemKind.COPIED, lambda: message if state.now() < expires_at else ""
            )

    async def _exchange_info(self, name: str, url: str, own_info: ClusterInfo) -> None:
        transport = self._state.transport
        other_info = None
        started_at = self._state.now()
        try:
            with transport.caller().at(name, [url], RESPONSE_TIMEOUT_S) as node:
                other_info = await node.call(CompareClusters(own_info))
            is_harmless = other_info.id in {b"", own_info.id}
        except OSError as error:
            is_harmless = isinstance(error, CallFailed) and error.code != UNREACHABLE
        if is_harmless:
            # A slow machine that is joining the cluster must not spend all its time on these calls.
            now = self._state.now()
            self._paused_until[name, url] = now + pause_after_rejection_s(now - started_at)
        if other_info is not None:
            await self._count_rows_if_other_cluster(other_info)
            own_info.rows = self._row_count
            self._compare(own_info, other_info)
        self._pending_requests.discard((name, url))
        self._unchecked_machines.discard(name)
        self._update_problems()

    async def _count_rows_if_other_cluster(self, other_info: ClusterInfo) -> None:
        state = self._state
        if not state.cluster_id or other_info.id in {b"", state.cluster_id}:
            return
        self._last_contact_at = state.now()
        task = self._row_count_task
        # Count again if the node was lagging during the last count and may have missed rows.
        if task is None or (task.done() and not self._is_row_count_current):
            self._is_row_count_current = self._cluster_info().has_leader
            task = state.tasks.start(offload(count_rows, state.database))
            self._row_count_task = task
        await asyncio.wait([task])

    @property
    def _row_count(self) -> int:
        task = self._row_count_task
        if task is not None and task.done() and not task.cancelled():
            return task.result()
        return ROW_COUNT_UNKNOWN

    def _cluster_info(self) -> ClusterInfo:
        state = self._state
        winning_clusters = (
            conflict.other_cluster
            for conflict in self._conflicts.values()
            if conflict.outcome is _ConflictOutcome.YIELDS
        )
        return ClusterInfo(
            id=state.cluster_id,
            url=state.settings.url,
            names=self._active_member_names(),
            applied_index=state.applied_index,
            has_tables=state.applied_state.schema_version > 0,
            wants_to_join=self._wants_to_join and len(self._roster.members) == 1,
            has_leader=state.leader is not None and state.has_caught_up,
            rows=self._row_count,
            yields_to=next(winning_clusters, None),
        )

    def _active_member_names(self) -> list[str]:
        """Return the members' names, omitting members that are leaving or have never started."""
        own_name = self._state.machine
        return sorted(
            name
            for name, row in self._roster.members.items()
            if row.role is not MemberRole.LEAVING and (row.incarnation or name == own_name)
        )

    def _compare(self, own_info: ClusterInfo, other_info: ClusterInfo) -> None:
        """Record a conflict if `other_info` describes another cluster or relays a conflict."""
        if not own_info.id or not other_info.id:
            return
        if other_info.id == own_info.id:
            if other_info.HasField("yields_to"):
                self._record_conflict(
                    own_info, other_info.yields_to, _ConflictOutcome.TOLD_TO_YIELD
                )
            return
        outcome = self._decide_outcome(own_info, other_info)
        if outcome is not None:
            self._record_conflict(own_info, other_info, outcome)

    def _decide_outcome(
        self, own_info: ClusterInfo, other_info: ClusterInfo
    ) -> _ConflictOutcome | None:
        """Return the outcome for this node's cluster, or None if it cannot be determined yet."""
        if ROW_COUNT_UNKNOWN in {own_info.rows, other_info.rows}:
            return None
        if precedence_reason(other_info, own_info):
            conflict = self._conflicts.get(other_info.id)
            is_yielding = conflict is not None and conflict.outcome is not _ConflictOutcome.STAYS
            # Keep yielding even if the other cluster temporarily has no leader during an election.
            if other_info.has_leader or is_yielding:
                return (
                    _ConflictOutcome.YIELDS if own_info.has_leader else _ConflictOutcome.MAY_YIELD
                )
        return _ConflictOutcome.STAYS if own_info.has_leader else None

    def _record_conflict(
        self, own_info: ClusterInfo, other_info: ClusterInfo, outcome: _ConflictOutcome
    ) -> None:
        conflict = self._conflicts.get(other_info.id)
        if conflict is not None and not _may_change_outcome(conflict.outcome, outcome):
            return
        other_info.ClearField("yields_to")
        stays = outcome is _ConflictOutcome.STAYS
        message = self._describe_outcome(own_info, other_info, stays=stays)
        both_have_leaders = own_info.has_leader and other_info.has_leader
        if both_have_leaders and self._logged_stays_by_cluster.get(other_info.id) != stays:
            self._logged_stays_by_cluster[other_info.id] = stays
            logger.error("Group %s: %s", self._state.name, message)
        is_relayed = outcome is _ConflictOutcome.TOLD_TO_YIELD
        expiry_s = RELAYED_CONFLICT_EXPIRY_S if is_relayed else CONFLICT_EXPIRY_S
        self._conflicts[other_info.id] = _Conflict(
            other_info, outcome, message, expires_at=self._state.now() + expiry_s
        )

    def _describe_outcome(
        self, own_info: ClusterInfo, other_info: ClusterInfo, *, stays: bool
    ) -> str:
        group = self._state.name
        if not stays:
            return describe_conflict(other_info, own_info, group)
        if precedence_reason(other_info, own_info):
            return describe_leaderless(own_info, other_info, group)
        return describe_conflict(own_info, other_info, group)

    def _update_problems(self) -> None:
        problems = self._state.problems
        conflicts = list(self._conflicts.values())
        lost_conflicts = [
            conflict for conflict in conflicts if conflict.outcome is not _ConflictOutcome.STAYS
        ]
        problems[ProblemKind.YIELDS] = _first_message(lost_conflicts)
        problems[ProblemKind.OTHER_CLUSTER] = _first_message(lost_conflicts or conflicts)
        detail = ""
        if self._unchecked_machines:
            names = ", ".join(sorted(self._unchecked_machines))
            detail = f"The node is contacting {names} to check whether another cluster exists."
        problems[ProblemKind.ASKS_FOR_OTHER_CLUSTERS] = detail


def _may_change_outcome(previous: _ConflictOutcome, new: _ConflictOutcome) -> bool:
    # Two clusters with nearly equal applied indexes must not take turns yielding. If both have
    # yielded, their indexes stop changing, and the winner resumes when its conflict expires.
    if new is _ConflictOutcome.STAYS:
        return previous not in {_ConflictOutcome.YIELDS, _ConflictOutcome.TOLD_TO_YIELD}
    return not (previous is _ConflictOutcome.YIELDS and new is _ConflictOutcome.TOLD_TO_YIELD)


def _first_message(conflicts: list[_Conflict]) -> str:
    return conflicts[0].message if conflicts else ""
