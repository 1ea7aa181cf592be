"""Notices another cluster among the machines that this node knows, and takes one out of service.

Once a second a node exchanges `ClusterFacts` with each machine in `NODES` or in the table of members
that it has not admitted as a member. In a sound cluster there is none. Only a cluster that has a
leader makes another yield, so a former member that returns after `raftctl recover` does no harm. A
node that yields tells its fellow members, since they may not reach the other cluster themselves.

Nothing is stored: the state ends when the other cluster has been silent for a while.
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
from raftdjango.node.tasks import every, offload
from raftdjango.wire.peer_pb2 import ClusterFacts

if TYPE_CHECKING:
    from raftdjango.node.context import Handlers
    from raftdjango.node.guards.member_context import MemberContext
    from raftdjango.node.link.signing import PeerIdentity

logger = logging.getLogger("raftdjango.node")

FIRST_ANSWERS_S = 3.0
"""How long a start waits for the first answers. A silent name server takes much longer to fail."""
ANSWER_S = 2.0
REMEMBER_S = 8.0
"""How long a verdict outlasts the other cluster's last answer. Most restarts are shorter."""
REMEMBER_TOLD_S = 3.0
"""How long a verdict lasts that a fellow member has passed on."""
COPY_SHOWN_S = 60.0


class _Outcome(Enum):
    STAYS = auto()
    YIELDS = auto()
    """The node tells this to its fellow members."""
    TOLD_TO_YIELD = auto()
    MAY_YIELD = auto()
    """The node has no leader, so its figures may be behind those of its cluster."""


@dataclass(frozen=True, slots=True)
class _Verdict:
    other: ClusterFacts
    outcome: _Outcome
    """What becomes of this node's cluster."""
    text: str
    until: float


class OtherClusters(Part):
    """What one group knows of other clusters."""

    def __init__(self, state: MemberContext, *, wants_to_join: bool) -> None:
        """`wants_to_join` says whether the raftnode was started with `--join`."""
        self._state, self._roster, self._wants_to_join = state, state.roster, wants_to_join
        self._verdicts: dict[bytes, _Verdict] = {}
        """By the id of the other cluster."""
        self._logged: dict[bytes, bool] = {}
        """Whether this cluster stays, as the log last said, by the id of the other cluster."""
        self._counting: asyncio.Task[int] | None = None
        """Counts the rows once for each conflict, so that later writes do not reverse a verdict."""
        self._is_count_sure = False
        self._met_at = 0.0
        self._asking: set[tuple[str, str]] = set()
        is_alone = bool(state.cluster_id) and state.is_alone
        self._unasked = {
            name for name, _ in state.roster.nodes if is_alone and name != state.machine
        }
        """The machines whose first answer a cluster of one awaits before it serves.

        It needs no election, so it would otherwise take writes before it has met anyone.
        """
        self._waits_until = state.now() + FIRST_ANSWERS_S
        self._publish()

    def handlers(self) -> Handlers:
        return {CompareClusters: self._answer}

    async def run(self) -> None:
        await every(1.0, self._tick)

    def _tick(self) -> None:
        """Forget old verdicts, and begin the exchanges that are due."""
        state, roster = self._state, self._roster
        for other, verdict in list(self._verdicts.items()):
            if verdict.until < state.now():
                del self._verdicts[other]
                self._logged.pop(other, None)
                logger.info(
                    "Group %s: the conflict with cluster %s is over.", state.name, other.hex()[:8]
                )
        if not self._verdicts and self._met_at + REMEMBER_S < state.now():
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

    async def _answer(self, call: CompareClusters, caller: PeerIdentity) -> ClusterFacts:
        if call.cluster.url and not call.cluster.id:
            self._on_copy(caller, call.cluster.url.rstrip("/"))
        await self._count_if_other(call.cluster)
        self._judge(mine := self._facts(), call.cluster)
        self._publish()
        return mine

    def _on_copy(self, caller: PeerIdentity, url: str) -> None:
        """Warn of a machine that asks whether it is a copy: see `copied_disks.py`."""
        state, member = self._state, self._roster.members.get(caller.node_id)
        is_moving = caller.node_id != state.machine and (caller.node_id, url) in self._roster.nodes
        if member is not None and member.incarnation == caller.incarnation and not is_moving:
            text = f"A copy of {caller.node_id} was started as {url}, and was turned away."
            logger.warning("Group %s: %s", state.name, text)
            until = state.now() + COPY_SHOWN_S
            state.problems.watch(Kind.COPIED, lambda: text if state.now() < until else "")

    async def _ask(self, name: str, url: str, mine: ClusterFacts) -> None:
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

    async def _count_if_other(self, theirs: ClusterFacts) -> None:
        state = self._state
        if not state.cluster_id or theirs.id in {b"", state.cluster_id}:
            return
        self._met_at = state.now()
        # The count of a node that is behind is not that of its cluster.
        is_stale = self._counting is not None and self._counting.done() and not self._is_count_sure
        if self._counting is None or is_stale:
            self._is_count_sure = self._facts().has_leader
            self._counting = state.tasks.start(offload(count_rows, state.database))
        await asyncio.wait([self._counting])

    @property
    def _rows(self) -> int:
        task = self._counting
        return task.result() if task and task.done() and not task.cancelled() else UNCOUNTED

    def _facts(self) -> ClusterFacts:
        state = self._state
        members = self._roster.members
        # A first member that has never run is only a name.
        names = sorted(
            name
            for name, row in members.items()
            if row.role is not MemberRole.LEAVING and (row.incarnation or name == state.machine)
        )
        verdicts = self._verdicts.values()
        passed_on = (each.other for each in verdicts if each.outcome is _Outcome.YIELDS)
        return ClusterFacts(
            id=state.cluster_id,
            url=state.settings.url,
            names=names,
            applied_index=state.applied_index,
            has_tables=state.applied_state.schema_version > 0,
            wants_to_join=self._wants_to_join and len(members) == 1,
            has_leader=state.leader is not None and state.has_caught_up,
            rows=self._rows,
            yields_to=next(passed_on, None),
        )

    def _judge(self, mine: ClusterFacts, theirs: ClusterFacts) -> None:
        # A node without `rows` is too old, and would decide by other rules.
        if not mine.id or not theirs.id or not theirs.HasField("rows"):
            return
        if theirs.id == mine.id:
            if theirs.HasField("yields_to"):
                self._note(mine, theirs.yields_to, _Outcome.TOLD_TO_YIELD)
        elif UNCOUNTED in {mine.rows, theirs.rows}:
            return
        elif why_precedes(theirs, mine):
            before = self._verdicts.get(theirs.id)
            # An election in the other cluster does not end the state.
            if theirs.has_leader or (before is not None and before.outcome is not _Outcome.STAYS):
                self._note(mine, theirs, _Outcome.YIELDS if mine.has_leader else _Outcome.MAY_YIELD)
            elif mine.has_leader:
                self._note(mine, theirs, _Outcome.STAYS)
        elif mine.has_leader:
            self._note(mine, theirs, _Outcome.STAYS)

    def _note(self, mine: ClusterFacts, other: ClusterFacts, outcome: _Outcome) -> None:
        before = self._verdicts.get(other.id)
        was = before.outcome if before is not None else None
        # Two clusters with nearly equal applied indexes must not yield to each other by turns. If
        # both have yielded, their indexes stand still, and one goes on when its verdict has expired.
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
        self._verdicts[other.id] = _Verdict(other, outcome, text, self._state.now() + lasts_s)

    def _publish(self) -> None:
        problems, verdicts = self._state.problems, self._verdicts.values()
        lost = next((each.text for each in verdicts if each.outcome is not _Outcome.STAYS), "")
        problems[Kind.YIELDS] = lost
        problems[Kind.OTHER_CLUSTER] = lost or next((each.text for each in verdicts), "")
        problems[Kind.ASKS_FOR_OTHER_CLUSTERS] = (
            f"it asks {', '.join(sorted(self._unasked))} whether there is another cluster"
            if self._unasked
            else ""
        )
