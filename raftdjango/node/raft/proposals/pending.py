"""Tracks this node's own proposals and retries them until they have been applied locally.

A proposal may be appended more than once, either by this node or by the leaders it was forwarded
to. The applier deduplicates entries by proposal id, so an unnecessary retry is cheap. However, the
error that is reported at the deadline must be accurate: `UNAVAILABLE` if the proposal was
definitely not appended, and `UNCERTAIN` otherwise.

A large migration can keep the applier busy for minutes. A proposal with an `on_applying` callback
therefore stays pending past its deadline, until this node has applied all entries that were
committed at the deadline. The proposal may be among those entries.

A pending proposal occupies only a dictionary entry, not a thread.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import IntEnum
from typing import TYPE_CHECKING

from raftdjango.backends.node_client import proposal_ids
from raftdjango.formats.entries import Command, encode_command
from raftdjango.formats.wire import application_pb2
from raftdjango.formats.wire.legacy_texts import NOTHING_WRITTEN
from raftdjango.formats.wire.peer_pb2 import ForwardResponse
from raftdjango.formats.wire.placement import NotAppended, Placement
from raftdjango.node.limits import WAITING_BYTES_MAX, WAITING_PROPOSALS_MAX
from raftdjango.node.problems import Blocks, ProblemKind, sentence

if TYPE_CHECKING:
    from raftdjango.formats.entries import Body
    from raftdjango.node.applier import Applied
    from raftdjango.node.database.applier_runner import AppliedBatch
    from raftdjango.node.raft.state import GroupState

logger = logging.getLogger("raftdjango.node")

SWEEP_INTERVAL_S = 0.05
"""Interval between checks for expired deadlines and due retries."""
BUSY_RETRY_DELAY_S = 0.05
"""Minimum delay before a rejected proposal is retried. Jitter adds up to 100%."""
RESPONSE_TIMEOUT_S = 1.0
"""Minimum time to wait for the leader's response before a proposal is retried. Jitter adds up
to 100%."""
RESPONSE_TIMEOUT_S_MAX = 4.0
"""The response timeout doubles up to this limit each time it expires, because a duplicate adds to
the load of a slow leader. A broken connection or a new leader causes an earlier retry."""
FORWARD_BYTES_PER_S = 4 * 1024 * 1024
"""Assumed transfer rate to the leader, used to extend the response timeout for large commands."""
PROGRESS_NOTICE_INTERVAL_S = 0.25
"""Interval between progress notices to a client that is waiting for the applier."""
INTERNAL_TIMEOUT_S = 10.0
"""Timeout for the node's own proposals. The caller proposes the command again if necessary."""

NO_LEADER_MESSAGE = "No leader is known, probably because a majority of the nodes is unreachable."
NOT_FORMED_MESSAGE = "The cluster has not formed yet."


class FailureReason(IntEnum):
    """The reasons why a request can fail. The values are the application socket's error codes."""

    UNAVAILABLE = application_pb2.ErrorResponse.UNAVAILABLE
    UNCERTAIN = application_pb2.ErrorResponse.UNCERTAIN
    TOO_LARGE = application_pb2.ErrorResponse.TOO_LARGE
    BUSY = application_pb2.ErrorResponse.BUSY
    STOPPING = application_pb2.ErrorResponse.STOPPING
    STOPPED_APPLYING = application_pb2.ErrorResponse.STOPPED_APPLYING
    NOT_POSSIBLE = application_pb2.ErrorResponse.NOT_POSSIBLE
    LOCKED = application_pb2.ErrorResponse.LOCKED


@dataclass(frozen=True, slots=True)
class RequestFailure:
    """The result of a request that the node could not complete, for example after a timeout."""

    reason: FailureReason
    message: str


ProposalCallback = Callable[["Applied | RequestFailure"], None]
"""A callback that is called once, on the event loop, with the result of a proposal."""


def nothing_written(reason: str) -> str:
    """Return the error message for a write that definitely did not happen."""
    return NOTHING_WRITTEN + sentence(reason)


def describe_sqlite_lock(holder: str) -> str:
    """Return a message that names the process holding SQLite's write lock."""
    return f"The local database's write lock is held by {holder}."


@dataclass(slots=True, eq=False)
class PendingProposal:
    """A proposal that has no result yet.

    Invariant: if `index` is nonzero, then `term` is nonzero and `was_sent` is true.
    """

    proposal_id: bytes
    command: bytes
    deadline: float
    callbacks: list[ProposalCallback] = field(default_factory=list)
    internal: bool = False
    """Whether the proposal comes from the node itself rather than from an application process."""
    fail_if_locked: bool = False
    """Whether to fail instead of retrying when another transaction's lock blocks the proposal."""
    attempts: int = 0
    """The number of attempts to append or forward the proposal, excluding known failures."""
    term: int = 0
    """The term in which the proposal was last appended or forwarded, or 0 if the proposal is not
    known to have reached a leader."""
    index: int = 0
    """The index at which the leader of `term` appended the proposal, or 0 if unknown."""
    retry_at: float = 0.0
    response_timeout_s: float = RESPONSE_TIMEOUT_S
    on_applying: Callable[[], None] | None = None
    """Notifies the client that the applier is still working. None if the client does not want to
    wait for the applier beyond the deadline."""
    next_notice_at: float = 0.0
    commit_index_at_deadline: int = 0
    """The commit index at the time the deadline passed, or 0 until then. Only recorded for a
    proposal that has an `on_applying` callback."""

    @property
    def was_sent(self) -> bool:
        """Whether a leader may have appended the proposal, making the outcome uncertain."""
        return self.attempts > 0


class Proposals:
    """This node's pending proposals. Use this class only on the event loop.

    The constructor accepts these callbacks:

    * `append(proposal_id, command)` appends a proposal to the log while this node is the leader.
    * `forward(leader, proposal_id, command)` sends a proposal to the leader. Delivery is not
      guaranteed.
    * `sqlite_lock_holder()` returns the name of the process that is blocking the applier, or "".
    """

    def __init__(
        self,
        state: GroupState,
        *,
        append: Callable[[bytes, bytes], Placement],
        forward: Callable[[str, bytes, bytes], None],
        sqlite_lock_holder: Callable[[], str],
        rng: random.Random | None = None,
    ) -> None:
        self._state = state
        self._append = append
        self._forward = forward
        self._sqlite_lock_holder = sqlite_lock_holder
        self._now = state.now
        self._rng = rng or random.Random()  # noqa: S311 - only used for jitter
        self._pending: dict[bytes, PendingProposal] = {}
        self._ids_by_index: dict[int, bytes] = {}
        self._internal_ids_by_body: dict[Body, bytes] = {}
        """The proposal id of each pending command that was passed to `submit_internal`."""
        self._waiting_bytes = 0
        self._applied_term = 0
        self._is_open = False
        self.close_failure: RequestFailure | None = None
        """The failure that is returned for new proposals, or None while the node accepts them."""

    def __len__(self) -> int:
        return len(self._pending)

    def __contains__(self, proposal_id: bytes) -> bool:
        return proposal_id in self._pending

    @property
    def waiting_bytes(self) -> int:
        """The total size of the pending commands."""
        return self._waiting_bytes

    def open(self) -> None:
        """Start sending the application's proposals. Call this once the cluster has formed."""
        if not self._is_open:
            self._is_open = True
            self.dispatch_unsent()

    def close(self, failure: RequestFailure) -> None:
        """Fail new and unsent proposals. Proposals that were already sent remain pending."""
        self.close_failure = failure
        unsent = [proposal for proposal in self._pending.values() if not proposal.was_sent]
        for proposal in unsent:
            self._settle(proposal, failure)

    def submit(
        self,
        proposal_id: bytes,
        command: bytes,
        *,
        deadline: float,
        on_settled: ProposalCallback,
        internal: bool = False,
        fail_if_locked: bool = False,
        on_applying: Callable[[], None] | None = None,
    ) -> None:
        """Accept a proposal and call `on_settled` with its result, possibly before returning.

        The id may already be pending if the client has reconnected and resent its request. In
        that case, add the callback to the existing proposal and keep the later deadline.

        An `internal` proposal does not wait for the cluster to form. If `on_applying` is given, the
        proposal waits for a busy applier even after its deadline.
        """
        if proposal := self._pending.get(proposal_id):
            proposal.callbacks.append(on_settled)
            proposal.deadline = max(proposal.deadline, deadline)
            proposal.on_applying = on_applying
            proposal.commit_index_at_deadline = 0
            return
        if self.close_failure is not None:
            on_settled(self.close_failure)
            return
        is_full = len(self._pending) >= WAITING_PROPOSALS_MAX
        if is_full or (self._pending and self._waiting_bytes + len(command) > WAITING_BYTES_MAX):
            message = f"The proposal queue is full ({len(self._pending)} pending)."
            on_settled(RequestFailure(FailureReason.BUSY, message))
            return
        proposal = PendingProposal(
            proposal_id,
            command,
            deadline,
            callbacks=[on_settled],
            internal=internal,
            fail_if_locked=fail_if_locked,
            on_applying=on_applying,
            next_notice_at=self._now() + PROGRESS_NOTICE_INTERVAL_S,
        )
        self._pending[proposal_id] = proposal
        self._waiting_bytes += len(command)
        self._state.ticker.wake()
        self._dispatch(proposal)

    def submit_internal(self, body: Body, on_settled: ProposalCallback | None = None) -> None:
        """Propose a command on behalf of the node itself, unless an equal command is pending.

        The command has no expiry time because it is safe to apply more than once.
        """
        if body in self._internal_ids_by_body and on_settled is None:
            return
        proposal_id = self._internal_ids_by_body.setdefault(body, proposal_ids.next())

        def finish(result: Applied | RequestFailure) -> None:
            self._internal_ids_by_body.pop(body, None)
            if on_settled is not None:
                on_settled(result)

        command = encode_command(Command(proposal_id, expires_at_ms=0, body=body))
        deadline = self._now() + INTERNAL_TIMEOUT_S
        self.submit(proposal_id, command, deadline=deadline, on_settled=finish, internal=True)

    def on_leader(self) -> None:
        """Dispatch the unsent proposals after a change of leader or term.

        Proposals that the previous leader may have appended are retried only after a delay. Each
        such proposal is either in the new leader's log or lost, and its outcome is known once the
        new leader's first entry is applied. An immediate retry would almost always create a
        duplicate entry.
        """
        now = self._now()
        for proposal in self._pending.values():
            if proposal.term and not self._is_appended(proposal):
                proposal.retry_at = max(proposal.retry_at, now + self._jitter(RESPONSE_TIMEOUT_S))
        self.dispatch_unsent()

    def on_applied(self, batch: AppliedBatch) -> None:
        """Settle the proposals in an applied batch, and resend any proposals that were lost."""
        pending = self._pending
        ids_by_index = self._ids_by_index
        for applied in batch.applied:
            proposal_id = applied.proposal_id
            if proposal_id is not None and proposal_id in pending:
                self._settle(pending[proposal_id], applied)
            expected_id = ids_by_index.pop(applied.index, None)
            if expected_id is not None and expected_id != proposal_id:
                self._on_overwritten(expected_id, applied.index)
        if batch.last_term > self._applied_term:
            self._applied_term = batch.last_term
            for proposal in list(pending.values()):
                if 0 < proposal.term < batch.last_term:
                    self._clear_position(proposal)
                    self._dispatch(proposal)

    def on_forward_response(self, response: ForwardResponse) -> None:
        """Handle a peer's response to a proposal that this node forwarded."""
        if response.result == ForwardResponse.ACCEPTED:
            self.on_accepted(response.proposal_id, response.term, response.index)
        elif response.result == ForwardResponse.TOO_LARGE:
            self.on_attempt_failed(response.proposal_id, too_large=True)
        else:
            is_locked = response.result == ForwardResponse.LOCKED
            self.on_not_appended(response.proposal_id, is_locked=is_locked)

    def on_accepted(self, proposal_id: bytes, term: int, index: int) -> None:
        """Record that the leader of `term` has appended the proposal at `index`."""
        proposal = self._pending.get(proposal_id)
        if proposal is None or term < proposal.term:
            return
        self._clear_position(proposal)
        if index <= self._state.applied_index:
            # Either this node applied the entry before the proposal was submitted here, or another
            # entry has replaced it. Delay the retry, because the leader's applier may be behind.
            proposal.retry_at = self._now() + self._jitter(BUSY_RETRY_DELAY_S)
            return
        proposal.term = term
        proposal.index = index
        self._ids_by_index[index] = proposal_id

    def on_attempt_failed(self, proposal_id: bytes, *, too_large: bool = False) -> None:
        """Schedule a retry of a proposal that was rejected or may not have been delivered.

        If `too_large` is true, fail the proposal instead. Do nothing if the proposal is known to be
        in the log.
        """
        proposal = self._pending.get(proposal_id)
        if proposal is None or proposal.index:
            return
        if too_large:
            # If this was the only attempt, no other node can have appended the proposal.
            self._settle(proposal, _too_large_failure(proposal, is_certain=proposal.attempts <= 1))
            return
        proposal.term = 0
        proposal.retry_at = self._now() + self._jitter(BUSY_RETRY_DELAY_S)

    def on_not_appended(self, proposal_id: bytes, *, is_locked: bool) -> None:
        """Handle a peer's response that a forwarded proposal was definitely not appended."""
        proposal = self._pending.get(proposal_id)
        if proposal is None or proposal.index:
            return
        proposal.attempts = max(proposal.attempts - 1, 0)
        if is_locked:
            self.on_locked(proposal_id)
        else:
            self.on_attempt_failed(proposal_id)

    def on_locked(self, proposal_id: bytes) -> None:
        """Fail or retry a proposal that was rejected because of another transaction's lock."""
        proposal = self._pending.get(proposal_id)
        if proposal is None or proposal.index:
            return
        if proposal.fail_if_locked and not proposal.was_sent:
            failure = RequestFailure(FailureReason.LOCKED, "Another transaction holds a lock.")
            self._settle(proposal, failure)
        else:
            self.on_attempt_failed(proposal_id)

    def on_undelivered(self, proposal_id: bytes) -> None:
        """Schedule a retry of a proposal that the transport may not have delivered."""
        self.on_attempt_failed(proposal_id)

    def on_leader_unreachable(self) -> None:
        """Schedule a retry of all unacknowledged proposals after losing contact with the leader."""
        for proposal in self._pending.values():
            if proposal.term:
                self.on_undelivered(proposal.proposal_id)

    def sweep(self) -> None:
        """Fail the proposals whose deadline has passed, and dispatch the retries that are due."""
        now = self._now()
        for proposal in list(self._pending.values()):
            # Dispatching one proposal can release locks, which may settle other proposals.
            if proposal.proposal_id not in self._pending:
                continue
            if not self._is_waiting_for_applier(proposal, now) and now >= proposal.deadline:
                self._settle(proposal, self._timeout_failure(proposal))
            elif now >= proposal.retry_at and not self._is_appended(proposal):
                self._dispatch(proposal)

    def _is_waiting_for_applier(self, proposal: PendingProposal, now: float) -> bool:
        """Return whether the proposal should keep waiting for the applier, despite its deadline.

        While the proposal waits, periodically notify its client.
        """
        if proposal.on_applying is None:
            return False
        target_index = proposal.commit_index_at_deadline or self._state.commit_index
        if now >= proposal.deadline:
            proposal.commit_index_at_deadline = target_index
        if self._state.applied_index >= target_index:
            return False
        if now >= proposal.next_notice_at:
            if self._sqlite_lock_holder() or self._state.problems[ProblemKind.DISK_HANGS]:
                return False
            proposal.next_notice_at = now + PROGRESS_NOTICE_INTERVAL_S
            proposal.on_applying()
        return True

    def dispatch(self, proposal_id: bytes) -> None:
        """Append or forward a proposal now, unless a leader already has it."""
        proposal = self._pending.get(proposal_id)
        if proposal is not None and not proposal.term:
            self._dispatch(proposal)

    def dispatch_unsent(self) -> None:
        """Append or forward every proposal that is not known to have reached a leader."""
        unsent = [proposal for proposal in self._pending.values() if not proposal.term]
        for proposal in unsent:
            # Check again, because dispatching one proposal can dispatch or settle other proposals.
            if not proposal.term and proposal.proposal_id in self._pending:
                self._dispatch(proposal)

    def fail_all(self, failure: RequestFailure) -> None:
        """Fail all pending and future proposals because this node is out of service."""
        self.close_failure = failure
        for proposal in list(self._pending.values()):
            if proposal.was_sent:
                self._settle(proposal, RequestFailure(FailureReason.UNCERTAIN, failure.message))
            else:
                self._settle(proposal, failure)

    def _is_appended(self, proposal: PendingProposal) -> bool:
        """Return whether the current leader has already appended the proposal."""
        return proposal.index > 0 and proposal.term == self._state.term

    def _dispatch(self, proposal: PendingProposal) -> None:
        """Append or forward the proposal if possible. Fail it if new writes are blocked."""
        if not self._is_open and not proposal.internal:
            return
        state = self._state
        is_new_write = not proposal.was_sent and not proposal.internal
        if is_new_write and (reason := state.problems.blocking(Blocks.WRITES)):
            failure = RequestFailure(FailureReason.UNAVAILABLE, nothing_written(reason))
            self._settle(proposal, failure)
            return
        leader = state.leader
        if leader is None or (is_new_write and self._must_defer_new_writes()):
            return
        if leader == state.node_id:
            self._on_append_result(proposal, self._append(proposal.proposal_id, proposal.command))
            return
        self._forward_to(leader, proposal)

    def _forward_to(self, leader: str, proposal: PendingProposal) -> None:
        term = self._state.term
        if proposal.term == term:  # This leader has not responded to the previous attempt.
            doubled_s = 2 * proposal.response_timeout_s
            proposal.response_timeout_s = min(doubled_s, RESPONSE_TIMEOUT_S_MAX)
        else:
            proposal.response_timeout_s = RESPONSE_TIMEOUT_S
        proposal.attempts += 1
        proposal.term = term
        proposal.index = 0
        timeout_s = proposal.response_timeout_s + len(proposal.command) / FORWARD_BYTES_PER_S
        proposal.retry_at = self._now() + self._jitter(timeout_s)
        self._forward(leader, proposal.proposal_id, proposal.command)

    def _must_defer_new_writes(self) -> bool:
        if self._state.problems[ProblemKind.ASKS_FOR_OTHER_CLUSTERS]:
            return True
        # While another process blocks the applier, a write would be committed but this node could
        # not apply or confirm it. The application might then repeat the write.
        return bool(self._sqlite_lock_holder())

    def _on_append_result(self, proposal: PendingProposal, placement: Placement) -> None:
        if placement is NotAppended.TOO_LARGE:
            self._settle(proposal, _too_large_failure(proposal, is_certain=not proposal.was_sent))
        elif placement is NotAppended.LOCKED:
            self.on_locked(proposal.proposal_id)
        elif isinstance(placement, NotAppended):
            proposal.term = 0
            proposal.index = 0
            # A held proposal is dispatched when the lock is released, so its timed retry is only a
            # fallback and can use a longer delay.
            delay_s = RESPONSE_TIMEOUT_S if placement is NotAppended.HELD else BUSY_RETRY_DELAY_S
            proposal.retry_at = self._now() + self._jitter(delay_s)
        else:
            proposal.attempts += 1
            proposal.index, proposal.term = placement
            self._ids_by_index[proposal.index] = proposal.proposal_id

    def _on_overwritten(self, proposal_id: bytes, index: int) -> None:
        """Resend a proposal whose entry was overwritten after a change of leader."""
        proposal = self._pending.get(proposal_id)
        if proposal is not None and proposal.index == index:
            proposal.index = 0
            proposal.term = 0
            self._dispatch(proposal)

    def _clear_position(self, proposal: PendingProposal) -> None:
        if self._ids_by_index.get(proposal.index) == proposal.proposal_id:
            del self._ids_by_index[proposal.index]
        proposal.index = 0
        proposal.term = 0

    def _settle(self, proposal: PendingProposal, result: Applied | RequestFailure) -> None:
        del self._pending[proposal.proposal_id]
        if self._ids_by_index.get(proposal.index) == proposal.proposal_id:
            del self._ids_by_index[proposal.index]
        self._waiting_bytes -= len(proposal.command)
        for callback in proposal.callbacks:
            try:
                callback(result)
            except Exception:
                # An error in one callback must not prevent other clients from receiving results.
                logger.exception("Could not deliver the result of a proposal.")

    def _timeout_failure(self, proposal: PendingProposal) -> RequestFailure:
        lock_holder = self._sqlite_lock_holder()
        if not proposal.was_sent:
            cause = self._describe_timeout_cause(lock_holder)
            return RequestFailure(FailureReason.UNAVAILABLE, nothing_written(cause))
        message = (
            f"Node {self._state.node_id} submitted the write but timed out waiting for the result."
        )
        if lock_holder:
            message += f" {describe_sqlite_lock(lock_holder)}"
        return RequestFailure(FailureReason.UNCERTAIN, message)

    def _describe_timeout_cause(self, lock_holder: str) -> str:
        """Return the reason why a proposal was not appended before its deadline."""
        if self._state.leader is None:
            return NO_LEADER_MESSAGE
        if not self._is_open:
            return NOT_FORMED_MESSAGE
        if lock_holder:
            return describe_sqlite_lock(lock_holder)
        return self._state.problems[ProblemKind.ASKS_FOR_OTHER_CLUSTERS] or "The leader was busy."

    def _jitter(self, minimum_s: float) -> float:
        return minimum_s * (1.0 + self._rng.random())


def _too_large_failure(proposal: PendingProposal, *, is_certain: bool) -> RequestFailure:
    """Return the failure for a proposal that exceeds the leader's size limit.

    The outcome is not certain if the proposal was previously sent to another node, because that
    node may have a higher limit.
    """
    size = len(proposal.command)
    if is_certain:
        return RequestFailure(
            FailureReason.TOO_LARGE,
            f"The transaction is {size} bytes, which exceeds TRANSACTION_BYTES_MAX. Nothing was "
            "written. Split it into smaller transactions.",
        )
    return RequestFailure(
        FailureReason.UNCERTAIN,
        f"The transaction is {size} bytes, which exceeds the current leader's limit. An earlier "
        "attempt was sent to another node, which may have a higher limit. Set "
        "RAFTDJANGO['TRANSACTION_BYTES_MAX'] to the same value on all nodes.",
    )
