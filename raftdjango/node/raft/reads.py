"""Reading at least as fresh as the moment of asking, on any node.

`IndexReads` asks the core, which has the leader prove by a round of heartbeats that it still leads
(thesis section 6.4): nothing is written.  A leader of a release that does not know the question is
asked by `BarrierReads`: an empty entry, waited for until it is applied here.  It is as good, since its
place in the log is behind everything committed, but costs what a write costs.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftcore.effects import ReadReady
from raftdjango.client import proposal_ids
from raftdjango.entries import Barrier, Command, encode_command
from raftdjango.node.limits import REFRESHES_MAX
from raftdjango.node.proposals.pending import NodeRefusal, Reason

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftcore.effects import ReadRefused
    from raftdjango.applier import Applied
    from raftdjango.node.proposals.pending import Proposals
    from raftdjango.node.state import GroupState

logger = logging.getLogger("raftdjango.node")

TOO_MANY = NodeRefusal(Reason.BUSY, "too many reads wait for a read index")
LEGACY_LEADER_S = 60.0
"""So long a leader that leaves questions unanswered is not asked again."""

Refreshed = Callable[["int | NodeRefusal"], None]
"""Told the applied index, or why there is none."""


@dataclass(frozen=True, slots=True, eq=False)
class PendingRead:
    """A read that waits."""

    deadline: float
    refreshed: Refreshed


class IndexReads:
    """The node's reads without an outcome.  Lives on the loop.

    Every refusal of the core's is safe to ask again after, so each is asked again until its deadline:
    at the next sweep, or as soon as there is another leader.
    """

    def __init__(
        self,
        state: GroupState,
        barriers: BarrierReads,
        *,
        read_index: Callable[[], int],
        held_up: Callable[[], str],
    ) -> None:
        """`read_index` begins a read in the core, and returns the number that its outcome will have.

        `held_up` names the process that keeps the applier waiting, or returns "".
        """
        self._state = state
        self._barriers = barriers
        self._read_index = read_index
        self._now = state.now
        self._held_up = held_up
        self._asked: dict[int, PendingRead] = {}
        """By the core's number."""
        self._parked: list[PendingRead] = []
        self._open = False
        self._closed: NodeRefusal | None = None
        self._last_unanswered: tuple[str | None, int] | None = None
        """Leader and term of the last question that was not answered."""
        self._legacy_leader: tuple[str | None, int] | None = None
        self._legacy_until = 0.0

    def __len__(self) -> int:
        return len(self._asked) + len(self._parked)

    def open(self) -> None:
        """The cluster has formed: before that, no answer would be of it."""
        self._open = True
        self._ask_parked()

    def close(self, refusal: NodeRefusal) -> None:
        """Nothing will be answered any more: the node stops, or has stopped applying."""
        self._closed = refusal
        waiters = [*self._asked.values(), *self._parked]
        self._asked, self._parked = {}, []
        for waiter in waiters:
            _answer(waiter, refusal)

    def refresh(self, *, deadline: float, refreshed: Refreshed, by_entry: bool = False) -> None:
        """See `FreshReads`."""
        if self._closed is not None:
            refreshed(self._closed)
        elif by_entry:
            self._barriers.refresh(deadline=deadline, refreshed=refreshed)
        elif len(self) >= REFRESHES_MAX:
            refreshed(TOO_MANY)
        else:
            self._ask(PendingRead(deadline, refreshed))

    def on_outcomes(self, outcomes: Sequence[ReadReady | ReadRefused]) -> None:
        """The core tells what became of reads; those that shared a question come together."""
        unanswered = False
        for outcome in outcomes:
            waiter = self._asked.pop(outcome.read_id, None)
            if isinstance(outcome, ReadReady):
                self._last_unanswered = None
                if waiter is not None:  # else its deadline has passed
                    _answer(waiter, max(outcome.index, self._state.applied_index))
                continue
            unanswered = unanswered or outcome.reason == "no answer"
            if waiter is None:
                continue
            if outcome.reason == "busy":
                _answer(waiter, TOO_MANY)
            else:
                self._parked.append(waiter)
        if unanswered:
            self._on_unanswered()

    def on_leader(self) -> None:
        """Leader or term changed."""
        self._last_unanswered = None
        self._ask_parked()

    def sweep(self) -> None:
        """End what is past its deadline, ask again what was refused."""
        now = self._now()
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
        state = self._state
        if not self._open or state.leader is None:
            self._parked.append(waiter)
        elif self._legacy_leader == (state.leader, state.term) and self._now() < self._legacy_until:
            self._barriers.refresh(deadline=waiter.deadline, refreshed=waiter.refreshed)
        else:
            self._asked[self._read_index()] = waiter

    def _on_unanswered(self) -> None:
        """Once may mean that the leader is gone; twice in a term, that it does not understand.

        For an election comes before the second time.
        """
        asked = self._state.leader, self._state.term
        if self._last_unanswered == asked:
            self._legacy_leader, self._legacy_until = asked, self._now() + LEGACY_LEADER_S
        self._last_unanswered = asked

    def _timeout_message(self) -> str:
        state = self._state
        behind = state.commit_index - state.applied_index
        holder = self._held_up()
        why = (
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
            else f"the leader, {state.leader}, did not answer, or could not prove that it still leads"
        )
        return f"Node {state.node_id} could not be brought up to date in time: {why}."


def _answer(waiter: PendingRead, result: int | NodeRefusal) -> None:
    try:
        waiter.refreshed(result)
    except Exception:
        # One worker's trouble is none of the others'.
        logger.exception("The end of a read could not be told.")


class BarrierReads:
    """One round in flight and one queued, shared by all reads that wait."""

    def __init__(
        self,
        proposals: Proposals,
        *,
        cluster_time_ms: Callable[[], int],
        now: Callable[[], float],
    ) -> None:
        self._proposals = proposals
        self._cluster_time_ms = cluster_time_ms
        self._now = now
        self._in_flight: list[Refreshed] = []
        self._queued: list[Refreshed] = []
        self._queued_deadline = 0.0

    def refresh(self, *, deadline: float, refreshed: Refreshed) -> None:
        """As `FreshReads` has it.  A waiter whose deadline is nearer than its round's waits with the round."""
        if len(self._queued) >= REFRESHES_MAX:
            refreshed(TOO_MANY)
            return
        # A round under way may have been appended before a write that the caller knows of.
        self._queued.append(refreshed)
        self._queued_deadline = max(self._queued_deadline, deadline)
        if not self._in_flight:
            self._begin_round()

    def _begin_round(self) -> None:
        self._in_flight, self._queued = self._queued, []
        deadline, self._queued_deadline = self._queued_deadline, 0.0
        timeout_ms = int((deadline - self._now()) * 1000) + 1000
        proposal_id = proposal_ids.next()
        command = Command(proposal_id, self._cluster_time_ms() + 2 * timeout_ms, Barrier())
        self._proposals.submit(
            proposal_id, encode_command(command), deadline=deadline, settled=self._finish_round
        )

    def _finish_round(self, result: Applied | NodeRefusal) -> None:
        waiters, self._in_flight = self._in_flight, []
        # Not even "uncertain" leaves a doubt here: nothing was to be written.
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
