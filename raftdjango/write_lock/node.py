"""A node requests locks from the leader for its workers, and confirms the locks that they hold.

The node repeats each request until the leader answers. So a lost message, a dead worker, a dead
node or a new leader can only make a lock begin later or end earlier. The node tells a worker of a
grant once this machine has applied the entry that the grant names.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Protocol

from raftdjango.wire.application_pb2 import LockState
from raftdjango.wire.peer_pb2 import LockMessage
from raftdjango.write_lock.fairness import LockFairness
from raftdjango.write_lock.leader import SILENCE_S, KeeperHost, LockKeeper
from raftdjango.write_lock.limits import LOCK_BYTES_MAX, LOCKING_MAX

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftdjango.wire.application_pb2 import LockRequest

REPEAT_S = 0.25
"""The interval at which a node repeats itself to the leader, and answers a waiting worker."""
LAG_MAX = 256
"""A node with more unapplied entries does not request the write lock, as all would wait for it."""
WANTED_S = 0.5
"""How long a node assumes that others wait for the lock after the leader has said so."""
APPLIER_WAIT_S = 2.0
"""If the holder blocks the local applier for this long, it is asked to yield as if others waited.

The leader does not ask for that when the waiting entries change no rows.
"""
REQUESTS_MAX = 2**31
"""Request numbers start again from zero above this, because a message has 32 bits for them."""
NO_LEADER = "no leader is known, so most likely no majority of the nodes can be reached"
_FROM_LEADER = (
    LockMessage.GRANTED,
    LockMessage.WAITING,
    LockMessage.DENIED,
    LockMessage.LOST,
    LockMessage.WANTED,
)

Reply = Callable[[LockState], None]


class LocksHost(KeeperHost, Protocol):
    """The Raft state and the transport of the node on which `Locks` runs."""

    @property
    def node_id(self) -> str:
        """This node's member id."""

    @property
    def leader(self) -> str | None:
        """The member id of the leader, if this node knows one."""

    @property
    def applied_index(self) -> int:
        """The index of the last entry that the local database shows."""

    @property
    def has_caught_up(self) -> bool:
        """Whether this node has applied all that was committed when it first heard of a leader."""

    @property
    def commit_index(self) -> int:
        """The index of the last entry that this node knows to be committed."""

    def held_up(self) -> str:
        """Name the process that keeps this node from applying entries. Empty means none."""

    def send_lock_message(self, to: str, message: LockMessage) -> None:
        """Send a message to another node. The message may be lost."""


@dataclass(slots=True, eq=False)
class _PendingRequest:
    """A worker's request for locks that has not been granted or given up yet."""

    params: LockRequest
    answered: Reply | None
    """The callback that answers the worker. None while the worker is between two polls."""
    answer_by: float
    progress_at: float
    """When the leader or the applier last showed progress towards the grant."""
    number: int = 0
    """The number under which the request was sent to the leader, or 0 if it has not been sent."""
    after: int = 0
    """The log index that this node must apply before it sends the request."""
    waiting: LockMessage | None = None
    """The leader's latest WAITING message, which shows that the request is in its queue."""
    granted: LockMessage | None = None
    granted_at: float = 0.0

    def is_polled_by(self, params: LockRequest) -> bool:
        """Return whether the worker asks for the same again. One that tried NOWAIT may now wait."""
        is_same = self.granted is not None or params.wanted == self.params.wanted
        return self.answered is None and not params.rows and is_same

    def reset(self) -> None:
        """Forget that the request was sent, so that it is sent again under a new number."""
        self.number, self.granted, self.waiting = 0, None, None


@dataclass(slots=True, eq=False)
class _Transaction:
    """A node's record of a local transaction that holds or waits for locks."""

    request: _PendingRequest | None = None
    lock: LockMessage | None = None
    """The KEEP message that reports the write lock to a new leader. None without the lock."""
    rows: list[LockMessage] = field(default_factory=list)
    """The KEEP messages that report the row locks to a new leader."""
    rows_are_wanted: bool = False
    """Whether other transactions have requested rows since the grant said that all were free."""
    unlocked: int = 0
    """The transaction has released the write lock of every request up to this number."""
    silence_s: float = 0.0
    """How long the worker may be silent while others wait for the lock. 0 means no limit."""
    heard_at: float = 0.0
    applied_at: float = 0.0
    """When the worker last called `keep` while this node had applied every committed entry."""
    wanted_at: float = float("-inf")
    waiter_holds_another: bool = False
    confirmed_at: float = float("-inf")


class Locks:
    """The locks that this machine's workers hold or wait for in one group."""

    def __init__(self, host: LocksHost, *, election_timeout_s: float) -> None:
        self._host = host
        self.turns = LockFairness(lapse_s=max(election_timeout_s / 2, REPEAT_S))
        self._transactions: dict[bytes, _Transaction] = {}
        self._awaiting_apply: set[bytes] = set()
        """The tokens of the requests that may advance when more entries are applied."""
        self._last_number = 0
        self._has_leader = False
        self._last_leader: str | None = None
        self._leader_since = host.now()
        self._is_welcomed = False
        """Whether the leader has confirmed with WELCOME that it knows this node's locks."""
        self._ready_sent_at = 0.0
        self._is_draining = False
        self.keeper = LockKeeper(host, self._send, election_timeout_s)

    def __contains__(self, token: bytes) -> bool:
        return token in self._transactions

    @property
    def is_idle(self) -> bool:
        """Whether `sweep` has nothing to repeat and no time limit to enforce."""
        return self._is_welcomed and not self._transactions and not len(self.keeper)

    @property
    def is_held_here(self) -> bool:
        """Whether a worker on this machine holds the write lock."""
        return any(each.lock is not None for each in self._transactions.values())

    def is_held_by(self, tokens: Iterable[bytes]) -> bool:
        """Return whether one of these transactions holds the write lock."""
        return any(each and each.lock for each in map(self._transactions.get, tokens))

    # -- requests from workers -------------------------------------------------------------------

    def take(self, params: LockRequest, *, deadline: float, answered: Reply) -> None:
        """Request row locks or, if `params` names no rows, the write lock. Call `answered` once.

        A request with `stall_timeout_ms` is answered within `REPEAT_S`. If it is still waiting then, it
        keeps its place in the queue and the worker asks again.
        """
        token, now = params.proposal_id, self._host.now()
        is_full = token not in self._transactions and len(self._transactions) >= LOCKING_MAX
        if is_full or len(params.rows) > LOCK_BYTES_MAX:
            answered(LockState(reason="too many transactions wait for locks"))
            return
        if self._last_number >= REQUESTS_MAX and not self._transactions:
            self._last_number = 0
        transaction = self._transactions.setdefault(token, _Transaction())
        lock = transaction.lock
        if params.rows and lock and lock.rows_are_free and not transaction.rows_are_wanted:
            transaction.rows.append(
                LockMessage(token=token, kind=LockMessage.KEEP, rows=params.rows)
            )
            self._send_to_leader(transaction.rows[-1])
            answered(LockState(granted=True))
            return
        answer_by = now + REPEAT_S if params.stall_timeout_ms else deadline
        request = transaction.request
        if request is not None and request.is_polled_by(params):
            request.params, request.answered, request.answer_by = params, answered, answer_by
        else:
            if request is not None and request.answered is not None:
                request.answered(LockState(reason="the transaction has asked for another lock"))
            if not params.rows:
                transaction.lock, transaction.unlocked = None, self._last_number
            # A transaction that can begin without the lock does not wait for a leader that has been
            # missing for long, because reads need no majority.
            is_leaderless = params.optional and self._host.leader is None
            since = self._leader_since if is_leaderless else now
            request = transaction.request = _PendingRequest(
                params, answered, answer_by, progress_at=since
            )
        self._advance(token, transaction, request)

    def keep(self, token: bytes) -> LockState:
        """Note that a holder is alive. Return whether it still has the lock, and if others wait."""
        transaction = self._transactions.get(token)
        if transaction is None or transaction.lock is None:
            return LockState()
        transaction.heard_at = self._host.now()
        if self._host.applied_index >= self._host.commit_index:
            transaction.applied_at = transaction.heard_at
        wanted, holds_another = self._is_wanted(transaction), transaction.waiter_holds_another
        return LockState(granted=True, wanted=wanted, waiter_holds_another=holds_another)

    def unlock(self, token: bytes) -> None:
        """Release the write lock, or stop waiting for it. The transaction keeps its row locks."""
        transaction = self._transactions.get(token)
        if transaction is None:
            return
        if transaction.request is not None and not transaction.request.params.rows:
            self._finish(
                token, transaction, LockState(reason="the transaction has stopped waiting")
            )
        transaction.lock, transaction.unlocked = None, self._last_number
        self._confirm(token, transaction)

    def end(self, token: bytes) -> None:
        """Release all locks of a transaction that has ended or whose worker is gone."""
        self._awaiting_apply.discard(token)
        if self._transactions.pop(token, None) is not None:
            self._send_to_leader(LockMessage(token=token, kind=LockMessage.END))

    def drain(self) -> None:
        """Before this node stops, ask a local holder to yield and refuse further write locks."""
        self._is_draining = True

    def _is_wanted(self, transaction: _Transaction) -> bool:
        others_wait = self._host.now() - transaction.wanted_at < WANTED_S
        # A holder that has written blocks this machine's applier, and with it all fresh reads.
        blocks_applier = transaction.heard_at - transaction.applied_at > APPLIER_WAIT_S
        return others_wait or blocks_applier or self._is_draining

    # -- advancing a request ---------------------------------------------------------------------

    def _advance(self, token: bytes, transaction: _Transaction, request: _PendingRequest) -> None:
        """Take a request as far as possible now: ask the leader, answer the worker, or give up."""
        host, params, now = self._host, request.params, self._host.now()
        if self._is_draining and not params.rows:
            # Even if it is granted: the node may have found no holder, and take no more commits.
            self._give_up(token, transaction, request)
            return
        granted = request.granted
        if granted and request.answered and (params.at_once or host.applied_index >= granted.index):
            self._deliver_grant(token, transaction, request, granted)
            return
        rests = not params.rows and self.turns.rests(now)
        self._note_progress(request, now, rests=rests)
        if params.stall_timeout_ms:
            is_late = now - request.progress_at >= params.stall_timeout_ms / 1000
            is_late |= request.answered is None and now >= request.answer_by + SILENCE_S
        else:
            is_late = now >= request.answer_by
        if is_late:
            self._give_up(token, transaction, request)
        elif granted is not None and not params.rows and self._has_lapsed(request, now):
            # This machine lags and must not starve the others. It releases the lock, and asks again
            # when it has caught up.
            self.turns.on_turn(granted.index, now - request.granted_at, now)
            transaction.unlocked, request.after = request.number, granted.index
            request.reset()
            self._confirm(token, transaction)
        elif not (request.number or rests) and self._may_ask(request):
            self._last_number += 1
            request.number = self._last_number
            self._confirm(token, transaction)
        elif params.stall_timeout_ms and request.answered is not None and now >= request.answer_by:
            answered, request.answered = request.answered, None
            answered(LockState(waiting=True, reason=self._describe_wait(request)))
        # After a rest, `sweep` sends the requests in the order in which they have come.
        if transaction.request is request and (request.granted or not (request.number or rests)):
            self._awaiting_apply.add(token)

    def _note_progress(self, request: _PendingRequest, now: float, *, rests: bool) -> None:
        """Count waiting for the applier as progress: a large entry may take long to reach a majority.

        A leader without a majority steps down by itself, which ends the wait.
        """
        host, granted = self._host, request.granted
        awaited = max(request.after, granted.index if granted else 0)
        waits = host.leader is not None and (rests or host.applied_index < awaited)
        is_behind = host.applied_index < host.commit_index
        if (waits or is_behind) and host.has_caught_up and not host.held_up():
            request.progress_at = now
            if granted or not request.number:
                self.turns.on_kept(now)

    def _has_lapsed(self, request: _PendingRequest, now: float) -> bool:
        # A worker that has stopped asking gets no second, longer chance.
        is_repeated = bool(request.after) and now < request.answer_by + REPEAT_S
        return now - request.granted_at >= self.turns.patience_s(now, is_repeated=is_repeated)

    def _may_ask(self, request: _PendingRequest) -> bool:
        host = self._host
        if host.leader is None:
            return False
        if request.params.rows:
            return True
        needed = max(request.after, host.commit_index - LAG_MAX)
        return host.has_caught_up and host.applied_index >= needed and not host.held_up()

    def _describe_wait(self, request: _PendingRequest) -> str:
        """Return what the request is waiting for, in words for an error message."""
        host, waiting = self._host, request.waiting
        if self._is_draining:
            return "the raftnode is being stopped"
        if host.leader is None:
            return NO_LEADER
        if process := host.held_up():
            return f"the local database's write lock is held by {process}"
        if request.granted is not None or not request.number:
            if self.turns.is_slow:
                return f"this machine {self.turns.describe(host.now())}; check its disk"
            return "this machine has not caught up with the cluster, or no majority answers"
        if waiting is None or not waiting.holder or host.now() - request.progress_at > 2 * REPEAT_S:
            return "the leader has not granted the write lock"
        return (
            f"the database is locked: {waiting.holder} has had the write lock for "
            f"{waiting.held_ms / 1000:.1f} s"
        )

    def _deliver_grant(
        self,
        token: bytes,
        transaction: _Transaction,
        request: _PendingRequest,
        granted: LockMessage,
    ) -> None:
        kept = self._message_for(token, request, LockMessage.KEEP)
        kept.index, kept.rows_are_free = granted.index, granted.rows_are_free
        kept.taken.extend(granted.taken)
        if request.params.rows:
            transaction.rows.append(kept)
        else:
            transaction.lock = kept
            transaction.heard_at = transaction.applied_at = now = self._host.now()
            self.turns.on_turn(granted.index, now - request.granted_at, now)
            transaction.silence_s = request.params.silence_ms / 1000
        state = LockState(
            granted=True,
            index=granted.index,
            taken=granted.taken,
            locked_tables=granted.locked_tables,
        )
        self._finish(token, transaction, state)

    def _give_up(self, token: bytes, transaction: _Transaction, request: _PendingRequest) -> None:
        self._send_to_leader(
            LockMessage(token=token, kind=LockMessage.GIVE_UP, request=request.number)
        )
        if not request.params.rows:
            transaction.unlocked = self._last_number
        # With `stopping` the worker waits for the restarted node, as it does for a proposal.
        state = LockState(reason=self._describe_wait(request), stopping=self._is_draining)
        self._finish(token, transaction, state)

    def _finish(self, token: bytes, transaction: _Transaction, state: LockState) -> None:
        request, transaction.request = transaction.request, None
        assert request is not None
        self._awaiting_apply.discard(token)
        if transaction.lock is None and not transaction.rows:
            self.end(token)
        if request.answered is not None:
            request.answered(state)

    # -- events on this node ---------------------------------------------------------------------

    def on_applied(self) -> None:
        """Advance the requests that were waiting for the local database to show more entries."""
        if self.turns.awaited:
            self.turns.on_applied(self._host.applied_index, self._host.now())
        tokens, self._awaiting_apply = self._awaiting_apply, set()
        self._advance_all(sorted(tokens))

    def _advance_all(self, tokens: Iterable[bytes]) -> None:
        for token in tokens:
            transaction = self._transactions.get(token)
            if transaction is not None and transaction.request is not None:
                self._advance(token, transaction, transaction.request)

    def sweep(self) -> None:
        """Repeat the messages that may have been lost, and enforce the time limits."""
        now = self._host.now()
        if not self._is_welcomed and now - self._ready_sent_at >= REPEAT_S:
            self._send_ready()
        self._advance_all(list(self._transactions))
        for token, each in list(self._transactions.items()):
            is_silent = each.lock is not None and 0 < each.silence_s < now - each.heard_at
            if is_silent and self._is_wanted(each):
                self.unlock(token)
            elif now - each.confirmed_at >= REPEAT_S:
                self._confirm(token, each)
        if len(self.keeper):
            self.keeper.sweep()

    def on_leader(self, members: Iterable[str]) -> None:
        """Report this node's locks to the leader, after the leader or the term has changed."""
        host = self._host
        if host.leader is not None or self._has_leader:
            self._leader_since = host.now()
        # No report is awaited from the previous leader. It is dead, or it let its holder finish
        # before it handed over.
        awaited = set(members) - {self._last_leader} | {host.node_id}
        self.keeper.begin_term(awaited if host.leader == host.node_id else ())
        self._has_leader, self._is_welcomed = host.leader is not None, False
        self._last_leader = host.leader or self._last_leader
        for transaction in list(self._transactions.values()):
            if (request := transaction.request) is not None:
                request.reset()
                # Later entries may be lost with the leader that named them.
                request.after = min(request.after, host.commit_index)
                if host.leader is not None:
                    request.progress_at = host.now()
            for kept in filter(None, [*transaction.rows, transaction.lock]):
                kept.rows_are_free = False
                self._send_to_leader(kept)
        self._send_ready()

    # -- messages between nodes ------------------------------------------------------------------

    def on_lock_message(self, sender: str, message: LockMessage) -> None:
        """Handle a lock message from a peer or from this node itself."""
        if message.kind == LockMessage.WELCOME:
            self._is_welcomed |= sender == self._host.leader
            self._advance_all(list(self._transactions))
        elif message.kind in _FROM_LEADER:
            self._on_leader_message(sender, message)
        elif self._host.leader == self._host.node_id:
            self.keeper.on_message(sender, message)

    def _on_leader_message(self, sender: str, message: LockMessage) -> None:
        token = message.token
        transaction = self._transactions.get(token)
        if transaction is None:
            # The grant came too late: no worker here wants it.
            if message.kind == LockMessage.GRANTED:
                self._send(sender, LockMessage(token=token, kind=LockMessage.END))
            return
        request = transaction.request
        if message.kind == LockMessage.WANTED and message.rows_are_free:
            transaction.rows_are_wanted = True
            # Messages keep their order, so the leader has had every KEEP when this arrives.
            self._send(sender, LockMessage(token=token, kind=LockMessage.READY))
        elif message.kind == LockMessage.WANTED:
            transaction.wanted_at = self._host.now()
            transaction.waiter_holds_another = message.holds_another
        elif message.kind == LockMessage.LOST:
            transaction.lock, transaction.rows = None, []
            if request is None:
                self.end(token)
            else:
                request.reset()
        elif request is not None:
            self._on_answer(transaction, request, message)

    def _on_answer(
        self, transaction: _Transaction, request: _PendingRequest, message: LockMessage
    ) -> None:
        token, now = message.token, self._host.now()
        if message.request > request.number:
            # The leader answers a request that this node has dropped, or sent before a restart.
            self._last_number = max(self._last_number, message.request)
            if transaction.lock is None:
                transaction.unlocked = self._last_number
            request.reset()
        elif not request.number or message.request != request.number:
            pass  # The answer is for an earlier request.
        elif message.kind == LockMessage.WAITING:
            request.waiting, request.progress_at = message, now
        elif message.kind == LockMessage.DENIED:
            state = LockState(taken=message.taken, reason="the leader has refused the lock")
            self._finish(token, transaction, state)
        elif request.granted is None:
            request.granted, request.granted_at, request.progress_at = message, now, now
            self._advance(token, transaction, request)

    def _confirm(self, token: bytes, transaction: _Transaction) -> None:
        """Tell the leader what the transaction waits for, or that it still needs its locks."""
        transaction.confirmed_at = self._host.now()
        request = transaction.request
        number = request.number if request is not None and request.granted is None else 0
        if request is not None and number and request.waiting is None:
            self._send_to_leader(self._message_for(token, request, LockMessage.ACQUIRE))
        elif (request and request.number) or transaction.lock is not None or transaction.rows:
            hold = LockMessage(
                token=token, kind=LockMessage.HOLD, request=number, unlocked=transaction.unlocked
            )
            self._send_to_leader(hold)
        elif request is not None:
            # The transaction holds nothing, and its request will be sent later.
            self._send_to_leader(LockMessage(token=token, kind=LockMessage.END))
        else:
            self.end(token)

    def _message_for(
        self, token: bytes, request: _PendingRequest, kind: LockMessage.Kind
    ) -> LockMessage:
        params = request.params
        return LockMessage(
            token=token,
            kind=kind,
            request=request.number,
            rows=params.rows,
            wanted=params.wanted,  # type: ignore[arg-type]
            hold_limit_ms=params.hold_limit_ms,
            holder=params.holder,
            holds_another=params.holds_another,
        )

    def _send_ready(self) -> None:
        self._ready_sent_at = self._host.now()
        self._send_to_leader(LockMessage(kind=LockMessage.READY))

    def _send_to_leader(self, message: LockMessage) -> None:
        if self._host.leader is not None:
            self._send(self._host.leader, message)

    def _send(self, to: str, message: LockMessage) -> None:
        if to == self._host.node_id:
            self.on_lock_message(to, message)
        else:
            self._host.send_lock_message(to, message)
