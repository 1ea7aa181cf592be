"""Proposals of this node's own workers, each kept until this node's own applier meets it.

A proposal may be appended more than once, by this node or by leaders it was forwarded to: the id
makes the applier write it once.  So the only questions here are when to send
again, which is cheap to answer too often, and what is known at the deadline, which must be exact:
UNAVAILABLE only if the proposal was never attempts to a core or a transport, else UNCERTAIN.

PendingProposal costs an entry in a dictionary, never a thread.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import IntEnum
from typing import TYPE_CHECKING

from raftdjango.client import proposal_ids
from raftdjango.entries import Command, encode_command
from raftdjango.node.limits import WAITING_BYTES_MAX, WAITING_PROPOSALS_MAX
from raftdjango.wire import worker_pb2
from raftdjango.wire.peer_pb2 import ForwardAnswer
from raftdjango.wire.placement import NotAppended, Placement

if TYPE_CHECKING:
    from raftdjango.applier import Applied
    from raftdjango.entries import Body
    from raftdjango.node.raft.applier_runner import AppliedBatch
    from raftdjango.node.state import GroupState

logger = logging.getLogger("raftdjango.node")

SWEEP_S = 0.05
"""How often deadlines and repeats are looked at, while anything waits."""
BUSY_RETRY_S = 0.05
"""After a refusal; each wait is drawn between this and twice this."""
ANSWER_RETRY_S = 1.0
"""Without an answer from the leader; likewise, and longer for large commands."""
ANSWER_BYTES_PER_S = 4 * 1024 * 1024


class Reason(IntEnum):
    """Why there is no verdict; the numbers are those of the local channel."""

    UNAVAILABLE = worker_pb2.Refusal.UNAVAILABLE
    UNCERTAIN = worker_pb2.Refusal.UNCERTAIN
    TOO_LARGE = worker_pb2.Refusal.TOO_LARGE
    BUSY = worker_pb2.Refusal.BUSY
    STOPPING = worker_pb2.Refusal.STOPPING
    STOPPED_APPLYING = worker_pb2.Refusal.STOPPED_APPLYING
    NOT_POSSIBLE = worker_pb2.Refusal.NOT_POSSIBLE
    LOCKED = worker_pb2.Refusal.LOCKED


@dataclass(frozen=True, slots=True)
class NodeRefusal:
    """A proposal's end without a verdict."""

    reason: Reason
    message: str


Refusal = NodeRefusal

OWN_TIMEOUT_S = 10.0
"""Of what the node proposes itself; what is still wanted then is proposed again."""

Settled = Callable[["Applied | NodeRefusal"], None]
"""Called once, on the loop."""


@dataclass(slots=True, eq=False)
class PendingProposal:
    """A proposal that is not settled.  Invariant: index > 0 implies term > 0 and left."""

    proposal_id: bytes
    command: bytes
    deadline: float
    settled: list[Settled] = field(default_factory=list)
    internal: bool = False
    may_send_back: bool = False
    """Whether its worker would rather be told that it is locked out than have it sent again."""
    attempts: int = 0
    """How often it was attempts to a core or a transport, and is not known to have been refused."""
    term: int = 0
    """Term in which it was last appended or sent; 0: no leader has it as far as is known."""
    index: int = 0
    """Where the leader of `term` put it; 0: not known."""
    retry_at: float = 0.0

    @property
    def was_sent(self) -> bool:
        """Handed over at least once: from then on the outcome is uncertain."""
        return self.attempts > 0


class Proposals:
    """The node's unsettled proposals.  Lives on the loop."""

    def __init__(
        self,
        state: GroupState,
        *,
        append: Callable[[bytes, bytes], Placement],
        forward: Callable[[str, bytes, bytes], None],
        held_up: Callable[[], str],
        rng: random.Random | None = None,
    ) -> None:
        """`append(proposal_id, command)` appends on this node, when it leads.

        `forward(leader, proposal_id, command)` sends to another node; the message may be lost.
        `held_up` names the process that keeps the applier waiting, or returns "".
        """
        self._state = state
        self._append = append
        self._forward = forward
        self._held_up = held_up
        self._now = state.now
        self._rng = rng or random.Random()  # noqa: S311 - jitter, not secrets
        self._waiting: dict[bytes, PendingProposal] = {}
        self._by_index: dict[int, bytes] = {}
        self._own: dict[Body, bytes] = {}
        """What `submit_own` waits for, and under which id."""
        self._bytes = 0
        self._settled_term = 0
        self._open = False
        self.closed: NodeRefusal | None = None
        """Why this node takes no more writes; None while it does."""

    def __len__(self) -> int:
        return len(self._waiting)

    @property
    def waiting_bytes(self) -> int:
        """Bytes of unsettled commands."""
        return self._bytes

    def open(self) -> None:
        """The cluster has formed: let go what has waited for it."""
        if not self._open:
            self._open = True
            self.place_unsent()

    def close(self, refusal: NodeRefusal) -> None:
        """Take nothing more; what was never sent is refused, the rest is still waited for."""
        self.closed = refusal
        for waiting in [w for w in self._waiting.values() if not w.was_sent]:
            self._settle(waiting, refusal)

    def submit(
        self,
        proposal_id: bytes,
        command: bytes,
        *,
        deadline: float,
        settled: Settled,
        internal: bool = False,
        may_send_back: bool = False,
    ) -> None:
        """Take a proposal; `settled` is told its end, perhaps before this returns.

        An id that is waiting already (its worker lost the connection and asks again) gets one more
        to tell, and the later deadline.  `internal` ones do not wait for the cluster to form.
        """
        if waiting := self._waiting.get(proposal_id):
            waiting.settled.append(settled)
            waiting.deadline = max(waiting.deadline, deadline)
            return
        if self.closed is not None:
            settled(self.closed)
            return
        full = len(self._waiting) >= WAITING_PROPOSALS_MAX
        if full or (self._waiting and self._bytes + len(command) > WAITING_BYTES_MAX):
            settled(NodeRefusal(Reason.BUSY, f"{len(self._waiting)} proposals are waiting already"))
            return
        waiting = PendingProposal(
            proposal_id, command, deadline, [settled], internal, may_send_back
        )
        self._waiting[proposal_id] = waiting
        self._bytes += len(command)
        self._place(waiting)

    def submit_own(self, body: Body, settled: Settled | None = None) -> None:
        """Propose something of this node's own, once as long as it is waited for.

        It never expires: a repeat is harmless.
        """
        if body in self._own and settled is None:
            return
        proposal_id = self._own.setdefault(body, proposal_ids.next())

        def ended(result: Applied | NodeRefusal) -> None:
            self._own.pop(body, None)
            if settled is not None:
                settled(result)

        command = encode_command(Command(proposal_id, 0, body))
        deadline = self._now() + OWN_TIMEOUT_S
        self.submit(proposal_id, command, deadline=deadline, settled=ended, internal=True)

    def on_leader(self) -> None:
        """Leader or term changed.

        What the old leader may have appended is looked for first: the new one's log holds it, or
        no log does, and applying the new leader's first entry tells which.  Sending it at once
        would nearly always append it twice.
        """
        now = self._now()
        for waiting in self._waiting.values():
            if waiting.term and not self._is_placed(waiting):
                waiting.retry_at = max(waiting.retry_at, now + self._jitter(ANSWER_RETRY_S))
        self.place_unsent()

    def on_applied(self, batch: AppliedBatch) -> None:
        """The local database shows these entries now."""
        waiting, by_index = self._waiting, self._by_index
        for applied in batch.applied:
            proposal_id = applied.proposal_id
            if proposal_id is not None and proposal_id in waiting:
                self._settle(waiting[proposal_id], applied)
            displaced = by_index.pop(applied.index, None)
            if displaced is not None and displaced != proposal_id:
                self._on_displaced(displaced, applied.index)
        if batch.last_term > self._settled_term:
            self._settled_term = batch.last_term
            for other in list(waiting.values()):
                if 0 < other.term < batch.last_term:
                    self._forget_place(other)
                    self._place(other)

    def on_forward_answer(self, answer: ForwardAnswer) -> None:
        """Handle a peer's answer to a proposal that this node has forwarded."""
        if answer.result == ForwardAnswer.ACCEPTED:
            self.on_accepted(answer.proposal_id, answer.term, answer.index)
        elif answer.result == ForwardAnswer.TOO_LARGE:
            self.on_refused(answer.proposal_id, too_large=True)
        else:
            is_locked = answer.result == ForwardAnswer.LOCKED
            self.on_not_appended(answer.proposal_id, is_locked=is_locked)

    def on_accepted(self, proposal_id: bytes, term: int, index: int) -> None:
        """The leader of `term` appended it at `index`."""
        waiting = self._waiting.get(proposal_id)
        if waiting is None or term < waiting.term:
            return
        self._forget_place(waiting)
        if index <= self._state.applied_index:
            # It was applied here before it was asked for here, or lost its place to another.  The
            # leader's own applier may be behind, so it gets a moment before it is asked again.
            waiting.retry_at = self._now() + self._jitter(BUSY_RETRY_S)
            return
        waiting.term = term
        waiting.index = index
        self._by_index[index] = proposal_id

    def on_refused(self, proposal_id: bytes, *, too_large: bool = False) -> None:
        """The node asked did not append it."""
        waiting = self._waiting.get(proposal_id)
        if waiting is None or waiting.index:
            return
        if too_large:
            # Asked once, the node that says so is the only one that could have it.
            self._settle(waiting, _too_large(waiting, certain=waiting.attempts <= 1))
            return
        waiting.term = 0
        waiting.retry_at = self._now() + self._jitter(BUSY_RETRY_S)

    def on_not_appended(self, proposal_id: bytes, *, is_locked: bool) -> None:
        """A peer has answered that it has not appended one of the copies that were sent to it."""
        if (waiting := self._waiting.get(proposal_id)) is not None and not waiting.index:
            waiting.attempts = max(waiting.attempts - 1, 0)
            (self.on_locked if is_locked else self.on_refused)(proposal_id)

    def on_locked(self, proposal_id: bytes) -> None:
        """The leader has sent it back, because another transaction has a lock."""
        waiting = self._waiting.get(proposal_id)
        if waiting is None or waiting.index:
            return
        if waiting.may_send_back and not waiting.was_sent:
            self._settle(waiting, NodeRefusal(Reason.LOCKED, "another transaction has a lock"))
        else:
            self.on_refused(proposal_id)

    def on_undelivered(self, proposal_id: bytes) -> None:
        """The transport could not carry it; it may have arrived all the same."""
        self.on_refused(proposal_id)

    def on_cut_off(self) -> None:
        """The leader may not have got what it has not answered."""
        for waiting in self._waiting.values():
            if waiting.term:
                self.on_undelivered(waiting.proposal_id)

    def sweep(self) -> None:
        """End what is past its deadline, send again what is due."""
        now = self._now()
        for waiting in list(self._waiting.values()):
            if waiting.proposal_id not in self._waiting:
                continue  # Placing one may end locks, and so place and settle others.
            if now >= waiting.deadline:
                self._settle(waiting, self._timeout_refusal(waiting))
            elif now >= waiting.retry_at and not self._is_placed(waiting):
                self._place(waiting)

    def place(self, proposal_id: bytes) -> None:
        """Send this one now, if no leader has it."""
        waiting = self._waiting.get(proposal_id)
        if waiting is not None and not waiting.term:
            self._place(waiting)

    def place_unsent(self) -> None:
        """Send what no leader has."""
        for waiting in [w for w in self._waiting.values() if not w.term]:
            if not waiting.term and waiting.proposal_id in self._waiting:  # See `sweep`.
                self._place(waiting)

    def fail_all(self, refusal: NodeRefusal) -> None:
        """The applier stopped: nothing here will ever be met by it."""
        self.closed = refusal
        for waiting in list(self._waiting.values()):
            result = NodeRefusal(Reason.UNCERTAIN, refusal.message) if waiting.was_sent else refusal
            self._settle(waiting, result)

    def _is_placed(self, waiting: PendingProposal) -> bool:
        """Whether the present leader has it in its log: then it comes, or the term changes."""
        return waiting.index > 0 and waiting.term == self._state.term

    def _place(self, waiting: PendingProposal) -> None:
        if not (self._open or waiting.internal):
            return
        state = self._state
        leader = state.leader
        if leader is None:
            return
        if not (waiting.was_sent or waiting.internal) and self._held_up():
            # It would be made, and this node could not tell: the worker might make it again.
            return
        if leader == state.node_id:
            self._on_placed_here(waiting, self._append(waiting.proposal_id, waiting.command))
            return
        waiting.attempts += 1
        waiting.term, waiting.index = state.term, 0
        timeout_s = ANSWER_RETRY_S + len(waiting.command) / ANSWER_BYTES_PER_S
        waiting.retry_at = self._now() + self._jitter(timeout_s)
        self._forward(leader, waiting.proposal_id, waiting.command)

    def _on_placed_here(self, waiting: PendingProposal, placement: Placement) -> None:
        if placement is NotAppended.TOO_LARGE:
            self._settle(waiting, _too_large(waiting, certain=not waiting.was_sent))
        elif placement is NotAppended.LOCKED:
            self.on_locked(waiting.proposal_id)
        elif isinstance(placement, NotAppended):
            waiting.term = waiting.index = 0
            # What is held back for a lock is placed when that is free.
            timeout_s = ANSWER_RETRY_S if placement is NotAppended.HELD else BUSY_RETRY_S
            waiting.retry_at = self._now() + self._jitter(timeout_s)
        else:
            waiting.attempts += 1
            waiting.index, waiting.term = placement
            self._by_index[waiting.index] = waiting.proposal_id

    def _on_displaced(self, proposal_id: bytes, index: int) -> None:
        """Its place went to another entry: a leader that fell had not spread it."""
        waiting = self._waiting.get(proposal_id)
        if waiting is not None and waiting.index == index:
            waiting.index = waiting.term = 0
            self._place(waiting)

    def _forget_place(self, waiting: PendingProposal) -> None:
        if self._by_index.get(waiting.index) == waiting.proposal_id:
            del self._by_index[waiting.index]
        waiting.index = waiting.term = 0

    def _settle(self, waiting: PendingProposal, result: Applied | NodeRefusal) -> None:
        del self._waiting[waiting.proposal_id]
        if self._by_index.get(waiting.index) == waiting.proposal_id:
            del self._by_index[waiting.index]
        self._bytes -= len(waiting.command)
        for settled in waiting.settled:
            try:
                settled(result)
            except Exception:
                # One worker's trouble is none of the others'.
                logger.exception("The end of a proposal could not be told.")

    def _timeout_refusal(self, waiting: PendingProposal) -> NodeRefusal:
        holder = self._held_up()
        locked = f"the local database's write lock is held by {holder}" if holder else ""
        if waiting.was_sent:
            return NodeRefusal(
                Reason.UNCERTAIN,
                f"Node {self._state.node_id} passed the write on, but could not learn in time "
                "what became of it: it may or may not have been made"
                + (f"; {locked}." if locked else "."),
            )
        why = (
            "no leader is known, so most likely no majority of the nodes can be reached"
            if self._state.leader is None
            else "the cluster has not formed yet"
            if not self._open
            else locked or "the leader was busy"
        )
        return NodeRefusal(Reason.UNAVAILABLE, f"Nothing was written: {why}.")

    def _jitter(self, shortest: float) -> float:
        return shortest * (1.0 + self._rng.random())


def _too_large(waiting: PendingProposal, *, certain: bool) -> NodeRefusal:
    """Nodes may have different limits: one asked before may have appended what is too large here."""
    size = len(waiting.command)
    if certain:
        return NodeRefusal(
            Reason.TOO_LARGE,
            f"The transaction has {size} bytes, more than TRANSACTION_BYTES_MAX. Nothing was written. Split it "
            "into several.",
        )
    return NodeRefusal(
        Reason.UNCERTAIN,
        f"The transaction is {size} bytes long, too large for the present leader, but another node was "
        "asked before: it may or may not have been made. Have RAFTDJANGO['TRANSACTION_BYTES_MAX'] the "
        "same on all nodes.",
    )
