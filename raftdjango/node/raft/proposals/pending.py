"""Keeps the proposals of this node's workers, and retries them, until this node has applied them.

A proposal may be appended more than once, by this node or by the leaders that it was forwarded to.
Its id makes the applier write it only once, so retrying too often costs little. The answer at the
deadline, however, must be exact: UNAVAILABLE only if the proposal was never handed to a core or a
transport, else UNCERTAIN.

A large migration can keep the applier busy for minutes. A *patient* proposal therefore outlasts its
deadline until this node has applied the entries that were committed by then: it may be among them.

A waiting proposal costs an entry in a dictionary, never a thread.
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
from raftdjango.node.problems import Blocks, Kind
from raftdjango.wire import application_pb2
from raftdjango.wire.peer_pb2 import ForwardResponse
from raftdjango.wire.placement import NotAppended, Placement

if TYPE_CHECKING:
    from raftdjango.applier import Applied
    from raftdjango.entries import Body
    from raftdjango.node.database.applier_runner import AppliedBatch
    from raftdjango.node.raft.state import GroupState

logger = logging.getLogger("raftdjango.node")

SWEEP_S = 0.05
"""How often deadlines and retries are checked."""
BUSY_RETRY_S = 0.05
"""The delay of a retry after a refusal. Each delay is drawn between this and twice this."""
ANSWER_RETRY_S = 1.0
"""The same for a retry when the leader does not answer. Large commands get more time."""
ANSWER_BYTES_PER_S = 4 * 1024 * 1024
NOTICE_S = 0.25
"""How often a patient worker hears that the applier is still at work."""


class Reason(IntEnum):
    """The reasons for a refusal, numbered as on the worker socket."""

    UNAVAILABLE = application_pb2.ErrorResponse.UNAVAILABLE
    UNCERTAIN = application_pb2.ErrorResponse.UNCERTAIN
    TOO_LARGE = application_pb2.ErrorResponse.TOO_LARGE
    BUSY = application_pb2.ErrorResponse.BUSY
    STOPPING = application_pb2.ErrorResponse.STOPPING
    STOPPED_APPLYING = application_pb2.ErrorResponse.STOPPED_APPLYING
    NOT_POSSIBLE = application_pb2.ErrorResponse.NOT_POSSIBLE
    LOCKED = application_pb2.ErrorResponse.LOCKED


@dataclass(frozen=True, slots=True)
class NodeRefusal:
    """The result of a request that the node could not complete, such as a proposal's timeout."""

    reason: Reason
    message: str


OWN_TIMEOUT_S = 10.0
"""The timeout of the node's own proposals. If one is still needed then, it is proposed again."""

Settled = Callable[["Applied | NodeRefusal"], None]
"""A callback for the result of a proposal. It is called once, on the event loop."""


@dataclass(slots=True, eq=False)
class PendingProposal:
    """A proposal without a result yet. If `index` is not 0, `term` is not 0 and it `was_sent`."""

    proposal_id: bytes
    command: bytes
    deadline: float
    settled: list[Settled] = field(default_factory=list)
    internal: bool = False
    """Whether the node itself has proposed it."""
    fail_if_locked: bool = False
    """Whether its worker wants a refusal, instead of a retry, when a lock keeps it out."""
    attempts: int = 0
    """How often it was handed to a core or a transport, less the attempts known to have failed."""
    term: int = 0
    """The term in which it was last appended or sent, or 0 if no leader is known to have it."""
    index: int = 0
    """The index at which the leader of `term` appended it, or 0 if that is unknown."""
    retry_at: float = 0.0
    on_applying: Callable[[], None] | None = None
    """Tells a patient worker that the applier is at work. None for other proposals."""
    notice_at: float = 0.0
    committed_at_deadline: int = 0
    """The commit index when the deadline of a patient proposal passed, or 0 before that."""

    @property
    def was_sent(self) -> bool:
        """Whether some leader may have appended it, which makes a timeout uncertain."""
        return self.attempts > 0


class Proposals:
    """The proposals of this node that have no result yet. Used only on the event loop."""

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
        """The proposal ids of the commands from `submit_own` that are pending."""
        self._bytes = 0
        self._settled_term = 0
        self._open = False
        self.closed: NodeRefusal | None = None
        """The refusal that new proposals get; None while the node accepts them."""

    def __len__(self) -> int:
        return len(self._waiting)

    def __contains__(self, proposal_id: bytes) -> bool:
        return proposal_id in self._waiting

    @property
    def waiting_bytes(self) -> int:
        """The total size of the pending commands."""
        return self._bytes

    def open(self) -> None:
        """Begin to send the workers' proposals, which have waited for the cluster to form."""
        if not self._open:
            self._open = True
            self.place_unsent()

    def close(self, refusal: NodeRefusal) -> None:
        """Refuse new proposals and those that were never sent. Keep waiting for the others."""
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
        fail_if_locked: bool = False,
        on_applying: Callable[[], None] | None = None,
    ) -> None:
        """Accept a proposal, and call `settled` with its result, perhaps before this returns.

        If the id is pending already, because its worker has reconnected and asks again, the
        proposal gets one more callback and the later deadline. An `internal` proposal does not wait
        for the cluster to form. With `on_applying` the proposal is patient.
        """
        if waiting := self._waiting.get(proposal_id):
            waiting.settled.append(settled)
            waiting.deadline = max(waiting.deadline, deadline)
            waiting.on_applying, waiting.committed_at_deadline = on_applying, 0
            return
        if self.closed is not None:
            settled(self.closed)
            return
        full = len(self._waiting) >= WAITING_PROPOSALS_MAX
        if full or (self._waiting and self._bytes + len(command) > WAITING_BYTES_MAX):
            settled(NodeRefusal(Reason.BUSY, f"{len(self._waiting)} proposals are waiting already"))
            return
        waiting = PendingProposal(
            proposal_id, command, deadline, [settled], internal, fail_if_locked
        )
        waiting.on_applying, waiting.notice_at = on_applying, self._now() + NOTICE_S
        self._waiting[proposal_id] = waiting
        self._bytes += len(command)
        self._place(waiting)

    def submit_own(self, body: Body, settled: Settled | None = None) -> None:
        """Propose a command of the node itself, unless an equal one is pending.

        The command has no expiry time, because applying it again is harmless.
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
        """After a change of leader or term, send the proposals that no leader has.

        Proposals that the old leader may have appended wait a little. Either the new leader's log
        has them or they are lost, and applying the new leader's first entry shows which. Sending
        them at once would nearly always append them twice.
        """
        now = self._now()
        for waiting in self._waiting.values():
            if waiting.term and not self._is_placed(waiting):
                waiting.retry_at = max(waiting.retry_at, now + self._jitter(ANSWER_RETRY_S))
        self.place_unsent()

    def on_applied(self, batch: AppliedBatch) -> None:
        """Settle the proposals among these applied entries, and resend those that were lost."""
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

    def on_forward_answer(self, answer: ForwardResponse) -> None:
        """Handle a peer's answer to a proposal that this node has forwarded."""
        if answer.result == ForwardResponse.ACCEPTED:
            self.on_accepted(answer.proposal_id, answer.term, answer.index)
        elif answer.result == ForwardResponse.TOO_LARGE:
            self.on_refused(answer.proposal_id, too_large=True)
        else:
            is_locked = answer.result == ForwardResponse.LOCKED
            self.on_not_appended(answer.proposal_id, is_locked=is_locked)

    def on_accepted(self, proposal_id: bytes, term: int, index: int) -> None:
        """Note that the leader of `term` has appended the proposal at `index`."""
        waiting = self._waiting.get(proposal_id)
        if waiting is None or term < waiting.term:
            return
        self._forget_place(waiting)
        if index <= self._state.applied_index:
            # This node applied the entry before the proposal was submitted here, or another entry
            # has taken that index. The leader's own applier may be behind, so wait a moment before
            # the retry.
            waiting.retry_at = self._now() + self._jitter(BUSY_RETRY_S)
            return
        waiting.term = term
        waiting.index = index
        self._by_index[index] = proposal_id

    def on_refused(self, proposal_id: bytes, *, too_large: bool = False) -> None:
        """Schedule a retry of a proposal that is not known to be in the log.

        It was refused, or its delivery is uncertain. If it is `too_large`, fail it instead.
        """
        waiting = self._waiting.get(proposal_id)
        if waiting is None or waiting.index:
            return
        if too_large:
            # After a single attempt, no other node can have appended it.
            self._settle(waiting, _too_large(waiting, certain=waiting.attempts <= 1))
            return
        waiting.term = 0
        waiting.retry_at = self._now() + self._jitter(BUSY_RETRY_S)

    def on_not_appended(self, proposal_id: bytes, *, is_locked: bool) -> None:
        """Handle a peer's answer that it has not appended one attempt of this proposal."""
        if (waiting := self._waiting.get(proposal_id)) is not None and not waiting.index:
            waiting.attempts = max(waiting.attempts - 1, 0)
            (self.on_locked if is_locked else self.on_refused)(proposal_id)

    def on_locked(self, proposal_id: bytes) -> None:
        """Settle or retry a proposal that the leader has sent back because of another's lock."""
        waiting = self._waiting.get(proposal_id)
        if waiting is None or waiting.index:
            return
        if waiting.fail_if_locked and not waiting.was_sent:
            self._settle(waiting, NodeRefusal(Reason.LOCKED, "another transaction has a lock"))
        else:
            self.on_refused(proposal_id)

    def on_undelivered(self, proposal_id: bytes) -> None:
        """Schedule a retry of a proposal that the transport may or may not have delivered."""
        self.on_refused(proposal_id)

    def on_cut_off(self) -> None:
        """Schedule a retry of all proposals that the leader has not answered."""
        for waiting in self._waiting.values():
            if waiting.term:
                self.on_undelivered(waiting.proposal_id)

    def sweep(self) -> None:
        """Refuse the proposals whose deadline has passed, and send those whose retry is due."""
        now = self._now()
        for waiting in list(self._waiting.values()):
            if waiting.proposal_id not in self._waiting:
                continue  # Placing one proposal can release locks, and so place and settle others.
            if not self._waits_for_applier(waiting, now) and now >= waiting.deadline:
                self._settle(waiting, self._timeout_refusal(waiting))
            elif now >= waiting.retry_at and not self._is_placed(waiting):
                self._place(waiting)

    def _waits_for_applier(self, waiting: PendingProposal, now: float) -> bool:
        """Return whether a patient proposal has the applier to wait for, and tell its worker so."""
        if waiting.on_applying is None:
            return False
        committed = waiting.committed_at_deadline or self._state.commit_index
        if now >= waiting.deadline:
            waiting.committed_at_deadline = committed
        if self._state.applied_index >= committed:
            return False
        if now >= waiting.notice_at:
            if self._held_up() or self._state.problems[Kind.DISK_HANGS]:
                return False
            waiting.notice_at = now + NOTICE_S
            waiting.on_applying()
        return True

    def place(self, proposal_id: bytes) -> None:
        """Append or forward this proposal now, unless a leader has it."""
        waiting = self._waiting.get(proposal_id)
        if waiting is not None and not waiting.term:
            self._place(waiting)

    def place_unsent(self) -> None:
        """Append or forward all proposals that no leader has."""
        for waiting in [w for w in self._waiting.values() if not w.term]:
            if not waiting.term and waiting.proposal_id in self._waiting:  # See `sweep`.
                self._place(waiting)

    def fail_all(self, refusal: NodeRefusal) -> None:
        """Settle all proposals and refuse new ones, because this node has stopped applying."""
        self.closed = refusal
        for waiting in list(self._waiting.values()):
            result = NodeRefusal(Reason.UNCERTAIN, refusal.message) if waiting.was_sent else refusal
            self._settle(waiting, result)

    def _is_placed(self, waiting: PendingProposal) -> bool:
        """Return whether the present leader has appended it, so that no retry is needed."""
        return waiting.index > 0 and waiting.term == self._state.term

    def _place(self, waiting: PendingProposal) -> None:
        if not (self._open or waiting.internal):
            return
        state = self._state
        is_new = not (waiting.was_sent or waiting.internal)
        if is_new and (reason := state.problems.blocking(Blocks.WRITES)):
            self._settle(
                waiting, NodeRefusal(Reason.UNAVAILABLE, f"Nothing was written: {reason}.")
            )
            return
        leader = state.leader
        if leader is None or (is_new and state.problems[Kind.ASKS_FOR_OTHER_CLUSTERS]):
            return
        if is_new and self._held_up():
            # The write would be committed, but this node could not apply and confirm it. The worker
            # might then repeat it.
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
            # A held-back proposal is placed when the lock is released, so its retry can be late.
            timeout_s = ANSWER_RETRY_S if placement is NotAppended.HELD else BUSY_RETRY_S
            waiting.retry_at = self._now() + self._jitter(timeout_s)
        else:
            waiting.attempts += 1
            waiting.index, waiting.term = placement
            self._by_index[waiting.index] = waiting.proposal_id

    def _on_displaced(self, proposal_id: bytes, index: int) -> None:
        """Resend a proposal whose index went to another entry after a change of leader."""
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
                # One failing callback must not keep the other workers from their results.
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
        reason = (
            "no leader is known, so most likely no majority of the nodes can be reached"
            if self._state.leader is None
            else "the cluster has not formed yet"
            if not self._open
            else locked
            or self._state.problems[Kind.ASKS_FOR_OTHER_CLUSTERS]
            or "the leader was busy"
        )
        return NodeRefusal(Reason.UNAVAILABLE, f"Nothing was written: {reason}.")

    def _jitter(self, shortest: float) -> float:
        return shortest * (1.0 + self._rng.random())


def _too_large(waiting: PendingProposal, *, certain: bool) -> NodeRefusal:
    """Return the refusal of a proposal that is too large for the leader.

    It is not `certain` if another node was asked before, since that node may have a higher limit.
    """
    size = len(waiting.command)
    if certain:
        return NodeRefusal(
            Reason.TOO_LARGE,
            f"The transaction has {size} bytes, more than TRANSACTION_BYTES_MAX. Nothing was "
            "written. Split it into several.",
        )
    return NodeRefusal(
        Reason.UNCERTAIN,
        f"The transaction is {size} bytes long, too large for the present leader, but another "
        "node was asked before: it may or may not have been made. Have "
        "RAFTDJANGO['TRANSACTION_BYTES_MAX'] the same on all nodes.",
    )
