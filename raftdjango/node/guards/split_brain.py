"""Detects a split brain among the machines that this node knows, and takes one cluster out of service.

Once a second, a node exchanges `ClusterInfo` with each machine in `NODES` or in the table of members
that it has not accepted as a peer. A healthy cluster has no such machine. `precedence.py` decides
which cluster yields. Only a cluster that has a leader can make another cluster yield, so a former
member that returns after `raftctl recover` does no harm. A node that yields tells the other members of
its cluster, since they may be unable to reach the other cluster themselves.

Nothing is stored. A conflict ends when the other cluster has been silent for `REMEMBER_S`.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum, auto
from typing import TYPE_CHECKING

from raftdjango.entries import MemberRole
from raftdjango.node.context import Part
from raftdjango.node.guards.precedence import (
    UNCOUNTED,
    count_rows,
    describe_conflict,
    describe_leaderless,
    why_precedes,
)
from raftdjango.node.link.calls import CompareClusters
from raftdjango.node.problems import Kind
from raftdjango.node.tasks import offload, run_periodically
from raftdjango.wire.peer_pb2 import ClusterInfo

if TYPE_CHECKING:
    from raftdjango.node.context import Handlers
    from raftdjango.node.guards.member_context import MemberContext
    from raftdjango.node.link.signing import PeerIdentity

logger = logging.getLogger("raftdjango.node")

FIRST_ANSWERS_S = 3.0
"""How long a start waits for the first answers. An unresponsive name server would take longer."""
ANSWER_S = 2.0
REMEMBER_S = 8.0
"""How long a conflict lasts after the other cluster's last answer. Most restarts are shorter."""
REMEMBER_TOLD_S = 3.0
"""How long a conflict lasts if another member of this cluster has reported it."""
COPY_SHOWN_S = 60.0


class _Outcome(Enum):
    STAYS = auto()
    YIELDS = auto()
    """The node reports this outcome to the other members of its cluster."""
    TOLD_TO_YIELD = auto()
    MAY_YIELD = auto()
    """The node has no leader, so its row count and applied index may be behind its cluster's."""


@dataclass(frozen=True, slots=True)
class _Conflict:
    other: ClusterInfo
    outcome: _Outcome
    """The outcome for this node's cluster."""
    text: str
    until: float


class SplitBrainGuard(Part):
    """Tracks the conflicts between one group and other clusters."""

    def __init__(self, state: MemberContext, *, wants_to_join: bool) -> None:
        """`wants_to_join` says whether the raftnode was started with `--join`."""
        self._state = state
        self._roster = state.roster
        self._wants_to_join = wants_to_join
        self._conflicts: dict[bytes, _Conflict] = {}
        """The current conflicts, by the id of the other cluster."""
        self._logged: dict[bytes, bool] = {}
        """For each other cluster, whether the last log message said that this cluster stays."""
        self._counting: asyncio.Task[int] | None = None
        """Counts the rows once for each conflict, so that later writes cannot reverse the outcome."""
        self._is_count_sure = False
        self._met_at = 0.0
        self._asking: set[tuple[str, str]] = set()
        is_alone = bool(state.cluster_id) and state.is_alone
        self._unasked = {
            name for name, _ in state.roster.nodes if is_alone and name != state.machine
        }
        """The machines that a single-node cluster must try to reach before it serves.

        Such a cluster needs no election, so it would otherwise accept writes immediately.
        """
        self._waits_until = state.now() + FIRST_ANSWERS_S
        self._publish()

    def handlers(self) -> Handlers:
        return {CompareClusters: self._answer}

    async def run(self) -> None:
        await run_periodically(1.0, self._tick)

    def _tick(self) -> None:
        """Forget expired conflicts, and start the exchanges that are due."""
        state = self._state
        roster = self._roster
        for other, conflict in list(self._conflicts.items()):
            if conflict.until < state.now():
                del self._conflicts[other]
                self._logged.pop(other, None)
                logger.info(
                    "Group %s: the conflict with cluster %s is over.", state.name, other.hex()[:8]
                )
        if not self._conflicts and self._met_at + REMEMBER_S < state.now():
            self._counting = None
        if self._waits_until < state.now():
            self._unasked.clear()
        self._publish()
        if not state.cluster_id:
            return
        facts = self._facts()
        members = [(name, row.url) for name, row in roster.members.items()]
        for name, url in dict.fromkeys([*roster.nodes, *members]):
            is_due = facts.HasField("yields_to") or not state.transport.is_admitted(name)
            if is_due and url and name != state.machine and (name, url) not in self._asking:
                self._asking.add((name, url))
                state.tasks.start(self._ask(name, url, facts))

    async def _answer(self, call: CompareClusters, caller: PeerIdentity) -> ClusterInfo:
        if call.cluster.url and not call.cluster.id:
            self._on_copy(caller, call.cluster.url.rstrip("/"))
        await self._count_if_other(call.cluster)
        mine = self._facts()
        self._judge(mine, call.cluster)
        self._publish()
        return mine

    def _on_copy(self, caller: PeerIdentity, url: str) -> None:
        """Warn about a clone that is looking for its original. See `cloned_disks.py`."""
        state = self._state
        member = self._roster.members.get(caller.node_id)
        is_moving = caller.node_id != state.machine and (caller.node_id, url) in self._roster.nodes
        if member is not None and member.incarnation == caller.incarnation and not is_moving:
            text = f"A copy of {caller.node_id} was started as {url}, and was turned away."
            logger.warning("Group %s: %s", state.name, text)
            until = state.now() + COPY_SHOWN_S
            state.problems.watch(Kind.COPIED, lambda: text if state.now() < until else "")

    async def _ask(self, name: str, url: str, mine: ClusterInfo) -> None:
        transport = self._state.transport
        theirs = None
        with suppress(OSError), transport.caller().at(name, [url], ANSWER_S) as node:
            theirs = await node.cluster_facts(mine)
            if theirs is None:
                transport.old_peers.reject(name, url)
            elif theirs.id:
                # An upgraded machine of another cluster is never admitted, so nothing else would
                # replace the error about its release with the current reason.
                transport.old_peers.forget_fault(name)
        if theirs is not None:
            await self._count_if_other(theirs)
            mine.rows = self._rows
            self._judge(mine, theirs)
        self._asking.discard((name, url))
        self._unasked.discard(name)
        self._publish()

    async def _count_if_other(self, theirs: ClusterInfo) -> None:
        state = self._state
        if not state.cluster_id or theirs.id in {b"", state.cluster_id}:
            return
        self._met_at = state.now()
        # A node that was behind when it counted may have fewer rows than its cluster.
        is_stale = self._counting is not None and self._counting.done() and not self._is_count_sure
        if self._counting is None or is_stale:
            self._is_count_sure = self._facts().has_leader
            self._counting = state.tasks.start(offload(count_rows, state.database))
        await asyncio.wait([self._counting])

    @property
    def _rows(self) -> int:
        task = self._counting
        return task.result() if task and task.done() and not task.cancelled() else UNCOUNTED

    def _facts(self) -> ClusterInfo:
        state = self._state
        members = self._roster.members
        # Leave out the first members that have never run.
        names = sorted(
            name
            for name, row in members.items()
            if row.role is not MemberRole.LEAVING and (row.incarnation or name == state.machine)
        )
        conflicts = self._conflicts.values()
        winners = (conflict.other for conflict in conflicts if conflict.outcome is _Outcome.YIELDS)
        return ClusterInfo(
            id=state.cluster_id,
            url=state.settings.url,
            names=names,
            applied_index=state.applied_index,
            has_tables=state.applied_state.schema_version > 0,
            wants_to_join=self._wants_to_join and len(members) == 1,
            has_leader=state.leader is not None and state.has_caught_up,
            rows=self._rows,
            yields_to=next(winners, None),
        )

    def _judge(self, mine: ClusterInfo, theirs: ClusterInfo) -> None:
        # A node without `rows` is too old, and would decide by other rules.
        if not mine.id or not theirs.id or not theirs.HasField("rows"):
            return
        if theirs.id == mine.id:
            if theirs.HasField("yields_to"):
                self._note(mine, theirs.yields_to, _Outcome.TOLD_TO_YIELD)
        elif UNCOUNTED in {mine.rows, theirs.rows}:
            return
        elif why_precedes(theirs, mine):
            before = self._conflicts.get(theirs.id)
            # An election in the other cluster does not end the conflict.
            if theirs.has_leader or (before is not None and before.outcome is not _Outcome.STAYS):
                self._note(mine, theirs, _Outcome.YIELDS if mine.has_leader else _Outcome.MAY_YIELD)
            elif mine.has_leader:
                self._note(mine, theirs, _Outcome.STAYS)
        elif mine.has_leader:
            self._note(mine, theirs, _Outcome.STAYS)

    def _note(self, mine: ClusterInfo, other: ClusterInfo, outcome: _Outcome) -> None:
        before = self._conflicts.get(other.id)
        was = before.outcome if before is not None else None
        # Two clusters with nearly equal applied indexes must not take turns yielding. If both have
        # yielded, their indexes stop changing, and the winner resumes when its conflict expires.
        if was in {_Outcome.YIELDS, _Outcome.TOLD_TO_YIELD} and outcome is _Outcome.STAYS:
            return
        if was is _Outcome.YIELDS and outcome is _Outcome.TOLD_TO_YIELD:
            return
        other.ClearField("yields_to")
        stays = outcome is _Outcome.STAYS
        if not stays:
            text = describe_conflict(other, mine, self._state.name)
        elif why_precedes(other, mine):
            text = describe_leaderless(mine, other, self._state.name)
        else:
            text = describe_conflict(mine, other, self._state.name)
        if mine.has_leader and other.has_leader and self._logged.get(other.id) != stays:
            self._logged[other.id] = stays
            logger.error("Group %s: %s.", self._state.name, text)
        lasts_s = REMEMBER_TOLD_S if outcome is _Outcome.TOLD_TO_YIELD else REMEMBER_S
        self._conflicts[other.id] = _Conflict(other, outcome, text, self._state.now() + lasts_s)

    def _publish(self) -> None:
        problems = self._state.problems
        conflicts = self._conflicts.values()
        lost = next(
            (conflict.text for conflict in conflicts if conflict.outcome is not _Outcome.STAYS), ""
        )
        problems[Kind.YIELDS] = lost
        problems[Kind.OTHER_CLUSTER] = lost or next((conflict.text for conflict in conflicts), "")
        problems[Kind.ASKS_FOR_OTHER_CLUSTERS] = (
            f"it asks {', '.join(sorted(self._unasked))} whether there is another cluster"
            if self._unasked
            else ""
        )
