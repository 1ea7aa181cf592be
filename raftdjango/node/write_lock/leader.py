"""The leader's side of locking: grants the write lock and row locks.

A transaction is identified by its *token*, which is the id of the proposal that will commit it.
When the leader appends that proposal, it releases all of the transaction's locks. If the proposal
may conflict, the row locks remain for the transaction's next attempt.

The write lock is granted in order of request, with one exception: every second grant may go to a
transaction that holds row locks. Otherwise, each buyer of a popular product would keep the product
locked while waiting in the queue. The exception at most doubles another transaction's wait.

A transaction that yields the write lock must first lease its primary keys. It can ask the leader to
release the lock as soon as those leases are appended, which saves the next holder a round trip.

A write whose sender does not hold the lock is held back until the current holder releases the lock.
If the write is still waiting after `HOLD_BACK_TIMEOUT_S`, the leader rejects it, and the
application process queues for the lock instead.

A migration keeps the write lock after it has been appended, while the members apply it (see
`node/raft/migrations.py`).

Row locks end only with their transaction or its process, or `ROW_LOCK_TIMEOUT_S` after their last
renewal. Once another voter has heard of them, a failure of a node or a connection does not end
them, because the process may still be running a job that another worker would repeat. A commit
that changes another transaction's locked rows waits for them, unless that would be a deadlock.

Locks exist only in memory. The leader revokes the write lock of a node that stops confirming it.
After an election, each node reports the locks that its application processes hold, and the new
leader defers lock requests until it has those reports. `rows.py` stands in for missing reports.
"""

from __future__ import annotations

import math
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import filterfalse
from typing import TYPE_CHECKING, Protocol

from raftdjango.formats.entries import MalformedCommand, WaitPolicy, member_name
from raftdjango.formats.entries.locked_rows import (
    PackedRowId,
    decode_locked_rows,
    is_write,
    written_rows,
)
from raftdjango.formats.wire.lock_limits import (
    DEFAULT_HOLD_LIMIT_S,
    LOCKED_ROWS_MAX,
    LOCKED_ROWS_TOTAL_MAX,
    LOCKING_TRANSACTIONS_MAX,
    ROW_LOCK_TIMEOUT_S,
)
from raftdjango.formats.wire.peer_pb2 import LockMessage
from raftdjango.formats.wire.placement import NotAppended
from raftdjango.node.write_lock.rows import RowLocks, RowsResult, Witness

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from raftdjango.formats.wire.status import LocksStatus

SILENCE_TIMEOUT_S = 1.0
"""An unconfirmed write lock expires after this time or the election timeout, whichever is longer.

Each node confirms its locks several times a second.
"""
STALL_THRESHOLD_S = 0.25
"""If two sweeps are further apart than this, the leader's own process must have stalled."""
REPORTS_TIMEOUT_S = 0.25
"""Maximum time that a new leader waits for the nodes to report their locks."""
HANDOVER_REPORTS_TIMEOUT_S = 1.0
"""The same limit after a leadership transfer, when the leader waits only for running nodes."""
RESTORE_TIMEOUT_S = 1.0
"""Time for which a restarted node grants no rows, so that running jobs can restore their locks.

The node may be the only one that knew of them. Their processes try to reach it twice a second.
"""
HOLD_BACK_TIMEOUT_S = 0.5
"""Maximum time for which the leader holds back a write whose sender does not hold the lock.

This must be less than one second, because the originating node resends the write after a second.
"""
LONG_ROW_LOCK_S = 60.0
"""The status names a transaction that has held row locks for this long."""


class LockManagerHost(Protocol):
    """Gives a `LockManager` access to its node's clock, log and proposals."""

    @property
    def last_index(self) -> int:
        """The index of the last entry in this node's log."""

    def now(self) -> float:
        """Return the monotonic time in seconds."""

    def may_be_deposed(self) -> bool:
        """Return whether a majority has been silent for long enough to elect another leader."""

    def append_held_back(self, proposal_id: bytes) -> None:
        """Try again to append a proposal that was held back."""

    def reject_held_back(self, proposal_id: bytes) -> None:
        """Reject a held-back proposal, and notify the node that sent it."""


@dataclass(slots=True, eq=False)
class _Requester:
    """The leader's record of a transaction that holds or waits for locks."""

    node_id: str
    confirmed_at: float
    request_number: int | None = None
    """The number of the transaction's latest request."""
    response: LockMessage | None = None
    """The response to the latest request, or None while that request is waiting."""
    is_acknowledged: bool = True
    """Whether the leader has acknowledged the latest request. Ignored once there is a response."""
    write_lock_request_number: int = 0
    """The number of the transaction's latest request for the write lock."""
    process_name: str = ""
    """A description of the process that requested the write lock."""
    is_write_lock_revoked: bool = False
    """Whether the leader has revoked the write lock, and the node has not confirmed that yet."""
    hold_limit_s: float = DEFAULT_HOLD_LIMIT_S
    holds_other_write_lock: bool = False
    """Whether the transaction's thread holds the write lock of another database."""
    holds_yielded_rows: bool = False
    """Whether the thread has kept row locks in another database through `yield_lock()`."""
    waits_for_rows: bool = False
    """Whether the transaction's thread waits for rows in another database."""
    may_deadlock_from: float = math.inf
    """The time from which an out-of-order wait for rows may be rejected as a deadlock."""
    needs_prompt_notice: bool = False
    """Whether to send WANTED as soon as the write lock is contended, instead of in a sweep."""
    release_after: frozenset[bytes] = frozenset()
    """The ids of the key leases that must be appended before the write lock is released."""
    appended_leases: set[bytes] = field(default_factory=set)
    """The ids of the key leases appended since the latest request for the write lock."""
    rows_renewed_at: float = -math.inf
    """The time at which the transaction last acquired or renewed row locks."""
    rows_held_since: float = math.inf
    asked_at: float = -math.inf
    """The last time that the leader asked the transaction's node about unconfirmed row locks."""
    row_holder_name: str = "a process"
    """A description of the process that requested row locks, and of its view, task or command."""

    def renew_rows(self, now: float, *, held_s: float = 0.0) -> None:
        """Restart the time limit of the row locks. `held_s` includes any earlier leaders' terms."""
        self.rows_renewed_at = max(self.rows_renewed_at, now)
        self.rows_held_since = min(self.rows_held_since, now - held_s)


class LockManager:
    """Grants and releases the locks of one group while this node is the leader."""

    def __init__(
        self,
        host: LockManagerHost,
        send: Callable[[str, LockMessage], None],
        election_timeout_s: float,
    ) -> None:
        """`send(node_id, message)` must be able to reach every node, including the local node."""
        self._host = host
        self._send = send
        self._silence_timeout_s = max(SILENCE_TIMEOUT_S, election_timeout_s)
        self._swept_at = host.now()
        self._has_stalled = False
        self.granted_count = 0
        """The number of requests that this node has granted since it started."""
        self.timed_out_count = 0
        """The number of locks revoked because of a time limit or an unresponsive node."""
        self._is_advancing = False
        self._has_changed = False
        self.witness = Witness()
        self.migrating_machines: Callable[[], list[str]] = list
        """Returns the machines for which a migration keeps the write lock."""
        self._has_waited_for_migration = False
        self._rows_restored_at = -math.inf
        self.begin_term(())

    def begin_term(self, node_ids: Iterable[str], *, is_handover: bool = False) -> None:
        """Discard all locks, and defer requests until the given nodes report their locks."""
        self.holder: bytes | None = None
        self.rows = RowLocks()
        self._requester_by_token: dict[bytes, _Requester] = {}
        self._queue: dict[bytes, None] = {}
        """The tokens that are waiting for the write lock, as an ordered set."""
        self._queued_row_holders: dict[bytes, None] = {}
        """The subset of `_queue` that held row locks when it requested the write lock."""
        self._may_overtake = True
        """Whether the next grant may skip the first transaction in the queue."""
        self._held_back_at_by_id: dict[bytes, float] = {}
        """Maps the id of each held-back proposal to the time when it was first held back."""
        self._granted_at = 0.0
        self._granted_index = 0
        self._committed_holder: bytes | None = None
        """The last holder whose commit could not conflict. Its node may send no END message."""
        self._last_write_index = self._host.last_index
        self._unreported_nodes = set(node_ids)
        """The nodes that have not yet reported their locks to this leader."""
        self._must_ask_witness = bool(self._unreported_nodes)
        timeout_s = HANDOVER_REPORTS_TIMEOUT_S if is_handover else REPORTS_TIMEOUT_S
        self._reports_due_at = self._host.now() + timeout_s
        self._deferred_by_token: dict[bytes, tuple[str, LockMessage]] = {}
        """The requests (and their senders) that are deferred until all locks are reported."""
        self._holder_may_have_unreported_rows = False
        """Whether the holder of the write lock may have row locks that it has not yet reported."""
        self._paused_until = 0.0
        self._non_holder_requested_rows_at = float("-inf")
        """The last time that a transaction without the write lock requested row locks."""

    def await_restored_rows(self) -> None:
        """Defer requests for rows for `RESTORE_TIMEOUT_S`, because this node has restarted."""
        self._rows_restored_at = self._host.now() + RESTORE_TIMEOUT_S

    def __len__(self) -> int:
        return (
            len(self._requester_by_token)
            + len(self._held_back_at_by_id)
            + len(self._unreported_nodes)
            + len(self._deferred_by_token)
        )

    def status(self) -> LocksStatus:
        """Return the state of the locks for `raftctl status --json`."""
        grant_times = [
            requester.rows_held_since
            for token, requester in self._requester_by_token.items()
            if self.rows.holds_rows(token)
        ]
        if self.holder is not None:
            grant_times.append(self._granted_at)
        return {
            "holder": None
            if self.holder is None
            else self._requester_by_token[self.holder].node_id,
            "waiting": len(self._requester_by_token),
            "held": len(self._held_back_at_by_id),
            "granted": self.granted_count,
            "timed_out": self.timed_out_count,
            "rows": len(self.rows),
            "longest_s": round(self._host.now() - min(grant_times), 3) if grant_times else 0.0,
        }

    def describe_long_row_lock(self) -> str:
        """Describe the oldest holder of row locks, or return "" if no holder is old enough."""
        requesters = self._requester_by_token
        tokens = filter(self.rows.holds_rows, requesters)
        token = min(tokens, key=lambda token: requesters[token].rows_held_since, default=None)
        if token is None:
            return ""
        holder = requesters[token]
        held_s = self._host.now() - holder.rows_held_since
        if held_s < LONG_ROW_LOCK_S:
            return ""
        return (
            f"A transaction of {holder.row_holder_name} on {member_name(holder.node_id)} has held "
            f"row locks in the table {self.rows.first_table(token)} for {held_s:.0f} s."
        )

    # -- Messages from nodes ---------------------------------------------------------------------

    def on_message(self, sender: str, message: LockMessage) -> None:
        """Handle a node's message about one of its transactions."""
        requester = self._requester_by_token.get(message.token)
        if requester is not None and not self._follow(requester, sender, message):
            return
        try:
            if message.kind == LockMessage.ACQUIRE:
                self._on_acquire(sender, message, requester)
            elif message.kind == LockMessage.RECLAIM:
                self._on_reclaim(sender, message)
            elif message.kind == LockMessage.READY:
                self._on_ready(sender, message)
            elif message.kind == LockMessage.END:
                self._on_end(message)
            elif requester is None:
                self._on_unknown_token(sender, message.token)
            elif not self._on_confirmation(message, requester):
                return
        except MalformedCommand:
            self._reject(sender, message)
        self._advance()

    def _follow(self, requester: _Requester, sender: str, message: LockMessage) -> bool:
        """Record which node serves a transaction. Return False if the message is outdated.

        A transaction moves to another node if its replica changes its source.
        """
        if message.kind in (LockMessage.ACQUIRE, LockMessage.RECLAIM):
            requester.node_id = sender
        elif sender != requester.node_id:
            return message.kind == LockMessage.END and not message.keeps_rows
        requester.confirmed_at = self._host.now()
        return True

    def _on_end(self, message: LockMessage) -> None:
        token = message.token
        if message.keeps_rows and self.rows.holds_rows(token):
            self._unlock(token)
            self.rows.withdraw_request(token)
            self._deferred_by_token.pop(token, None)
        else:
            self._end(token)

    def _on_unknown_token(self, sender: str, token: bytes) -> None:
        if not self._unreported_nodes:
            self._send(sender, LockMessage(token=token, kind=LockMessage.LOST))

    def _reject(self, sender: str, message: LockMessage) -> None:
        self._send(
            sender,
            LockMessage(
                token=message.token, kind=LockMessage.DENIED, request_number=message.request_number
            ),
        )

    def _find_or_add(self, token: bytes, sender: str) -> _Requester:
        if not self._requester_by_token:
            # Sweeps don't run while there are no locks. Don't mistake that gap for a stall.
            self._swept_at = self._host.now()
            self._has_stalled = False
        return self._requester_by_token.setdefault(token, _Requester(sender, self._host.now()))

    def _on_ready(self, sender: str, message: LockMessage) -> None:
        """Record that a node, or a single transaction, has finished reporting its locks."""
        if not message.token:
            self._send(sender, LockMessage(kind=LockMessage.WELCOME))
            self._unreported_nodes.discard(sender)
        elif message.token == self.holder:
            self._holder_may_have_unreported_rows = False

    def _on_confirmation(self, message: LockMessage, requester: _Requester) -> bool:
        """Handle a HOLD or GIVE_UP message, and return whether it may have unblocked a request."""
        previous_holder = self.holder
        requester.waits_for_rows = message.holder_waits_for_rows
        if message.released_up_to and message.released_up_to >= requester.write_lock_request_number:
            self._unlock(message.token)
            requester.is_write_lock_revoked = False
        if requester.is_write_lock_revoked:
            self._send_write_lock_lost(message.token, requester)
        if message.release_after and message.token == self.holder:
            requester.release_after = frozenset(message.release_after)
            self._release_if_leased(requester)
        if message.request_number == requester.request_number:
            if message.kind == LockMessage.GIVE_UP:
                self._dequeue(message.token)
                self.rows.withdraw_request(message.token)
                return True
            self._answer_hold(message, requester)
        return self.holder != previous_holder

    def _answer_hold(self, message: LockMessage, requester: _Requester) -> None:
        # A request for rows has a fixed deadline, so it needs no periodic reports of progress.
        is_waiting_for_rows = requester.response is None and message.token not in self._queue
        if message.request_number and not is_waiting_for_rows:
            self._repeat_response(message.token, requester)

    def _on_acquire(self, sender: str, message: LockMessage, requester: _Requester | None) -> None:
        """Handle a request for row locks or for the write lock."""
        token = message.token
        if (
            requester is not None
            and requester.request_number is not None
            and message.request_number <= requester.request_number
        ):
            self._repeat_response(token, requester)
            return
        rows = decode_locked_rows(message.rows) if message.rows else []
        if not self._can_accept(token, requester, len(rows)):
            self._reject(sender, message)
            return
        if rows and token != self.holder:
            self._non_holder_requested_rows_at = self._host.now()
        if self._must_defer(message):
            self._defer(sender, message)
        else:
            self._accept(sender, message, rows)

    def _can_accept(self, token: bytes, requester: _Requester | None, row_count: int) -> bool:
        """Return whether a request has a token and is within the size limits."""
        is_new = requester is None and token not in self._deferred_by_token
        if (
            is_new
            and len(self._requester_by_token) + len(self._deferred_by_token)
            >= LOCKING_TRANSACTIONS_MAX
        ):
            return False
        return bool(token) and self._can_lock(row_count)

    def _defer(self, sender: str, message: LockMessage) -> None:
        """Postpone a request, and ask the lock holder to report its row locks if necessary."""
        self._deferred_by_token[message.token] = sender, message
        if self.holder and self._holder_may_have_unreported_rows:
            notice = LockMessage(
                token=self.holder, kind=LockMessage.WANTED, may_lock_rows_locally=True
            )
            self._send(self._requester_by_token[self.holder].node_id, notice)

    def _accept(self, sender: str, message: LockMessage, rows: list[PackedRowId]) -> None:
        token = message.token
        self._deferred_by_token.pop(token, None)
        requester = self._find_or_add(token, sender)
        requester.request_number = message.request_number
        requester.response = None
        wait_policy = (
            WaitPolicy(message.wait_policy)
            if message.wait_policy in (LockMessage.NOWAIT, LockMessage.SKIP)
            else WaitPolicy.WAIT
        )
        if message.rows:
            requester.row_holder_name = message.holder or requester.row_holder_name
            delay_s = ROW_LOCK_TIMEOUT_S if message.holds_later_rows else math.inf
            requester.may_deadlock_from = self._host.now() + delay_s
            self._request_rows(token, rows, wait_policy)
        else:
            self._record_write_lock_request(requester, message)
            self._request_write_lock(token, wait_policy)
        # Leave the acknowledgment to the next sweep. Most requests are granted before then, which
        # saves a message.
        requester.is_acknowledged = False

    def _request_write_lock(self, token: bytes, wait_policy: WaitPolicy) -> None:
        self._unlock(token)
        if wait_policy is WaitPolicy.NOWAIT and (not self._is_free() or self._queue):
            self._respond(token, LockMessage.DENIED)
        else:
            self._queue[token] = None
            if self.rows.holds_rows(token):
                self._queued_row_holders[token] = None
            self._advance()

    def _request_rows(self, token: bytes, rows: list[PackedRowId], wait_policy: WaitPolicy) -> None:
        self._dequeue(token)
        result, unavailable_positions = self.rows.request(token, rows, wait_policy)
        if result is RowsResult.GRANTED:
            self._grant_rows(token, unavailable_positions)
        elif result is RowsResult.REJECTED:
            self._respond(token, LockMessage.DENIED, unavailable_positions=unavailable_positions)

    def _can_lock(self, row_count: int) -> bool:
        if not row_count:
            return True
        available = LOCKED_ROWS_TOTAL_MAX - len(self.rows) - self.rows.requested_row_count
        return row_count <= min(LOCKED_ROWS_MAX, available)

    def _must_defer(self, message: LockMessage) -> bool:
        """Return whether a request might conflict with locks that have not been reported yet."""
        if self._unreported_nodes:
            return True
        if not message.rows:
            return False
        has_other_holder = self.holder not in (None, message.token)
        must_await_holder = self._holder_may_have_unreported_rows and has_other_holder
        return must_await_holder or self._may_lack_row_locks()

    def _may_lack_row_locks(self) -> bool:
        """Return whether a newer leader, or this node before a restart, may have locked rows."""
        return self._host.now() < self._rows_restored_at or self._host.may_be_deposed()

    def _on_reclaim(self, sender: str, message: LockMessage) -> None:
        """Register the locks that a node reports, unless another transaction now holds them."""
        if message.previous_token in self._requester_by_token:
            self._replace_token(sender, message.previous_token, message.token)
        if message.is_renewal and message.token not in self._requester_by_token:
            return  # The transaction has committed, or its next HOLD will be answered with LOST.
        if message.token == self._committed_holder:
            return  # The commit has overtaken this report, for example within one batch.
        now = self._host.now()
        requester = self._find_or_add(message.token, sender)
        if message.rows:
            requester.row_holder_name = message.holder or requester.row_holder_name
            requester.renew_rows(now, held_s=message.held_ms / 1000)
            self._reclaim_rows(sender, message)
        else:
            self._reclaim_write_lock(message, requester, now)

    def _replace_token(self, sender: str, previous_token: bytes, token: bytes) -> None:
        """Pass the row locks of a proposal that has conflicted on to the next attempt."""
        previous = self._requester_by_token[previous_token]
        self._find_or_add(token, sender).rows_held_since = previous.rows_held_since
        rows = self.rows.held_by(previous_token)
        self._end(previous_token)
        self.rows.reclaim(token, rows)

    def _adopt_witnessed_rows(self) -> None:
        """Lock the announced rows that no node has reported, for the rest of their time limit."""
        self._must_ask_witness = False
        for token, witnessed in self.witness.unexpired(self._host.now()):
            requester = self._find_or_add(token, witnessed.node_id)
            for report in witnessed.reports.values():
                requester.row_holder_name = report.holder or requester.row_holder_name
                requester.renew_rows(witnessed.renewed_at, held_s=report.held_ms / 1000)
                with suppress(MalformedCommand):
                    self._lock_reported_rows(report)

    def _lock_reported_rows(self, report: LockMessage) -> list[PackedRowId]:
        """Lock the free rows in a RECLAIM message, and return all rows that it claims."""
        unavailable_positions = set(report.unavailable_positions)
        rows = [
            row
            for position, row in enumerate(decode_locked_rows(report.rows))
            if position not in unavailable_positions
        ]
        if self._can_lock(len(rows)):
            self.rows.reclaim(report.token, rows)
        return rows

    def _reclaim_rows(self, sender: str, message: LockMessage) -> None:
        token = message.token
        rows = self._lock_reported_rows(message)
        # The first report to a new leader can collide with that of a transaction that has just
        # committed. Only a renewal therefore proves that the rows are lost.
        if message.is_renewal and self.rows.others_hold_any(token, rows):
            self._send(sender, LockMessage(token=token, kind=LockMessage.ROWS_TAKEN))

    def _reclaim_write_lock(self, message: LockMessage, requester: _Requester, now: float) -> None:
        # Two nodes can both claim the write lock, because the first node may not know yet that
        # its holder's proposal was appended. In that case, the later grant wins.
        token = message.token
        losing_token = None if token == self.holder else token
        if self.holder is None or (
            losing_token and self._unreported_nodes and message.index > self._granted_index
        ):
            self._record_write_lock_request(requester, message)
            losing_token = self.holder
            self._holder_may_have_unreported_rows = False
            self.holder = token
            self._granted_at = now
            self._granted_index = message.index
        if losing_token is not None:
            # Notify the transaction that lost the lock. Otherwise, its open SQLite transaction
            # would keep blocking the applier on its machine.
            if losing_token == token:
                requester.write_lock_request_number = message.request_number
            self._revoke_write_lock(losing_token)

    def _revoke_write_lock(self, token: bytes) -> None:
        """Take the write lock from a transaction, but leave it any row locks."""
        if not self.rows.holds_rows(token):
            self._revoke(token)
            return
        requester = self._requester_by_token[token]
        self._unlock(token)
        requester.is_write_lock_revoked = True
        self._send_write_lock_lost(token, requester)

    def _send_write_lock_lost(self, token: bytes, requester: _Requester) -> None:
        notice = LockMessage(
            token=token,
            kind=LockMessage.LOST,
            request_number=requester.write_lock_request_number,
            keeps_rows=True,
        )
        self._send(requester.node_id, notice)

    def _revoke(self, token: bytes) -> None:
        """Release a transaction's locks, and notify its node."""
        node_id = self._requester_by_token[token].node_id
        self._end(token)
        self._send(node_id, LockMessage(token=token, kind=LockMessage.LOST))

    def _record_write_lock_request(self, requester: _Requester, message: LockMessage) -> None:
        requester.write_lock_request_number = message.request_number
        requester.is_write_lock_revoked = False
        requester.may_deadlock_from = math.inf
        requester.process_name = message.holder
        requester.hold_limit_s = message.hold_limit_ms / 1000 or DEFAULT_HOLD_LIMIT_S
        requester.holds_other_write_lock = message.holds_other_write_lock
        requester.holds_yielded_rows = message.holds_yielded_rows
        requester.waits_for_rows = False
        requester.needs_prompt_notice = message.yields_promptly
        requester.release_after = frozenset()
        requester.appended_leases.clear()

    def _repeat_response(self, token: bytes, requester: _Requester) -> None:
        """Resend the response to the latest request, or report that the request is waiting."""
        requester.is_acknowledged = True
        message = requester.response or LockMessage(
            token=token, kind=LockMessage.WAITING, request_number=requester.request_number
        )
        if requester.response is None and self.rows.is_waiting(token):
            message.unavailable_positions.append(0)  # A commit may be waiting for rows too.
        if requester.response is None and self.holder is not None:
            holder = self._requester_by_token[self.holder]
            message.holder = f"{holder.process_name} on {member_name(holder.node_id)}"
            message.holder_waits_for_rows = holder.waits_for_rows
            message.held_ms = int(1000 * (self._host.now() - self._granted_at))
        elif requester.response is None and (machines := self.migrating_machines()):
            message.holder = f"a migration that is still being applied on {', '.join(machines)}"
            message.held_ms = int(1000 * (self._host.now() - self._granted_at))
        self._send(requester.node_id, message)

    def _respond(self, token: bytes, kind: LockMessage.Kind, **fields: object) -> None:
        requester = self._requester_by_token[token]
        requester.response = LockMessage(
            token=token,
            kind=kind,
            request_number=requester.request_number,
            **fields,  # type: ignore[arg-type]
        )
        if kind == LockMessage.GRANTED:
            self.granted_count += 1
        self._send(requester.node_id, requester.response)

    # -- Proposals -------------------------------------------------------------------------------

    def is_from_holder(self, proposal_id: bytes) -> bool:
        """Return whether a proposal is the lock holder's commit or one of its key leases."""
        # The id of a key lease begins with the transaction's token.
        return self.holder is not None and proposal_id.startswith(self.holder)

    def admit(self, proposal_id: bytes, command: bytes) -> NotAppended | None:
        """Return the reason why a proposal is blocked, or None if it can be appended now."""
        if proposal_id == self.holder:
            return self._admit_holder(proposal_id, command)
        if not is_write(command) or self.is_from_holder(proposal_id):
            return None
        if (
            not self._is_free()
            or self._unreported_nodes
            or self._may_conflict_with_rows(proposal_id, command)
        ):
            self._held_back_at_by_id.setdefault(proposal_id, self._host.now())
            self._send_prompt_notice()
            return NotAppended.HELD
        return None

    def _is_free(self) -> bool:
        """Return whether neither a transaction nor a migration has the write lock."""
        if self.holder is not None:
            return False
        self._has_waited_for_migration = bool(self.migrating_machines())
        return not self._has_waited_for_migration

    def on_applied(self) -> None:
        """Pass the write lock on after a small migration, without waiting for a sweep."""
        if self._has_waited_for_migration and len(self):
            self._advance()

    def _may_conflict_with_rows(self, token: bytes, command: bytes) -> bool:
        """Return whether a command might write rows that other transactions have locked."""
        blocking_rows = self.rows.blocking_rows(token, command)
        # None means that the affected rows are unknown, so a conflict must be assumed.
        return blocking_rows is None or bool(blocking_rows)

    def _admit_holder(self, token: bytes, command: bytes) -> NotAppended | None:
        blocking_rows = self.rows.blocking_rows(token, command)
        if blocking_rows is None:
            return NotAppended.LOCKED  # The holder will try again with a list of its rows.
        if blocking_rows and not self.rows.is_waiting(token):
            # Request the free rows too. Otherwise, the workers of a queue, which lock one row after
            # another, would starve the write. If waiting would deadlock, the write proceeds.
            self.rows.request(token, self._rows_to_await(token, command))
        return NotAppended.LOCKED if self.rows.is_waiting(token) else None

    def _rows_to_await(self, token: bytes, command: bytes) -> list[PackedRowId]:
        rows = written_rows(command, self.rows.locked_tables(token)) or []
        fits = len(self.rows) + self.rows.requested_row_count + len(rows) <= LOCKED_ROWS_TOTAL_MAX
        return rows if fits else self.rows.blocking_rows(token, command) or []

    def appended(self, proposal_id: bytes, index: int, command: bytes) -> None:
        """Record that a proposal was appended to the log, and release its transaction's locks."""
        self._held_back_at_by_id.pop(proposal_id, None)
        may_conflict = proposal_id != self.holder or self._last_write_index > self._granted_index
        if not may_conflict:
            self._committed_holder = proposal_id
        if is_write(command):
            self._last_write_index = index
        if may_conflict and self.rows.holds_rows(proposal_id):
            self._unlock(proposal_id)  # The node ends the row locks when it knows the outcome.
            self._advance()
        elif proposal_id in self._requester_by_token:
            self._end(proposal_id)
            self._advance()
        elif self.holder is not None and self.is_from_holder(proposal_id):
            holder = self._requester_by_token[self.holder]
            holder.appended_leases.add(proposal_id)
            self._release_if_leased(holder)
            self._advance()

    # -- Releasing and granting locks ------------------------------------------------------------

    def _end(self, token: bytes) -> None:
        self._unlock(token)
        self.rows.end(token)
        self._requester_by_token.pop(token, None)
        self._deferred_by_token.pop(token, None)

    def _dequeue(self, token: bytes) -> None:
        self._queue.pop(token, None)
        self._queued_row_holders.pop(token, None)

    def _unlock(self, token: bytes) -> None:
        self._dequeue(token)
        if self.holder == token:
            self.holder = None

    def _release_if_leased(self, holder: _Requester) -> None:
        """Release the write lock if the holder is yielding and all its key leases are appended."""
        # The request and the leases may arrive in any order.
        if holder.release_after and holder.release_after <= holder.appended_leases:
            self.holder = None

    def _advance(self) -> None:
        """Call `_advance_once` until nothing changes.

        This method is reentrant. A nested call only sets a flag, which keeps the recursion bounded.
        """
        self._has_changed = True
        if self._is_advancing:
            return
        self._is_advancing = True
        try:
            while self._has_changed and not self._unreported_nodes:
                self._has_changed = False
                self._advance_once()
        finally:
            self._is_advancing = False
        self._send_prompt_notice()

    def _advance_once(self) -> None:
        """Retry deferred requests, append held-back writes, and then grant the free locks."""
        if self._must_ask_witness:
            self._adopt_witnessed_rows()
        if self._deferred_by_token:
            self._retry_deferred()
        if self._is_free():
            for proposal_id in list(self._held_back_at_by_id):
                self._host.append_held_back(proposal_id)
        if self._has_changed:
            # Locks may have been released. Start over so that held-back writes go first.
            return
        self._grant_unblocked_rows()
        if self._is_free() and self._host.now() >= self._paused_until:
            self._grant_to_next_waiter()

    def _grant_to_next_waiter(self) -> None:
        first = next(filterfalse(self.rows.is_waiting, self._queue), None)
        # A transaction that only reads has no commit that could reveal a deposed leader's grant.
        if first is None or self._host.may_be_deposed():
            return
        token = first
        if self._may_overtake:
            token = next(filterfalse(self.rows.is_waiting, self._queued_row_holders), first)
        self._may_overtake = token == first
        self._grant_write_lock(token)

    def _retry_deferred(self) -> None:
        for token, (sender, message) in list(self._deferred_by_token.items()):
            if token in self._deferred_by_token and not self._must_defer(message):
                del self._deferred_by_token[token]
                self.on_message(sender, message)

    def _grant_unblocked_rows(self) -> None:
        if self.rows.requested_row_count and self._may_lack_row_locks():
            return
        for token in self.rows.grant_next():
            if token in self._queue or token == self.holder:
                # `admit` requested these rows, so no application process expects a response.
                self._requester_by_token[token].renew_rows(self._host.now())
            elif token in self._requester_by_token:
                self._grant_rows(token, ())

    def _grant_rows(self, token: bytes, unavailable_positions: tuple[int, ...]) -> None:
        requester = self._requester_by_token[token]
        requester.renew_rows(self._host.now())
        if requester.response is None:
            self._respond(
                token,
                LockMessage.GRANTED,
                index=self._last_write_index,
                unavailable_positions=unavailable_positions,
            )

    def _grant_write_lock(self, token: bytes) -> None:
        self._dequeue(token)
        now = self._host.now()
        self.holder = token
        self._granted_at = now
        self._granted_index = self._host.last_index
        # If all recent row locks were requested by holders of the write lock, the new holder may
        # lock rows without waiting for the leader's response.
        may_lock_rows_locally = (
            not self.rows.others_hold_rows(token)
            and now - self._non_holder_requested_rows_at > ROW_LOCK_TIMEOUT_S
            and now >= self._rows_restored_at
        )
        self._holder_may_have_unreported_rows = may_lock_rows_locally
        self._respond(
            token,
            LockMessage.GRANTED,
            index=self._granted_index,
            may_lock_rows_locally=may_lock_rows_locally,
            locked_tables=self.rows.locked_tables(token),
        )

    def pause(self, seconds: float) -> None:
        """Suspend write lock grants and ask the holder to yield, before a leadership transfer."""
        self._paused_until = self._host.now() + seconds

    def forget_node(self, node_id: str) -> None:
        """Release the locks of a node that has exited or is unreachable, except for row locks."""
        self._unreported_nodes.discard(node_id)
        self._deferred_by_token = {
            token: (sender, message)
            for token, (sender, message) in self._deferred_by_token.items()
            if sender != node_id
        }
        for token, requester in list(self._requester_by_token.items()):
            if requester.node_id != node_id:
                continue
            if not self.rows.holds_rows(token):
                self._end(token)
            elif token == self.holder or token in self._queue:
                self._revoke_write_lock(token)
        self._advance()

    # -- Time limits -----------------------------------------------------------------------------

    def sweep(self) -> None:
        """Enforce the time limits, and notify the lock holder if other transactions are waiting."""
        now = self._host.now()
        # After a stall, confirmations may still be unread, so don't expire unconfirmed locks until
        # the next sweep. Never skip two sweeps in a row: a constantly overloaded leader would
        # never release the locks of an unresponsive node.
        self._has_stalled = now - self._swept_at > STALL_THRESHOLD_S and not self._has_stalled
        self._swept_at = now
        if now >= self._reports_due_at:
            self._unreported_nodes.clear()
        for token, requester in list(self._requester_by_token.items()):
            if self.rows.is_waiting(token):
                self._limit_wait_for_rows(token, requester, now)
            self._sweep_requester(token, requester, now)
        if self.holder is not None:
            self._sweep_holder(self.holder, now)
        self._advance()
        self._reject_overdue_proposals(now)

    def _limit_wait_for_rows(self, token: bytes, requester: _Requester, now: float) -> None:
        """End a probable deadlock between databases.

        No leader sees such a deadlock in full. However, one of its transactions must have locked
        rows out of `DATABASES` order, and a holder of rows here must be waiting elsewhere.
        """
        if (
            now >= requester.may_deadlock_from
            and requester.response is None
            and any(
                self._requester_by_token[blocker].waits_for_rows
                for blocker in self.rows.blockers(token)
            )
        ):
            self.rows.withdraw_request(token)
            self._respond(token, LockMessage.DENIED)

    def _sweep_requester(self, token: bytes, requester: _Requester, now: float) -> None:
        """Release a transaction's expired locks, or acknowledge its waiting request."""
        holds_rows = self.rows.holds_rows(token)
        if holds_rows and self._have_rows_expired(token, requester, now):
            self.timed_out_count += 1
            self._revoke(token)
        elif now - requester.confirmed_at >= self._silence_timeout_s and not self._has_stalled:
            self._on_silence(token, now - requester.confirmed_at)
        elif not requester.is_acknowledged and requester.response is None:
            self._repeat_response(token, requester)

    def _on_silence(self, token: bytes, silent_s: float) -> None:
        """Release the locks of a transaction whose node has stopped confirming them.

        The write lock blocks everybody, and its loss only causes a replay. Row locks last longer,
        because a brief stall of the node or the network must not let another worker repeat a job.
        """
        holds_rows = self.rows.holds_rows(token)
        if not holds_rows or silent_s >= ROW_LOCK_TIMEOUT_S:
            if holds_rows or token == self.holder:
                self.timed_out_count += 1
            self._end(token)
        elif token == self.holder:
            self.timed_out_count += 1
            self._revoke_write_lock(token)
        else:
            self._ask_about_rows(token)

    def _ask_about_rows(self, token: bytes) -> None:
        """Make a node repeat a transaction's END message, in case that message was lost.

        A node responds with END to a grant for a transaction that it no longer serves. If the
        transaction is still there, the node ignores the grant, which has no request number.
        """
        requester = self._requester_by_token[token]
        now = self._host.now()
        if now - requester.asked_at >= SILENCE_TIMEOUT_S:
            requester.asked_at = now
            self._send(requester.node_id, LockMessage(token=token, kind=LockMessage.GRANTED))

    def _have_rows_expired(self, token: bytes, requester: _Requester, now: float) -> bool:
        """Return whether a transaction's process has stopped renewing its row locks.

        A process that is busy in a long call may be unable to renew them. Its locks don't expire
        while it waits for a lock or holds the write lock, because both states have other limits.
        """
        if self.rows.is_waiting(token) or token in self._queue or token == self.holder:
            return False
        return now - requester.rows_renewed_at >= ROW_LOCK_TIMEOUT_S and not self._has_stalled

    def _sweep_holder(self, token: bytes, now: float) -> None:
        """Under contention, revoke an expired write lock, or ask its holder to yield."""
        requester = self._requester_by_token[token]
        is_contended = self._held_back_at_by_id or self._queue or now < self._paused_until
        if (
            is_contended or self._deferred_by_token
        ) and now - self._granted_at >= requester.hold_limit_s:
            self.timed_out_count += 1
            self._revoke_write_lock(token)
        elif is_contended:
            self._send_wanted(token, requester)

    def _send_prompt_notice(self) -> None:
        """Notify the holder of its first waiter, if the holder has asked for that.

        Other holders wait for the next sweep. Most finish before then, which saves a message.
        """
        if self.holder is None or not (self._queue or self._held_back_at_by_id):
            return
        holder = self._requester_by_token[self.holder]
        if holder.needs_prompt_notice:
            holder.needs_prompt_notice = False
            self._send_wanted(self.holder, holder)

    def _send_wanted(self, token: bytes, holder: _Requester) -> None:
        notice = LockMessage(token=token, kind=LockMessage.WANTED)
        waiters = [self._requester_by_token[waiter] for waiter in self._queue]
        notice.holds_other_write_lock = any(waiter.holds_other_write_lock for waiter in waiters)
        notice.holds_yielded_rows = any(waiter.holds_yielded_rows for waiter in waiters)
        self._send(holder.node_id, notice)

    def _reject_overdue_proposals(self, now: float) -> None:
        overdue_ids = [
            proposal_id
            for proposal_id, since in self._held_back_at_by_id.items()
            if now - since >= HOLD_BACK_TIMEOUT_S
        ]
        for proposal_id in overdue_ids:
            if self._held_back_at_by_id.pop(proposal_id, None) is not None:
                self._host.reject_held_back(proposal_id)
