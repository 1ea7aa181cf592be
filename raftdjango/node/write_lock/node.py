"""A node's side of locking: requests locks from the leader for local application processes.

The node repeats each request until the leader responds, and periodically confirms the locks that
are held. As a result, a lost message, a crashed process or a change of leader can only delay a
lock or release the write lock early. A grant includes a log index, and the node passes the grant on
to the application process once this machine has applied the log up to that index. If this node and
the leader form a quorum, a grant of the write lock also proves that the local data is current (see
docs/internals/read-index.md).

Row locks also depend on heartbeats from their application process, so that a paused process loses
them. The node renews them by reporting them again. It may also forget a transaction that is still
running, for example in a restart. The leader then keeps the row locks, and the process restores
the node's record with its next heartbeat.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Protocol

from raftdjango.formats.wire.application_pb2 import LockState
from raftdjango.formats.wire.lock_limits import (
    LOCK_BYTES_MAX,
    LOCKING_TRANSACTIONS_MAX,
    ROW_LOCK_TIMEOUT_S,
)
from raftdjango.formats.wire.peer_pb2 import LockMessage
from raftdjango.node.write_lock.drain import Drain
from raftdjango.node.write_lock.fairness import LockFairness
from raftdjango.node.write_lock.leader import SILENCE_TIMEOUT_S, LockManager, LockManagerHost

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftdjango.formats.wire.application_pb2 import KeepLock, LockRequest

RESEND_INTERVAL_S = 0.25
"""Interval for resending messages to the leader, and for responding to a waiting client."""
RENEWAL_INTERVAL_S = 0.4
"""Minimum time between two renewals of row locks. Each regular heartbeat causes a renewal."""
LAG_MAX = 256
"""A node does not request the write lock while it has more than this many unapplied entries.

All other writers would have to wait for the node to catch up.
"""
CONTENTION_EXPIRY_S = 0.5
"""How long a node considers the write lock contended after a WANTED message from the leader."""
APPLIER_BLOCKED_S_MAX = 2.0
"""The lock holder is told if it blocks the local applier for this long.

The node must enforce this itself, because entries that change no rows don't make the leader send
WANTED.
"""
REQUEST_NUMBER_MAX = 2**31
"""Request numbers wrap around after this value, because they are sent in a 32-bit field."""
NO_LEADER = "No leader is known, probably because a majority of the nodes is unreachable."
_LEADER_MESSAGE_KINDS = (
    LockMessage.GRANTED,
    LockMessage.WAITING,
    LockMessage.DENIED,
    LockMessage.LOST,
    LockMessage.WANTED,
    LockMessage.ROWS_TAKEN,
)

ReplyCallback = Callable[[LockState], None]


class LocksHost(LockManagerHost, Protocol):
    """Gives `Locks` access to its node's Raft state and transport."""

    @property
    def node_id(self) -> str:
        """This node's member id."""

    @property
    def leader(self) -> str | None:
        """The leader's member id, or None if the leader is unknown."""

    @property
    def voters(self) -> Iterable[str]:
        """The ids of the members that can become the leader."""

    @property
    def applied_index(self) -> int:
        """The index of the last entry that has been applied to the local database."""

    @property
    def has_caught_up(self) -> bool:
        """Whether this node has finished its initial catch-up with the leader."""

    @property
    def commit_index(self) -> int:
        """The index of the last entry that this node knows to be committed."""

    def is_read_index(self, index: int) -> bool:
        """Return whether the index in the leader's grant proves that the local data is current."""

    def sqlite_lock_holder(self) -> str:
        """Describe the process that is blocking the applier, or return "" if there is none."""

    def send_lock_message(self, to: str, message: LockMessage) -> None:
        """Send a message to another node. Delivery is not guaranteed."""


@dataclass(slots=True, eq=False)
class _PendingRequest:
    """A client's lock request that has been neither granted nor abandoned."""

    params: LockRequest
    reply: ReplyCallback | None
    """The callback that responds to the client, or None between two of the client's polls."""
    reply_deadline: float
    progress_at: float
    """The last time that the leader or the applier made progress on this request."""
    number: int = 0
    """The number under which the request was sent to the leader, or 0 if it has not been sent."""
    required_index: int = 0
    """The log index that this node must apply before it sends the request."""
    waiting_message: LockMessage | None = None
    """The leader's latest WAITING message, which confirms that the request is queued."""
    grant: LockMessage | None = None
    granted_at: float = 0.0

    def is_polled_by(self, params: LockRequest) -> bool:
        """Return whether `params` is a poll for this request rather than a new request.

        Switching from NOWAIT to WAIT starts a new request, unless the lock is already granted.
        """
        is_same = self.grant is not None or params.wait_policy == self.params.wait_policy
        return self.reply is None and not params.rows and is_same

    def has_timed_out(self, now: float) -> bool:
        """Return whether the request has expired, stalled or been abandoned by its client."""
        stall_timeout_ms = self.params.stall_timeout_ms
        if not stall_timeout_ms:
            return now >= self.reply_deadline
        if now - self.progress_at >= stall_timeout_ms / 1000:
            return True
        return self.reply is None and now >= self.reply_deadline + SILENCE_TIMEOUT_S

    def depends_on_applier(self, *, is_backing_off: bool) -> bool:
        """Return whether the request should be reconsidered when more entries are applied."""
        # During a backoff, leave unsent requests to `sweep`, which preserves their arrival order.
        return self.grant is not None or not (self.number or is_backing_off)

    @property
    def waits_for_rows(self) -> bool:
        """Whether the request is for rows, or for the write lock of a commit that needs rows."""
        waiting = self.waiting_message
        return bool(self.params.rows or (waiting is not None and waiting.unavailable_positions))

    def reset(self) -> None:
        """Mark the request as unsent, so that it is sent again under a new number."""
        self.number = 0
        self.grant = None
        self.waiting_message = None


@dataclass(slots=True, eq=False)
class _Transaction:
    """A node's record of a local transaction that holds or waits for locks."""

    request: _PendingRequest | None = None
    write_lock_report: LockMessage | None = None
    """The RECLAIM message to send to a new leader, or None if the write lock is not held."""
    row_lock_reports: list[LockMessage] = field(default_factory=list)
    """The RECLAIM messages that report the row locks to a new leader."""
    unannounced_reports: list[LockMessage] = field(default_factory=list)
    """The subset of `row_lock_reports` that has not been sent to the other voters."""
    is_announced: bool = False
    """Whether other voters may know of the row locks, and must therefore learn of their end."""
    claims_rows: bool = False
    """Whether the process relies on row locks, even if this node has no record of them."""
    rows_held_since: float = 0.0
    rows_renewed_at: float = 0.0
    """The time at which the leader's time limit for the row locks was last restarted."""
    has_lost_rows: bool = False
    """Whether another transaction may have taken some of the rows since the latest grant."""
    others_requested_rows: bool = False
    """Whether other transactions have requested row locks.

    If so, this transaction can no longer lock rows without waiting for the leader's response.
    """
    released_up_to: int = 0
    """The request number up to which every grant of the write lock has been released."""
    keep_alive_timeout_s: float = 0.0
    """Maximum time between keep-alives while the write lock is contended. 0 means no limit."""
    keep_alive_at: float = 0.0
    caught_up_at: float = 0.0
    """The last time that a keep-alive arrived while this node had no entries left to apply."""
    contended_at: float = float("-inf")
    waiter_holds_other_write_lock: bool = False
    waiter_holds_yielded_rows: bool = False
    waits_for_rows: bool = False
    """Whether the transaction's thread waits for rows in another database."""
    confirmed_at: float = float("-inf")
    asleep_until: float = float("-inf")
    """Sweeps skip the transaction until this time, because it is queued for row locks."""

    @property
    def holds_locks(self) -> bool:
        return self.write_lock_report is not None or bool(self.row_lock_reports)

    @property
    def blocks_applier(self) -> bool:
        """Whether the holder's writes keep this machine's applier, and so its reads, waiting."""
        return self.keep_alive_at - self.caught_up_at > APPLIER_BLOCKED_S_MAX

    def holds_unexpired_locks(self, now: float) -> bool:
        """Return whether any lock is still valid, even if the leader's notice has not arrived."""
        if self.write_lock_report is not None or self.request is not None:
            return self.holds_locks
        return self.holds_locks and now - self.rows_renewed_at < ROW_LOCK_TIMEOUT_S

    def add_row_locks(self, report: LockMessage, now: float) -> None:
        """Record that a request for rows has been granted."""
        if not self.row_lock_reports:
            self.rows_held_since = now
        self.row_lock_reports.append(report)
        self.unannounced_reports.append(report)
        self.claims_rows = True
        self.rows_renewed_at = now
        self.has_lost_rows = False

    @property
    def can_lock_rows_locally(self) -> bool:
        """Whether the transaction may lock rows without waiting for the leader's response."""
        return (
            self.write_lock_report is not None
            and self.write_lock_report.may_lock_rows_locally
            and not self.others_requested_rows
        )

    def was_ended_by_entry(self, index: int) -> bool:
        """Return whether the leader released all locks when it appended the commit at `index`.

        A leader keeps the rows of a proposal that may conflict, but this cannot apply to a holder
        whose entry directly follows its grant. The holder can no longer lock rows locally once it
        has lost the lock, or reported it to a new leader.
        """
        report = self.write_lock_report
        return report is not None and index == report.index + 1 and self.can_lock_rows_locally


class Locks:
    """The locks that this machine's application processes hold or wait for in one group."""

    def __init__(
        self, host: LocksHost, *, election_timeout_s: float, drain: Drain | None = None
    ) -> None:
        self._host = host
        self.fairness = LockFairness(
            default_grant_timeout_s=max(election_timeout_s / 2, RESEND_INTERVAL_S)
        )
        self._transaction_by_token: dict[bytes, _Transaction] = {}
        self._awaiting_apply: set[bytes] = set()
        """The tokens of the requests that may advance when more entries are applied."""
        self._granted_at_by_token: dict[bytes, float] = {}
        """The time at which each transaction that may hold the write lock received it."""
        self._rows_ended_at: OrderedDict[bytes, float] = OrderedDict()
        """The recent times at which row locks were released or lost. They cannot be restored."""
        # The leader may remember a transaction's last request from before a restart of this node,
        # and must not mistake a new request for it.
        self._last_request_number = int(1000 * host.now()) % (REQUEST_NUMBER_MAX // 2)
        self._has_leader = False
        self._last_leader: str | None = None
        self._leader_since = host.now()
        self.is_report_acknowledged = False
        """Whether the leader has acknowledged this node's lock report with WELCOME."""
        self._ready_sent_at = 0.0
        self._drain = drain or Drain()
        self.manager = LockManager(host, self._send, election_timeout_s)

    def __contains__(self, token: bytes) -> bool:
        return token in self._transaction_by_token

    @property
    def is_idle(self) -> bool:
        """Whether `sweep` has no messages to resend and no time limits to enforce."""
        return (
            self.is_report_acknowledged and not self._transaction_by_token and not len(self.manager)
        )

    @property
    def is_held_here(self) -> bool:
        """Whether an application process on this machine holds the write lock."""
        return self.is_held_by(self._granted_at_by_token)

    def is_held_by(self, tokens: Iterable[bytes]) -> bool:
        """Return whether any of the given transactions holds the write lock."""
        transactions = map(self._transaction_by_token.get, tokens)
        return any(transaction and transaction.write_lock_report for transaction in transactions)

    # -- Requests from application processes -----------------------------------------------------

    def acquire(self, params: LockRequest, *, deadline: float, reply: ReplyCallback) -> None:
        """Request row locks, or the write lock if `params` has no rows.

        The `answered` callback is called once, with the response.

        A request with `stall_timeout_ms` receives a response within `RESEND_INTERVAL_S`. If the
        lock has not been granted by then, the request stays queued and the client polls again.
        """
        token = params.proposal_id
        now = self._host.now()
        if reason := self._describe_exceeded_limit(token, params.rows):
            reply(LockState(reason=reason))
            return
        if self._last_request_number >= REQUEST_NUMBER_MAX and not self._transaction_by_token:
            self._last_request_number = 0
        transaction = self._transaction_by_token.setdefault(token, _Transaction())
        transaction.claims_rows |= params.holds_rows
        transaction.is_announced |= params.holds_rows and not transaction.row_lock_reports
        if params.rows and transaction.can_lock_rows_locally:
            report = LockMessage(
                token=token, kind=LockMessage.RECLAIM, rows=params.rows, holder=params.holder
            )
            transaction.add_row_locks(report, now)
            self._send_to_leader(report)
            reply(LockState(granted=True))
            return
        reply_deadline = now + RESEND_INTERVAL_S if params.stall_timeout_ms else deadline
        request = transaction.request
        if request is not None and request.is_polled_by(params):
            request.params = params
            request.reply = reply
            request.reply_deadline = reply_deadline
        else:
            request = _PendingRequest(
                params, reply=reply, reply_deadline=reply_deadline, progress_at=now
            )
            self._replace_request(transaction, request)
        self._advance(token, transaction, request)

    def _describe_exceeded_limit(self, token: bytes, rows: bytes) -> str | None:
        if len(rows) > LOCK_BYTES_MAX:
            return (
                f"The keys of the rows to lock need {len(rows):,} bytes, but the limit is "
                f"{LOCK_BYTES_MAX:,}. Lock fewer rows in one query."
            )
        is_new = token not in self._transaction_by_token
        if is_new and len(self._transaction_by_token) >= LOCKING_TRANSACTIONS_MAX:
            return "Too many transactions are waiting for locks."
        return None

    def _replace_request(self, transaction: _Transaction, request: _PendingRequest) -> None:
        """Make `request` the transaction's pending request, and cancel the previous request."""
        previous = transaction.request
        if previous is not None and previous.reply is not None:
            previous.reply(LockState(reason="The transaction has requested another lock."))
        if not request.params.rows:
            self._drop_write_lock(transaction)
        # Reads don't need a majority. If the transaction can begin without the lock, the time
        # already spent without a leader therefore counts toward its timeout.
        if request.params.optional and self._host.leader is None:
            request.progress_at = self._leader_since
        transaction.request = request

    def _drop_write_lock(self, transaction: _Transaction) -> None:
        transaction.write_lock_report = None
        transaction.waits_for_rows = False
        transaction.released_up_to = self._last_request_number

    def keep_alive(self, token: bytes, *, waits_for_rows: bool = False) -> LockState:
        """Record a keep-alive from a transaction, and return the state of its locks."""
        transaction = self._transaction_by_token.get(token)
        if transaction is None:
            return LockState(row_grant_count=0)
        if transaction.row_lock_reports:
            self._renew_rows(token, transaction)
        if transaction.holds_locks and waits_for_rows != transaction.waits_for_rows:
            transaction.waits_for_rows = waits_for_rows
            self._send_hold(token, transaction, waiting_request_number=0)
        row_grant_count = 0 if transaction.has_lost_rows else len(transaction.row_lock_reports)
        if transaction.write_lock_report is None:
            return LockState(row_grant_count=row_grant_count)
        transaction.keep_alive_at = self._host.now()
        if self._host.applied_index >= self._host.commit_index:
            transaction.caught_up_at = transaction.keep_alive_at
        return LockState(
            granted=True,
            should_yield=self._should_yield(transaction),
            blocks_applier=transaction.blocks_applier,
            waiter_holds_other_write_lock=transaction.waiter_holds_other_write_lock,
            waiter_holds_yielded_rows=transaction.waiter_holds_yielded_rows,
            row_grant_count=row_grant_count,
        )

    def _renew_rows(self, token: bytes, transaction: _Transaction) -> None:
        """Restart the leader's time limit for a transaction's row locks, if that is due."""
        now = self._host.now()
        if not transaction.holds_unexpired_locks(now):
            self._drop_rows(token, transaction)
            return
        if self._host.leader is None and now - self._leader_since >= ROW_LOCK_TIMEOUT_S:
            transaction.has_lost_rows = True  # The other nodes may be working without this one.
        if now - transaction.rows_renewed_at < RENEWAL_INTERVAL_S:
            return
        transaction.rows_renewed_at = now
        # One report renews all rows. Taking the reports in turn also repairs any that were lost.
        reports = transaction.row_lock_reports
        reports.append(reports.pop(0))
        self._send_renewal(transaction, reports[-1])

    def _send_renewal(self, transaction: _Transaction, report: LockMessage) -> None:
        held_s = self._host.now() - transaction.rows_held_since
        renewal = LockMessage(is_renewal=True, held_ms=int(1000 * held_s) % 2**32)
        renewal.MergeFrom(report)
        transaction.is_announced = True
        self._send_to_voters(renewal)

    def _announce_rows(self, transaction: _Transaction) -> None:
        """Tell the other voters of new row locks, so that the locks survive the leader's failure.

        A holder of the write lock leaves this to the next sweep. Most commit before then.
        """
        reports = transaction.unannounced_reports
        transaction.unannounced_reports = []
        for report in reports:
            self._send_renewal(transaction, report)

    def restore_rows(self, params: KeepLock) -> LockState:
        """Record row locks that this node has forgotten, or that pass to a transaction's new token.

        The request is denied if this node knows that the locks have ended.
        """
        token = params.proposal_id
        previous_token = params.previous_proposal_id
        if self._has_lost_rows(previous_token or token):
            return LockState(denied=True)
        if reason := self._describe_exceeded_limit(token, params.rows):
            return LockState(reason=reason)
        report = LockMessage(
            token=token, kind=LockMessage.RECLAIM, rows=params.rows, previous_token=previous_token
        )
        self._remove(previous_token)
        transaction = self._transaction_by_token.setdefault(token, _Transaction())
        transaction.add_row_locks(report, self._host.now())
        self._send_to_leader(report)
        self._announce_rows(transaction)
        return LockState(row_grant_count=len(transaction.row_lock_reports))

    def _has_lost_rows(self, token: bytes) -> bool:
        transaction = self._transaction_by_token.get(token)
        return token in self._rows_ended_at or bool(transaction and transaction.has_lost_rows)

    def _drop_rows(self, token: bytes, transaction: _Transaction) -> None:
        transaction.row_lock_reports = []
        transaction.unannounced_reports = []
        if transaction.claims_rows:
            self._record_end_of_rows(token)

    def _record_end_of_rows(self, token: bytes) -> None:
        now = self._host.now()
        ended_at = self._rows_ended_at
        # A process stops trying to restore row locks once they have expired.
        while ended_at and now - next(iter(ended_at.values())) > ROW_LOCK_TIMEOUT_S:
            ended_at.popitem(last=False)
        ended_at.setdefault(token, now)

    def release_after(self, token: bytes, lease_ids: Iterable[bytes]) -> None:
        """Ask the leader to release the write lock once it has appended the given key leases.

        The message is not repeated, because the client calls `unlock` after the leases are applied.
        """
        self._send_to_leader(
            LockMessage(token=token, kind=LockMessage.HOLD, release_after=lease_ids)
        )

    def unlock(self, token: bytes) -> None:
        """Release the write lock, or stop waiting for it. The transaction keeps its row locks."""
        transaction = self._transaction_by_token.get(token)
        if transaction is None:
            return
        if transaction.request is not None and not transaction.request.params.rows:
            state = LockState(reason="The transaction has stopped waiting for the write lock.")
            self._finish(token, transaction, state)
        self._drop_write_lock(transaction)
        self._record_release(token)
        self._announce_rows(transaction)
        self._confirm(token, transaction)

    def end(self, token: bytes, *, entry_index: int = 0) -> None:
        """Release all locks of a transaction that has finished or whose process has exited.

        `entry_index` is the log index of the transaction's proposal, if that has been applied.
        """
        transaction = self._remove(token)
        message = LockMessage(token=token, kind=LockMessage.END)
        # If this node has forgotten the transaction, the other nodes may still know its row locks.
        if transaction is None or transaction.claims_rows:
            self._record_end_of_rows(token)
        if transaction is None or transaction.is_announced:
            self._send_to_voters(message)
        elif not transaction.was_ended_by_entry(entry_index):
            self._send_to_leader(message)

    def forget(self, token: bytes) -> None:
        """Stop serving a transaction that may still be running. It keeps only its row locks."""
        transaction = self._remove(token)
        if transaction is not None:
            self._announce_rows(transaction)
            self._send_forgotten(token, transaction)

    def _send_forgotten(self, token: bytes, transaction: _Transaction) -> None:
        message = LockMessage(token=token, kind=LockMessage.END, keeps_rows=transaction.claims_rows)
        self._send_to_leader(message)

    def _remove(self, token: bytes) -> _Transaction | None:
        self._awaiting_apply.discard(token)
        self._record_release(token)
        transaction = self._transaction_by_token.pop(token, None)
        request = transaction.request if transaction is not None else None
        if request is not None and request.reply is not None and request.params.stall_timeout_ms:
            # A client that timed out while this node was paused may have repeated its request on a
            # new connection. The end of the old connection must not leave it without a response.
            request.reply(LockState(waiting=True))
        return transaction

    def _record_release(self, token: bytes) -> None:
        if token in self._granted_at_by_token:
            self.fairness.on_released(self._host.now() - self._granted_at_by_token.pop(token))

    def reject_waiters(self) -> None:
        """Reject the waiting requests that a drain excludes, without waiting for a sweep."""
        self._advance_all(list(self._transaction_by_token))

    def has_holders(self) -> bool:
        """Return whether any local transaction holds the write lock or row locks."""
        now = self._host.now()
        transactions = self._transaction_by_token.values()
        return any(transaction.holds_unexpired_locks(now) for transaction in transactions)

    def _is_rejected_by_drain(self, transaction: _Transaction, request: _PendingRequest) -> bool:
        is_holder = transaction.holds_locks or request.params.holds_rows
        return self._drain.rejects(request.params, self._host.now()) and not is_holder

    def _should_yield(self, transaction: _Transaction) -> bool:
        others_wait = self._host.now() - transaction.contended_at < CONTENTION_EXPIRY_S
        return others_wait or transaction.blocks_applier or self._drain.is_active(self._host.now())

    # -- Advancing a request ---------------------------------------------------------------------

    def _advance(self, token: bytes, transaction: _Transaction, request: _PendingRequest) -> None:
        """Advance a request: send it to the leader, deliver the grant, or give up."""
        now = self._host.now()
        if self._is_rejected_by_drain(transaction, request):
            # Give up even if the lock was granted. If the shutdown code has already found no local
            # lock holder, the node no longer accepts commits.
            self._give_up(token, transaction, request)
            return
        grant = request.grant
        if grant is not None and self._can_deliver(request, grant):
            self._deliver_grant(token, transaction, request, grant)
            return
        is_backing_off = self._must_back_off(transaction, request, now)
        self._record_progress(request, now, is_backing_off=is_backing_off)
        if request.has_timed_out(now):
            self._give_up(token, transaction, request)
        else:
            self._keep_waiting(token, transaction, request, now, is_backing_off=is_backing_off)
        if transaction.request is request and request.depends_on_applier(
            is_backing_off=is_backing_off
        ):
            self._awaiting_apply.add(token)

    def _must_back_off(
        self, transaction: _Transaction, request: _PendingRequest, now: float
    ) -> bool:
        if request.params.rows:
            return False
        if transaction.row_lock_reports or request.number:
            # A starved machine's pauses are long, and other transactions may need these rows.
            return self.fairness.is_backing_off(now)
        return not self.fairness.may_request(now)

    def _can_deliver(self, request: _PendingRequest, grant: LockMessage) -> bool:
        if request.reply is None:
            return False
        host = self._host
        return request.params.skip_apply_wait or host.applied_index >= grant.index

    def _keep_waiting(
        self,
        token: bytes,
        transaction: _Transaction,
        request: _PendingRequest,
        now: float,
        *,
        is_backing_off: bool,
    ) -> None:
        """Release an expired grant, send the request, or respond to a poll, as needed."""
        params = request.params
        grant = request.grant
        if grant is not None and not params.rows and self._has_grant_expired(request, now):
            # This machine is lagging. To avoid starving the other machines, release the lock and
            # request it again after catching up.
            self.fairness.on_grant_settled(grant.index, now - request.granted_at, now)
            transaction.released_up_to = request.number
            request.required_index = grant.index
            request.reset()
            self._confirm(token, transaction)
        elif not (request.number or is_backing_off) and self._can_send(request):
            self._send_request(token, transaction, request)
        elif (
            params.stall_timeout_ms and request.reply is not None and now >= request.reply_deadline
        ):
            reply = request.reply
            request.reply = None
            reply(self._waiting_state(request))

    def _waiting_state(self, request: _PendingRequest) -> LockState:
        state = LockState(waiting=True, reason=self._describe_wait(request))
        if request.waiting_message is not None and request.grant is None:
            state.holder_waits_for_rows = request.waiting_message.holder_waits_for_rows
        return state

    def _send_request(
        self, token: bytes, transaction: _Transaction, request: _PendingRequest
    ) -> None:
        self._last_request_number += 1
        request.number = self._last_request_number
        if not request.params.rows:
            self.fairness.on_request(self._host.now())
        self._confirm(token, transaction)

    def _record_progress(
        self, request: _PendingRequest, now: float, *, is_backing_off: bool
    ) -> None:
        """Reset the request's stall timer while it is waiting for entries to be applied.

        Such a wait counts as progress because a large entry can take a long time to reach a
        majority. The wait is bounded, since a leader that loses its majority steps down.
        """
        host = self._host
        is_waiting = self._waits_for_this_machine(request, is_backing_off=is_backing_off)
        is_behind = host.applied_index < host.commit_index
        if (is_waiting or is_behind) and host.has_caught_up and not host.sqlite_lock_holder():
            request.progress_at = now
            if request.grant or not request.number:
                self.fairness.on_delayed(now)

    def _waits_for_this_machine(self, request: _PendingRequest, *, is_backing_off: bool) -> bool:
        host = self._host
        granted_index = request.grant.index if request.grant else 0
        awaited_index = max(request.required_index, granted_index)
        return host.leader is not None and (is_backing_off or host.applied_index < awaited_index)

    def _has_grant_expired(self, request: _PendingRequest, now: float) -> bool:
        # A retried request gets the longer timeout only while the client is still polling.
        is_repeated = (
            bool(request.required_index) and now < request.reply_deadline + RESEND_INTERVAL_S
        )
        timeout_s = self.fairness.grant_timeout_s(now, is_repeated=is_repeated)
        return now - request.granted_at >= timeout_s

    def _can_send(self, request: _PendingRequest) -> bool:
        host = self._host
        if host.leader is None:
            return False
        if request.params.rows:
            return True
        required_index = max(request.required_index, host.commit_index - LAG_MAX)
        return (
            host.has_caught_up
            and host.applied_index >= required_index
            and not host.sqlite_lock_holder()
        )

    def _describe_wait(self, request: _PendingRequest) -> str:
        """Return a message that explains why the request has not been granted."""
        host = self._host
        if host.leader is None:
            return NO_LEADER
        if process := host.sqlite_lock_holder():
            return f"The local database's write lock is held by {process}."
        if request.grant is not None or not request.number:
            return self._describe_lag()
        if request.waits_for_rows:
            return _describe_wait_for_rows(request)
        waiting = request.waiting_message
        if (
            waiting is None
            or not waiting.holder
            or host.now() - request.progress_at > 2 * RESEND_INTERVAL_S
        ):
            return "The leader has not granted the write lock."
        return (
            f"The database is locked: {waiting.holder} has held the write lock for "
            f"{waiting.held_ms / 1000:.1f} s."
        )

    def _describe_lag(self) -> str:
        if self.fairness.is_slow:
            lateness_s = self.fairness.lateness_s(self._host.now())
            return (
                f"This machine applies writes {lateness_s:.1f} s later than the other nodes. "
                "Check its disk and CPU."
            )
        return (
            "This machine has not caught up with the cluster, or a majority of the nodes is "
            "unreachable."
        )

    def _deliver_grant(
        self,
        token: bytes,
        transaction: _Transaction,
        request: _PendingRequest,
        grant: LockMessage,
    ) -> None:
        report = self._message_for(token, request, LockMessage.RECLAIM)
        report.index = grant.index
        report.may_lock_rows_locally = grant.may_lock_rows_locally
        report.unavailable_positions.extend(grant.unavailable_positions)
        now = self._host.now()
        if request.params.rows:
            transaction.add_row_locks(report, now)
            if transaction.write_lock_report is None:
                self._announce_rows(transaction)
        else:
            transaction.write_lock_report = report
            # Notices about an earlier grant could suggest a deadlock that no longer exists.
            transaction.waiter_holds_other_write_lock = False
            transaction.waiter_holds_yielded_rows = False
            self._granted_at_by_token[token] = now
            transaction.keep_alive_at = now
            transaction.caught_up_at = now
            self.fairness.on_grant_settled(grant.index, now - request.granted_at, now)
            transaction.keep_alive_timeout_s = request.params.keep_alive_timeout_ms / 1000
        state = LockState(
            granted=True,
            index=grant.index,
            unavailable_positions=grant.unavailable_positions,
            locked_tables=grant.locked_tables,
            # A grant of rows has the index of the last write, and not the leader's last index.
            is_proof=not request.params.rows and self._host.is_read_index(grant.index),
        )
        self._finish(token, transaction, state)

    def _give_up(self, token: bytes, transaction: _Transaction, request: _PendingRequest) -> None:
        self._send_to_leader(
            LockMessage(token=token, kind=LockMessage.GIVE_UP, request_number=request.number)
        )
        if not request.params.rows:
            transaction.released_up_to = self._last_request_number
        if self._is_rejected_by_drain(transaction, request):
            # As with proposals, `stopping` tells the client to wait for the node to restart.
            state = LockState(reason="The raftnode is shutting down.", stopping=True)
        else:
            state = LockState(reason=self._describe_wait(request))
        self._finish(token, transaction, state)

    def _finish(self, token: bytes, transaction: _Transaction, state: LockState) -> None:
        request = transaction.request
        assert request is not None
        transaction.request = None
        self._awaiting_apply.discard(token)
        if not transaction.holds_locks:
            self.forget(token)
        if request.reply is not None:
            request.reply(state)

    # -- Events on this node ---------------------------------------------------------------------

    def on_applied(self) -> None:
        """Advance the requests that were waiting for more entries to be applied."""
        if self.fairness.awaited_index:
            self.fairness.on_applied(self._host.applied_index, self._host.now())
        tokens = self._awaiting_apply
        self._awaiting_apply = set()
        self._advance_all(sorted(tokens))
        self.manager.on_applied()

    def _advance_all(self, tokens: Iterable[bytes]) -> None:
        for token in tokens:
            transaction = self._transaction_by_token.get(token)
            if transaction is not None and transaction.request is not None:
                self._advance(token, transaction, transaction.request)

    def sweep(self) -> None:
        """Resend messages that may have been lost, and enforce the time limits."""
        now = self._host.now()
        if not self.is_report_acknowledged and now - self._ready_sent_at >= RESEND_INTERVAL_S:
            self._send_ready()
        awake_tokens = [
            token
            for token, transaction in self._transaction_by_token.items()
            if now >= transaction.asleep_until
        ]
        self._advance_all(awake_tokens)
        for token in awake_tokens:
            if transaction := self._transaction_by_token.get(token):
                self._sweep_transaction(token, transaction, now)
        self.manager.witness.expire(now)
        if len(self.manager):
            self.manager.sweep()

    def _sweep_transaction(self, token: bytes, transaction: _Transaction, now: float) -> None:
        self._announce_rows(transaction)
        is_silent = (
            transaction.write_lock_report is not None
            and 0 < transaction.keep_alive_timeout_s < now - transaction.keep_alive_at
        )
        if is_silent and self._should_yield(transaction):
            self.unlock(token)
        elif now - transaction.confirmed_at >= RESEND_INTERVAL_S:
            self._confirm(token, transaction)
            request = transaction.request
            if request is not None and request.params.rows and request.waiting_message is not None:
                transaction.asleep_until = min(now + RESEND_INTERVAL_S, request.reply_deadline)

    def on_leader(self, members: Iterable[str], *, is_handover: bool = False) -> None:
        """Report this node's locks to the leader after a change of leader or term.

        If this node is the leader, it waits for the reports of `members`. `is_handover` is true if
        the previous leader has transferred its leadership to this node.
        """
        host = self._host
        if host.leader is not None or self._has_leader:
            self._leader_since = host.now()
        reporters = set(members)
        if not is_handover:
            reporters -= {self._last_leader}  # That node has probably crashed.
        reporters.add(host.node_id)
        self.manager.begin_term(
            reporters if host.leader == host.node_id else (), is_handover=is_handover
        )
        self._has_leader = host.leader is not None
        self.is_report_acknowledged = False
        self._last_leader = host.leader or self._last_leader
        for transaction in list(self._transaction_by_token.values()):
            if transaction.request is not None:
                self._restart_request(transaction.request)
            self._report_locks(transaction)
        self._send_ready()

    def _restart_request(self, request: _PendingRequest) -> None:
        host = self._host
        request.reset()
        # Don't wait for uncommitted entries, which may have been lost with the previous leader.
        request.required_index = min(request.required_index, host.commit_index)
        if host.leader is not None:
            request.progress_at = host.now()

    def _report_locks(self, transaction: _Transaction) -> None:
        for report in [*transaction.row_lock_reports, transaction.write_lock_report]:
            if report is not None:
                report.may_lock_rows_locally = False
                self._send_to_leader(report)

    # -- Messages between nodes ------------------------------------------------------------------

    def on_lock_message(self, sender: str, message: LockMessage) -> None:
        """Handle a lock message from a peer or from this node itself."""
        if message.kind == LockMessage.WELCOME:
            if sender == self._host.leader:
                self.is_report_acknowledged = True
            self._advance_all(list(self._transaction_by_token))
        elif message.kind in _LEADER_MESSAGE_KINDS:
            # A deposed leader may consider locks expired that its successor has renewed.
            if sender == self._host.leader:
                self._on_leader_message(sender, message)
        else:
            self._inform_witness(sender, message)
            if self._host.leader == self._host.node_id:
                self.manager.on_message(sender, message)

    def _inform_witness(self, sender: str, message: LockMessage) -> None:
        if message.is_renewal:
            self.manager.witness.record(sender, message, self._host.now())
        elif message.kind == LockMessage.END and not message.keeps_rows:
            self.manager.witness.forget(message.token)

    def _on_leader_message(self, sender: str, message: LockMessage) -> None:
        token = message.token
        transaction = self._transaction_by_token.get(token)
        if transaction is None:
            if message.kind == LockMessage.GRANTED:
                # Unless the transaction is known to have ended, this node may have forgotten it.
                keeps_rows = token not in self._rows_ended_at
                end = LockMessage(token=token, kind=LockMessage.END, keeps_rows=keeps_rows)
                self._send(sender, end)
            return
        request = transaction.request
        if message.kind == LockMessage.WANTED and message.may_lock_rows_locally:
            transaction.others_requested_rows = True
            # Messages arrive in order, so the leader receives every RECLAIM before this READY.
            self._send(sender, LockMessage(token=token, kind=LockMessage.READY))
        elif message.kind == LockMessage.WANTED:
            transaction.contended_at = self._host.now()
            transaction.waiter_holds_other_write_lock = message.holds_other_write_lock
            transaction.waiter_holds_yielded_rows = message.holds_yielded_rows
        elif message.kind == LockMessage.LOST:
            self._on_lost(transaction, message)
        elif message.kind == LockMessage.ROWS_TAKEN:
            transaction.has_lost_rows = True
        elif request is not None:
            self._on_response(transaction, request, message)

    def _on_lost(self, transaction: _Transaction, message: LockMessage) -> None:
        if message.keeps_rows:
            self._on_write_lock_revoked(transaction, message.request_number)
            return
        transaction.write_lock_report = None
        self._drop_rows(message.token, transaction)
        if transaction.request is None:
            self.forget(message.token)
        else:
            transaction.request.reset()

    def _on_write_lock_revoked(self, transaction: _Transaction, request_number: int) -> None:
        report = transaction.write_lock_report
        if report is not None and report.request_number <= request_number:
            transaction.write_lock_report = None
            transaction.waits_for_rows = False
        if transaction.request is not None and transaction.request.number == request_number:
            transaction.request.reset()
        transaction.released_up_to = max(transaction.released_up_to, request_number)
        self._last_request_number = max(self._last_request_number, request_number)

    def _on_response(
        self, transaction: _Transaction, request: _PendingRequest, message: LockMessage
    ) -> None:
        token = message.token
        now = self._host.now()
        if message.request_number > request.number:
            # This node has dropped the request, or has restarted since sending it.
            self._last_request_number = max(self._last_request_number, message.request_number)
            if transaction.write_lock_report is None:
                transaction.released_up_to = self._last_request_number
            request.reset()
        elif not request.number or message.request_number != request.number:
            pass  # Ignore responses to earlier requests.
        elif message.kind == LockMessage.WAITING:
            request.waiting_message = message
            request.progress_at = now
        elif message.kind == LockMessage.DENIED:
            state = LockState(
                unavailable_positions=message.unavailable_positions,
                reason="The leader rejected the lock request.",
                denied=True,
            )
            self._finish(token, transaction, state)
        elif request.grant is None:
            request.grant = message
            request.granted_at = now
            request.progress_at = now
            self._advance(token, transaction, request)

    def _confirm(self, token: bytes, transaction: _Transaction) -> None:
        """Send the transaction's request to the leader, or confirm that its locks are in use."""
        transaction.confirmed_at = self._host.now()
        request = transaction.request
        if request is not None and request.number:
            if request.grant is not None:
                self._send_hold(token, transaction, waiting_request_number=0)
            elif request.waiting_message is not None:
                self._send_hold(token, transaction, waiting_request_number=request.number)
            else:
                self._send_to_leader(self._message_for(token, request, LockMessage.ACQUIRE))
        elif transaction.holds_locks:
            self._send_hold(token, transaction, waiting_request_number=0)
        elif request is not None:
            # The transaction holds no locks, and its request will be sent later.
            self._send_forgotten(token, transaction)
        else:
            self.forget(token)

    def _send_hold(
        self, token: bytes, transaction: _Transaction, *, waiting_request_number: int
    ) -> None:
        self._send_to_leader(
            LockMessage(
                token=token,
                kind=LockMessage.HOLD,
                request_number=waiting_request_number,
                released_up_to=transaction.released_up_to,
                holder_waits_for_rows=transaction.waits_for_rows,
            )
        )

    def _message_for(
        self, token: bytes, request: _PendingRequest, kind: LockMessage.Kind
    ) -> LockMessage:
        params = request.params
        return LockMessage(
            token=token,
            kind=kind,
            request_number=request.number,
            rows=params.rows,
            wait_policy=params.wait_policy,  # type: ignore[arg-type]
            hold_limit_ms=params.hold_limit_ms,
            holder=params.holder,
            holds_other_write_lock=params.holds_other_write_lock,
            holds_yielded_rows=params.holds_yielded_rows,
            yields_promptly=params.yields_promptly,
            holds_later_rows=params.holds_later_rows,
        )

    def _send_ready(self) -> None:
        self._ready_sent_at = self._host.now()
        self._send_to_leader(LockMessage(kind=LockMessage.READY))

    def _send_to_leader(self, message: LockMessage) -> None:
        if self._host.leader is not None:
            self._send(self._host.leader, message)

    def _send_to_voters(self, message: LockMessage) -> None:
        # The leader comes last. If it is this node, its reaction may send newer messages.
        for voter in sorted(self._host.voters):
            if voter != self._host.leader:
                self._send(voter, message)
        self._send_to_leader(message)

    def _send(self, to: str, message: LockMessage) -> None:
        if to == self._host.node_id:
            self.on_lock_message(to, message)
        else:
            self._host.send_lock_message(to, message)


def _describe_wait_for_rows(request: _PendingRequest) -> str:
    if request.waiting_message is None:
        return "The leader has not responded to the request for row locks."
    return "Another transaction has kept the rows locked."
