"""A node asks the leader for locks on behalf of its workers, and confirms those that they have.

It repeats a request until the leader answers.  So a lost message, a dead worker, a dead node and a new leader all
come to the same: a lock that begins later or ends early.  A worker is told of a grant once this machine has
applied the entry that the grant names.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Protocol

from raftdjango.wire.peer_pb2 import LockMessage
from raftdjango.wire.worker_pb2 import LockState
from raftdjango.write_lock.leader import SILENCE_S, LeaderView, LockKeeper
from raftdjango.write_lock.limits import LOCK_BYTES_MAX, LOCKING_MAX

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftdjango.wire.worker_pb2 import LockRequest

REPEAT_S = 0.25
"""The time between two messages about the same transaction, and between two answers to a worker that waits."""
LAG_MAX = 256
"""A node that has more committed entries to apply does not ask for the write lock: all would wait for it."""
WANTED_S = 0.5
"""How long it holds that others wait, once the leader has said so."""
APPLIER_WAIT_S = 2.0
"""After so long, entries that change no rows count as waiting for the holder, too."""
WELCOME_S = 3.0
"""How long a node waits for a leader of this release, before it makes do with the turns of an earlier one."""
REQUESTS_MAX = 2**31
"""Requests are numbered anew from here on, since a message has 32 bits for the number."""
NO_LEADER = "no leader is known, so most likely no majority of the nodes can be reached"
_FROM_LEADER = (
    LockMessage.GRANTED,
    LockMessage.WAITING,
    LockMessage.REFUSED,
    LockMessage.LOST,
    LockMessage.WANTED,
)

Told = Callable[[LockState], None]


class NodeView(LeaderView, Protocol):
    """What a node's locks need from its group."""

    node_id: str
    leader: str | None
    applied_index: int
    has_caught_up: bool

    @property
    def commit_index(self) -> int:
        """The last entry that this node knows to be committed."""

    def held_up(self) -> str:
        """Name the process that keeps this node from applying entries; empty if none does."""

    def send_turn(self, to: str, item: LockMessage) -> None:
        """Send a message to another node; it may be lost."""


@dataclass(slots=True, eq=False)
class _Request:
    """What a worker waits for."""

    take: LockRequest
    told: Told | None
    """None between two questions of a worker that waits for the write lock."""
    answer_by: float
    progress_at: float
    """When the leader or the applier was last seen to work towards the grant."""
    number: int = 0
    """0 while the leader has not been asked."""
    after: int = 0
    """This node applies the log up to here before it asks."""
    waiting: LockMessage | None = None
    """The leader's latest word that the request is in its queue."""
    granted: LockMessage | None = None
    granted_at: float = 0.0

    def ask_anew(self) -> None:
        """Forget that the leader was asked."""
        self.number, self.granted, self.waiting = 0, None, None


@dataclass(slots=True, eq=False)
class _Transaction:
    """A worker's transaction that has locks or waits for some."""

    request: _Request | None = None
    lock: LockMessage | None = None
    """The write lock, as a new leader is told of it."""
    rows: list[LockMessage] = field(default_factory=list)
    """The row locks, likewise."""
    rows_are_wanted: bool = False
    """Whether others have asked for rows since a grant said that all were free."""
    unlocked: int = 0
    """The number of the last request for the write lock that the transaction has done with."""
    silence_s: float = 0.0
    """How long its worker may be silent while others wait; 0 for as long as it likes."""
    heard_at: float = 0.0
    applied_at: float = 0.0
    """When its worker last asked while this node had applied all that is committed."""
    wanted_at: float = float("-inf")
    said_at: float = float("-inf")


class Locks:
    """The locks of one group's workers on this machine."""

    def __init__(self, view: NodeView, *, election_timeout_s: float) -> None:
        self._view = view
        self._lapse_s = max(election_timeout_s / 2, REPEAT_S)
        self._transactions: dict[bytes, _Transaction] = {}
        self._coming: set[bytes] = set()
        """The transactions whose request waits for the applier."""
        self._requests = 0
        self._has_leader = False
        self._last_leader: str | None = None
        self._leader_since = view.now()
        self._is_welcome = False
        """Whether the leader has shown that it is of a release with the write lock."""
        self._greeted_at = 0.0
        self._is_draining = False
        self.keeper = LockKeeper(view, self._say_to)

    def __contains__(self, token: bytes) -> bool:
        return token in self._transactions

    @property
    def is_held_here(self) -> bool:
        """Whether a worker of this machine has the write lock."""
        return any(each.lock is not None for each in self._transactions.values())

    def is_held_by(self, tokens: Iterable[bytes]) -> bool:
        """Whether one of these transactions has the write lock."""
        return any(each and each.lock for each in map(self._transactions.get, tokens))

    # -- what workers ask ----------------------------------------------------------------------

    def take(self, take: LockRequest, *, deadline: float, told: Told) -> None:
        """Ask for rows, or without rows for the write lock; `told` is called once.

        A request with `patience_ms` is answered within `REPEAT_S`.  If it still waits then, it keeps its place,
        and the worker asks again.
        """
        token, now = take.proposal_id, self._view.now()
        known = self._transactions.get(token)
        if (known is None and len(self._transactions) >= LOCKING_MAX) or len(
            take.rows
        ) > LOCK_BYTES_MAX:
            told(LockState(why="too many transactions wait for locks"))
            return
        if self._requests >= REQUESTS_MAX and not self._transactions:
            self._requests = 0
        transaction = self._transactions.setdefault(token, _Transaction())
        lock = transaction.lock
        if take.rows and lock and lock.rows_are_free and not transaction.rows_are_wanted:
            transaction.rows.append(LockMessage(token=token, kind=LockMessage.KEEP, rows=take.rows))
            self._tell_leader(transaction.rows[-1])
            told(LockState(begun=True))
            return
        answer_by = now + REPEAT_S if take.patience_ms else deadline
        request = transaction.request
        if request is not None and request.told is None and not take.rows:
            request.told, request.answer_by = told, answer_by
        else:
            if request is not None and request.told is not None:
                request.told(LockState(why="the transaction has asked for another lock"))
            if not take.rows:
                transaction.lock, transaction.unlocked = None, self._requests
            # Reading must not wait for a leader that has been missing for long.
            is_leaderless = take.optional and self._view.leader is None
            since = self._leader_since if is_leaderless else now
            request = transaction.request = _Request(take, told, answer_by, progress_at=since)
        self._advance(token, transaction, request)

    def keep(self, token: bytes) -> LockState:
        """A holder shows that it is alive: tell it whether it has the lock still, and whether others wait."""
        transaction = self._transactions.get(token)
        if transaction is None or transaction.lock is None:
            return LockState()
        transaction.heard_at = self._view.now()
        if self._view.applied_index >= self._view.commit_index:
            transaction.applied_at = transaction.heard_at
        return LockState(begun=True, wanted=self._is_wanted(transaction))

    def unlock(self, token: bytes) -> None:
        """Give the write lock back, or stop waiting for it; the transaction keeps its rows."""
        transaction = self._transactions.get(token)
        if transaction is None:
            return
        if transaction.request is not None and not transaction.request.take.rows:
            self._settle(token, transaction, LockState(why="the transaction has stopped waiting"))
        transaction.lock, transaction.unlocked = None, self._requests
        if self._is_welcome:
            self._confirm(token, transaction)
        else:
            self.end(token)

    def end(self, token: bytes) -> None:
        """The transaction is over, or its worker is gone."""
        self._coming.discard(token)
        if self._transactions.pop(token, None) is not None:
            self._tell_leader(LockMessage(token=token, kind=LockMessage.END))

    def drain(self) -> None:
        """This node is about to stop: ask its holder to yield."""
        self._is_draining = True

    def _is_wanted(self, transaction: _Transaction) -> bool:
        is_told = self._view.now() - transaction.wanted_at < WANTED_S
        is_older_leader = not self._is_welcome and self._view.now() - self._leader_since > WELCOME_S
        # A holder that has written keeps this machine's applier waiting, and so its fresh reads.
        holds_up = transaction.heard_at - transaction.applied_at > APPLIER_WAIT_S
        return is_told or holds_up or is_older_leader or self._is_draining

    # -- a request's way -----------------------------------------------------------------------

    def _advance(self, token: bytes, transaction: _Transaction, request: _Request) -> None:
        """Take a request as far as it can go now: ask the leader, answer the worker, or give up."""
        view, take, now = self._view, request.take, self._view.now()
        granted = request.granted
        if granted and request.told and (take.at_once or view.applied_index >= granted.index):
            self._begin(token, transaction, request, granted)
            return
        # A large entry may take long to reach a majority.  A leader that has none steps down by itself.
        awaited = max(request.after, granted.index if granted else 0) if view.leader else 0
        if (
            view.applied_index < max(view.commit_index, awaited)
            and view.has_caught_up
            and not view.held_up()
        ):
            request.progress_at = now
        if take.patience_ms:
            is_late = now - request.progress_at >= take.patience_ms / 1000
            is_late |= request.told is None and now >= request.answer_by + SILENCE_S
        else:
            is_late = now >= request.answer_by
        if is_late or (self._is_draining and not take.rows):
            self._give_up(token, transaction, request)
        elif granted is not None and not take.rows and now - request.granted_at >= self._lapse_s:
            # This machine lags, and must not starve the others.  It asks again when it has caught up.
            transaction.unlocked, request.after = request.number, granted.index
            request.ask_anew()
            self._confirm(token, transaction)
        elif not request.number and self._may_ask(request):
            self._requests += 1
            request.number = self._requests
            self._confirm(token, transaction)
        elif take.patience_ms and request.told is not None and now >= request.answer_by:
            told, request.told = request.told, None
            told(LockState(waiting=True, why=self._obstacle(request)))
        if transaction.request is request and (request.granted or not request.number):
            self._coming.add(token)

    def _may_ask(self, request: _Request) -> bool:
        view = self._view
        if view.leader is None:
            return False
        if request.take.rows or not request.take.patience_ms:
            return True
        if not self._is_welcome and view.now() - self._leader_since < WELCOME_S:
            request.progress_at = view.now()
            return False
        needed = max(request.after, view.commit_index - LAG_MAX)
        return view.has_caught_up and view.applied_index >= needed and not view.held_up()

    def _obstacle(self, request: _Request) -> str:
        """Say what the request waits for."""
        view, waiting = self._view, request.waiting
        if self._is_draining:
            return "the raftnode is being stopped"
        if view.leader is None:
            return NO_LEADER
        if process := view.held_up():
            return f"the local database's write lock is held by {process}"
        if request.granted is not None or not request.number:
            return "this machine has not caught up with the cluster, or no majority answers"
        if waiting is None or not waiting.holder or view.now() - request.progress_at > 2 * REPEAT_S:
            return "the leader has not granted the write lock"
        return (
            f"the database is locked: {waiting.holder} has had the write lock for "
            f"{waiting.held_ms / 1000:.1f} s"
        )

    def _begin(
        self, token: bytes, transaction: _Transaction, request: _Request, granted: LockMessage
    ) -> None:
        kept = self._message(token, request, LockMessage.KEEP)
        kept.index, kept.rows_are_free = granted.index, granted.rows_are_free
        kept.taken.extend(granted.taken)
        if request.take.rows:
            transaction.rows.append(kept)
        else:
            transaction.lock = kept
            transaction.heard_at = transaction.applied_at = self._view.now()
            transaction.silence_s = request.take.silence_ms / 1000
        state = LockState(
            begun=True,
            index=granted.index,
            taken=granted.taken,
            locked_tables=granted.locked_tables,
        )
        self._settle(token, transaction, state)

    def _give_up(self, token: bytes, transaction: _Transaction, request: _Request) -> None:
        self._tell_leader(
            LockMessage(token=token, kind=LockMessage.GIVE_UP, request=request.number)
        )
        if not request.take.rows:
            transaction.unlocked = self._requests
        # A worker whose node stops waits for the next one, as it does for a proposal.
        state = LockState(why=self._obstacle(request), stopping=self._is_draining)
        self._settle(token, transaction, state)

    def _settle(self, token: bytes, transaction: _Transaction, state: LockState) -> None:
        request, transaction.request = transaction.request, None
        assert request is not None
        self._coming.discard(token)
        if transaction.lock is None and not transaction.rows:
            self.end(token)
        if request.told is not None:
            request.told(state)

    # -- what the group reports ----------------------------------------------------------------

    def on_applied(self) -> None:
        """The local database shows more entries now."""
        coming, self._coming = self._coming, set()
        self._advance_all(sorted(coming))

    def _advance_all(self, tokens: Iterable[bytes]) -> None:
        for token in tokens:
            transaction = self._transactions.get(token)
            if transaction is not None and transaction.request is not None:
                self._advance(token, transaction, transaction.request)

    def sweep(self) -> None:
        """Repeat what may have been lost, and end what has lasted too long."""
        now = self._view.now()
        if not self._is_welcome and now - self._greeted_at >= REPEAT_S:
            self._greet()
        self._advance_all(list(self._transactions))
        for token, each in list(self._transactions.items()):
            is_silent = each.lock is not None and 0 < each.silence_s < now - each.heard_at
            if is_silent and self._is_wanted(each):
                self.unlock(token)
            elif now - each.said_at >= REPEAT_S:
                self._confirm(token, each)
        if len(self.keeper):
            self.keeper.sweep()

    def on_leader(self, members: Iterable[str]) -> None:
        """The leader or the term has changed: tell the leader what this node's workers have."""
        view = self._view
        if view.leader is not None or self._has_leader:
            self._leader_since = view.now()
        # The last leader is dead, or has waited for its holder before it handed over.
        awaited = set(members) - {self._last_leader} | {view.node_id}
        self.keeper.begin_term(awaited if view.leader == view.node_id else ())
        self._has_leader, self._is_welcome = view.leader is not None, False
        self._last_leader = view.leader or self._last_leader
        for transaction in list(self._transactions.values()):
            if (request := transaction.request) is not None:
                request.ask_anew()
            for kept in filter(None, [*transaction.rows, transaction.lock]):
                kept.rows_are_free = False
                self._tell_leader(kept)
        self._greet()

    # -- between nodes -------------------------------------------------------------------------

    def on_turn(self, sender: str, item: LockMessage) -> None:
        """Take a message of a peer, or of this node itself."""
        if item.kind == LockMessage.WELCOME:
            self._is_welcome |= sender == self._view.leader
            self._advance_all(list(self._transactions))
        elif item.kind in _FROM_LEADER:
            self._answered(sender, item)
        elif self._view.leader == self._view.node_id:
            self.keeper.hear(sender, item)

    def _answered(self, sender: str, item: LockMessage) -> None:
        token = item.token
        transaction = self._transactions.get(token)
        if transaction is None:
            if item.kind == LockMessage.GRANTED:  # It came too late: no worker here wants it.
                self._say_to(sender, LockMessage(token=token, kind=LockMessage.END))
            return
        request = transaction.request
        if item.kind == LockMessage.WANTED and item.rows_are_free:
            transaction.rows_are_wanted = True
            self._say_to(
                sender, LockMessage(token=token, kind=LockMessage.READY)
            )  # It follows every KEEP.
        elif item.kind == LockMessage.WANTED:
            transaction.wanted_at = self._view.now()
        elif item.kind == LockMessage.LOST:
            transaction.lock, transaction.rows = None, []
            if request is None:
                self.end(token)
            else:
                request.ask_anew()
        elif request is not None:
            self._request_answered(transaction, request, item)

    def _request_answered(
        self, transaction: _Transaction, request: _Request, item: LockMessage
    ) -> None:
        token, now = item.token, self._view.now()
        if item.request > request.number:
            # It answers a request that this node has dropped, or has made before it was restarted.
            self._requests = max(self._requests, item.request)
            if transaction.lock is None:
                transaction.unlocked = self._requests
            request.ask_anew()
        elif not request.number or item.request not in (0, request.number):
            pass  # It answers an earlier request.  The first release does not number them.
        elif item.kind == LockMessage.WAITING:
            request.waiting, request.progress_at = item, now
        elif item.kind == LockMessage.REFUSED:
            state = LockState(taken=item.taken, why="the leader has refused the lock")
            self._settle(token, transaction, state)
        elif request.granted is None:
            request.granted, request.granted_at, request.progress_at = item, now, now
            self._advance(token, transaction, request)

    def _confirm(self, token: bytes, transaction: _Transaction) -> None:
        """Tell the leader what the transaction waits for, or that it needs what it has."""
        transaction.said_at = self._view.now()
        request = transaction.request
        number = request.number if request is not None and request.granted is None else 0
        if request is not None and number and request.waiting is None:
            self._tell_leader(self._message(token, request, LockMessage.TAKE))
        elif (request and request.number) or transaction.lock is not None or transaction.rows:
            hold = LockMessage(
                token=token, kind=LockMessage.HOLD, request=number, unlocked=transaction.unlocked
            )
            self._tell_leader(hold)
        elif request is not None:
            self._tell_leader(
                LockMessage(token=token, kind=LockMessage.END)
            )  # It has nothing, and asks later.
        else:
            self.end(token)

    def _message(self, token: bytes, request: _Request, kind: LockMessage.Kind) -> LockMessage:
        take = request.take
        return LockMessage(
            token=token,
            kind=kind,
            request=request.number,
            rows=take.rows,
            wanted=take.wanted,  # type: ignore[arg-type]
            longest_ms=take.longest_ms,
            holder=take.holder,
        )

    def _greet(self) -> None:
        self._greeted_at = self._view.now()
        self._tell_leader(LockMessage(kind=LockMessage.READY))

    def _tell_leader(self, item: LockMessage) -> None:
        if self._view.leader is not None:
            self._say_to(self._view.leader, item)

    def _say_to(self, to: str, item: LockMessage) -> None:
        if to == self._view.node_id:
            self.on_turn(to, item)
        else:
            self._view.send_turn(to, item)
