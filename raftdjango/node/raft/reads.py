"""Fresh reads: waits until the local database shows all that was committed when the read began.

`IndexReads` asks the core for a read index. The leader proves with a round of heartbeats that it
still leads (thesis section 6.4), and nothing is written.

`BarrierReads` proposes an empty entry instead, and waits until this node has applied it. That costs
as much as a write, but also advances the cluster time in the database.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftcore.effects import ReadReady
from raftdjango.client import proposal_ids
from raftdjango.entries import Barrier, Command, encode_command
from raftdjango.node.limits import WAITING_READS_MAX
from raftdjango.node.raft.proposals.pending import NodeRefusal, Reason

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftcore.effects import ReadRefused
    from raftdjango.applier import Applied
    from raftdjango.node.database.local import LocalDatabase
    from raftdjango.node.raft.loop import RaftLoop
    from raftdjango.node.raft.proposals.pending import Proposals
    from raftdjango.node.raft.state import GroupState

logger = logging.getLogger("raftdjango.node")

TOO_MANY = NodeRefusal(Reason.BUSY, "too many reads wait for a read index")

Refreshed = Callable[["int | NodeRefusal"], None]
"""A callback that gets the applied index when the database is fresh, or a refusal."""


@dataclass(frozen=True, slots=True, eq=False)
class PendingRead:
    """A read that waits for the database to become fresh."""

    deadline: float
    refreshed: Refreshed


class IndexReads:
    """The fresh reads that are pending on this node. Used only on the event loop.

    It is safe to retry a read that the core refuses. Each is retried until its deadline: at the
    next sweep, or as soon as the leader changes.
    """

    def __init__(
        self, state: GroupState, barriers: BarrierReads, loop: RaftLoop, database: LocalDatabase
    ) -> None:
        self._state, self._barriers, self._loop, self._database = state, barriers, loop, database
        self._asked: dict[int, PendingRead] = {}
        """The reads that the core is working on, by their id."""
        self._parked: list[PendingRead] = []
        """The reads that wait for a retry."""
        self._open = False
        self._closed: NodeRefusal | None = None

    def __len__(self) -> int:
        return len(self._asked) + len(self._parked)

    def open(self) -> None:
        """Begin to serve reads, which have waited for the cluster to form."""
        self._open = True
        self._ask_parked()

    def close(self, refusal: NodeRefusal) -> None:
        """Refuse all pending and future reads, because the node stops or no longer applies."""
        self._closed = refusal
        waiters = [*self._asked.values(), *self._parked]
        self._asked, self._parked = {}, []
        for waiter in waiters:
            _answer(waiter, refusal)

    def refresh(self, *, deadline: float, refreshed: Refreshed, by_entry: bool = False) -> None:
        """Call `refreshed` when the local database shows all that is committed now.

        With `by_entry`, also append an entry, which advances the cluster time in the database.
        """
        if self._closed is not None:
            refreshed(self._closed)
        elif by_entry:
            self._barriers.refresh(deadline=deadline, refreshed=refreshed)
        elif len(self) >= WAITING_READS_MAX:
            refreshed(TOO_MANY)
        else:
            self._ask(PendingRead(deadline, refreshed))

    def on_outcomes(self, outcomes: Sequence[ReadReady | ReadRefused]) -> None:
        """Answer or park the reads that the core has finished. Reads of one round come together."""
        for outcome in outcomes:
            waiter = self._asked.pop(outcome.read_id, None)
            if waiter is None:
                continue  # Its deadline has passed.
            if isinstance(outcome, ReadReady):
                _answer(waiter, max(outcome.index, self._state.applied_index))
            elif outcome.reason == "busy":
                _answer(waiter, TOO_MANY)
            else:
                self._parked.append(waiter)

    def on_leader(self) -> None:
        """Retry the parked reads after a change of leader or term."""
        self._ask_parked()

    def sweep(self) -> None:
        """Refuse the reads whose deadline has passed, and retry the parked ones."""
        now = self._state.now()
        late = [number for number, waiter in self._asked.items() if now >= waiter.deadline]
        ended = [self._asked.pop(number) for number in late]
        ended += [waiter for waiter in self._parked if now >= waiter.deadline]
        self._parked = [waiter for waiter in self._parked if now < waiter.deadline]
        for waiter in ended:
            _answer(waiter, NodeRefusal(Reason.UNAVAILABLE, self._timeout_message()))
        self._ask_parked()

    def _ask_parked(self) -> None:
        parked, self._parked = self._parked, []
        for waiter in parked:
            self._ask(waiter)

    def _ask(self, waiter: PendingRead) -> None:
        if not self._open or self._state.leader is None:
            self._parked.append(waiter)
        else:
            self._asked[self._loop.read_index()] = waiter

    def _timeout_message(self) -> str:
        state = self._state
        behind = state.commit_index - state.applied_index
        holder = self._database.held_up()
        reason = (
            "no leader is known, so most likely no majority of the nodes can be reached"
            if state.leader is None
            else "the cluster has not formed yet"
            if not self._open
            else f"the local database's write lock is held by {holder}"
            if holder
            else f"{behind} committed entries are not applied here yet"
            if behind > 0
            else "this node leads, but no majority of the others has confirmed it"
            if state.leader == state.node_id
            else f"the leader, {state.leader}, did not answer, or could not prove that it "
            "still leads"
        )
        return f"Node {state.node_id} could not be brought up to date in time: {reason}."


def _answer(waiter: PendingRead, result: int | NodeRefusal) -> None:
    try:
        waiter.refreshed(result)
    except Exception:
        # One failing callback must not keep the other workers from their results.
        logger.exception("The end of a read could not be told.")


class BarrierReads:
    """Fresh reads by empty entries. All waiting reads share one round in flight and one queued."""

    def __init__(self, state: GroupState, proposals: Proposals) -> None:
        self._state, self._proposals = state, proposals
        self._in_flight: list[Refreshed] = []
        self._queued: list[Refreshed] = []
        self._queued_deadline = 0.0

    def refresh(self, *, deadline: float, refreshed: Refreshed) -> None:
        """Call `refreshed` when a barrier entry that is proposed after this call is applied here.

        A round lasts until the latest deadline of its reads, so a refusal can come after
        `deadline`.
        """
        if len(self._queued) >= WAITING_READS_MAX:
            refreshed(TOO_MANY)
            return
        # The round in flight may precede a write that the caller knows of, so join the next one.
        self._queued.append(refreshed)
        self._queued_deadline = max(self._queued_deadline, deadline)
        if not self._in_flight:
            self._begin_round()

    def _begin_round(self) -> None:
        self._in_flight, self._queued = self._queued, []
        deadline, self._queued_deadline = self._queued_deadline, 0.0
        timeout_ms = int((deadline - self._state.now()) * 1000) + 1000
        proposal_id = proposal_ids.next()
        command = Command(proposal_id, self._state.cluster_time_ms() + 2 * timeout_ms, Barrier())
        self._proposals.submit(
            proposal_id, encode_command(command), deadline=deadline, settled=self._finish_round
        )

    def _finish_round(self, result: Applied | NodeRefusal) -> None:
        waiters, self._in_flight = self._in_flight, []
        # A barrier writes nothing, so an uncertain outcome only means that the read has failed.
        answer = (
            NodeRefusal(Reason.UNAVAILABLE, "No read index: no majority answered in time.")
            if isinstance(result, NodeRefusal) and result.reason is Reason.UNCERTAIN
            else result
            if isinstance(result, NodeRefusal)
            else result.index
        )
        if self._queued:
            self._begin_round()
        for refreshed in waiters:
            refreshed(answer)
