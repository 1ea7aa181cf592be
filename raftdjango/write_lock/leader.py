"""The leader grants the write lock in order of request, and holds other writes back meanwhile.

A transaction is identified by its *token*, which is the id of the proposal that will commit it.
When the leader appends that proposal, all locks of the transaction end.

A write that comes without the lock is appended between two holders. If it has waited for `HOLD_BACK_S`,
the leader sends it back, and its worker queues for the lock instead.

The leader keeps locks in memory only. It ends the locks of a node that falls silent. A new leader
learns from the nodes which locks their workers hold.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

from raftdjango.entries import MalformedCommand, Wanted, member_name
from raftdjango.entries.locked_rows import PackedRowName, decode_locked_rows, is_write
from raftdjango.wire.peer_pb2 import LockMessage
from raftdjango.wire.placement import NotAppended
from raftdjango.write_lock.limits import (
    LIMIT_S,
    LOCKED_ROWS_MAX,
    LOCKED_ROWS_TOTAL_MAX,
    LOCKING_MAX,
    ROWS_LIMIT_S,
)
from raftdjango.write_lock.rows import RowLocks, RowsResult

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from raftdjango.wire.status import LocksStatus

SILENCE_S = 1.0
"""How long locks last without a confirmation, unless the election timeout is longer.

A node confirms them several times a second.
"""
STALL_S = 0.25
"""A longer time between two sweeps means that the leader's own process has stood still."""
GATHER_S = 0.25
"""The longest time that a new leader waits for the nodes to report their workers' locks."""
HOLD_BACK_S = 0.5
"""How long the leader holds back a write that came without the lock.

This is shorter than the second after which the write's node would send it again.
"""


class KeeperHost(Protocol):
    """The clock, the log and the proposals of the node on which a `LockKeeper` runs."""

    @property
    def last_index(self) -> int:
        """The index of the last entry in this node's log."""

    def now(self) -> float:
        """Return the monotonic time in seconds."""

    def retry_held(self, proposal_id: bytes) -> None:
        """Try again to append a proposal that was held back."""

    def send_back(self, proposal_id: bytes) -> None:
        """Give up a proposal that was held back, and tell its node that it was not appended."""


@dataclass(slots=True, eq=False)
class _Requester:
    """The leader's record of a transaction that holds or waits for locks."""

    node_id: str
    confirmed_at: float
    request: int | None = None
    """The number of the transaction's latest request."""
    answer: LockMessage | None = None
    """The answer to the latest request, or None while that request waits."""
    is_told: bool = True
    """Whether its node knows that the latest request has arrived."""
    lock_request: int = 0
    """The number of the transaction's latest request for the write lock."""
    name: str = ""
    """A description of the process that requested the write lock."""
    limit_s: float = LIMIT_S
    holds_another: bool = False
    """Whether its thread has the write lock of another database."""
    was_sent_back: bool = False
    """Whether the proposal has been sent back once because it writes rows that others locked."""
    rows_at: float = 0.0
    """When the transaction was last granted row locks."""


class LockKeeper:
    """Grants and ends the locks of one group while this node is its leader."""

    def __init__(
        self, host: KeeperHost, send: Callable[[str, LockMessage], None], election_timeout_s: float
    ) -> None:
        """`send(node_id, message)` must deliver a message to any node, including this one."""
        self._host = host
        self._send = send
        self._silence_s = max(SILENCE_S, election_timeout_s)
        self._swept_at, self._has_stalled = host.now(), False
        self.granted = 0
        """The number of requests that this node has granted since it started."""
        self.timed_out = 0
        """The number of locks that this node ended because of a time limit or a silent node."""
        self._is_advancing = self._has_changed = False
        self.begin_term(())

    def begin_term(self, others: Iterable[str]) -> None:
        """Forget all locks, and grant none until the nodes in `others` have reported theirs."""
        self.holder: bytes | None = None
        self.rows = RowLocks()
        self._requesters: dict[bytes, _Requester] = {}
        self._queue: dict[bytes, None] = {}
        self._held_back: dict[bytes, float] = {}
        """The ids of the proposals that are held back, each with the time when that began."""
        self._granted_at = 0.0
        self._granted_index = 0
        self._last_write = self._host.last_index
        self._unreported = set(others)
        """The nodes that have not reported their locks to this leader yet."""
        self._reports_due_at = self._host.now() + GATHER_S
        self._deferred: dict[bytes, tuple[str, LockMessage]] = {}
        """The requests that wait, with their senders, until this node knows of all locks."""
        self._holder_may_have_any_row = False
        """Whether the holder may have locked rows that it has not reported yet."""
        self._paused_until = 0.0
        self._rows_without_lock_at = float("-inf")

    def __len__(self) -> int:
        return (
            len(self._requesters)
            + len(self._held_back)
            + len(self._unreported)
            + len(self._deferred)
        )

    def status(self) -> LocksStatus:
        """Return the state of the locks, as `raftctl status --json` shows it."""
        since = [a.rows_at for token, a in self._requesters.items() if self.rows.has_any(token)]
        since += [] if self.holder is None else [self._granted_at]
        return {
            "holder": None if self.holder is None else self._requesters[self.holder].node_id,
            "waiting": len(self._requesters),
            "held": len(self._held_back),
            "granted": self.granted,
            "timed_out": self.timed_out,
            "rows": len(self.rows),
            "longest_s": round(self._host.now() - min(since), 3) if since else 0.0,
        }

    # -- messages from nodes ---------------------------------------------------------------------

    def on_message(self, sender: str, message: LockMessage) -> None:
        """Handle a node's message about one of its transactions."""
        requester = self._requesters.get(message.token)
        if requester is not None:
            requester.confirmed_at = self._host.now()
        try:
            if message.kind == LockMessage.ACQUIRE:
                self._on_take(sender, message, requester)
            elif message.kind == LockMessage.KEEP:
                self._on_keep(sender, message)
            elif message.kind == LockMessage.READY and message.token:
                self._holder_may_have_any_row &= message.token != self.holder
            elif message.kind == LockMessage.READY:
                self._send(sender, LockMessage(kind=LockMessage.WELCOME))
                self._unreported.discard(sender)
            elif message.kind == LockMessage.END:
                self._end(message.token)
            elif requester is not None:
                self._on_confirmation(message, requester)
            elif not self._unreported:
                self._send(sender, LockMessage(token=message.token, kind=LockMessage.LOST))
        except MalformedCommand:
            self._send(
                sender,
                LockMessage(token=message.token, kind=LockMessage.DENIED, request=message.request),
            )
        self._advance()

    def _find_or_add(self, token: bytes, sender: str) -> _Requester:
        if not self._requesters:  # There may have been no sweep for long, which is no stall.
            self._swept_at, self._has_stalled = self._host.now(), False
        return self._requesters.setdefault(token, _Requester(sender, self._host.now()))

    def _on_confirmation(self, message: LockMessage, requester: _Requester) -> None:
        """Handle a HOLD or GIVE_UP message for a known transaction."""
        if message.unlocked and message.unlocked >= requester.lock_request:
            self._unlock(message.token)
        if message.request == requester.request and message.kind == LockMessage.GIVE_UP:
            self._queue.pop(message.token, None)
            self.rows.give_up(message.token)
        elif message.request == requester.request and message.request:
            self._repeat_answer(message.token, requester)

    def _on_take(self, sender: str, message: LockMessage, requester: _Requester | None) -> None:
        token = message.token
        if (
            requester is not None
            and requester.request is not None
            and message.request <= requester.request
        ):
            self._repeat_answer(token, requester)
            return
        rows = decode_locked_rows(message.rows) if message.rows else []
        is_new = requester is None and token not in self._deferred
        is_full = is_new and len(self._requesters) + len(self._deferred) >= LOCKING_MAX
        if not token or is_full or not self._can_lock(len(rows)):
            self._send(
                sender, LockMessage(token=token, kind=LockMessage.DENIED, request=message.request)
            )
            return
        if rows and token != self.holder:
            self._rows_without_lock_at = self._host.now()
        if self._must_defer(message):
            self._deferred[token] = sender, message
            if self.holder and self._holder_may_have_any_row:
                notice = LockMessage(token=self.holder, kind=LockMessage.WANTED, rows_are_free=True)
                self._send(self._requesters[self.holder].node_id, notice)
            return
        self._deferred.pop(token, None)
        requester = self._find_or_add(token, sender)
        requester.request, requester.answer = message.request, None
        wanted = (
            Wanted(message.wanted)
            if message.wanted in (LockMessage.NOWAIT, LockMessage.SKIP)
            else Wanted.WAIT
        )
        if message.rows:
            self._request_rows(token, rows, wanted)
        else:
            self._record_lock_request(requester, message)
            self._request_write_lock(token, wanted)
        # Most waits end before the next sweep, and then need no message of their own.
        requester.is_told = False

    def _request_write_lock(self, token: bytes, wanted: Wanted) -> None:
        self._unlock(token)
        if wanted is Wanted.NOWAIT and (self.holder is not None or self._queue):
            self._answer(token, LockMessage.DENIED)
        else:
            self._queue[token] = None
            self._advance()

    def _request_rows(self, token: bytes, rows: list[PackedRowName], wanted: Wanted) -> None:
        self._queue.pop(token, None)
        self.rows.give_up(token)
        answer, taken = self.rows.ask(token, rows, wanted)
        if answer is RowsResult.GRANTED:
            self._grant_rows(token, taken)
        elif answer is RowsResult.DENIED:
            self._answer(token, LockMessage.DENIED, taken=taken)

    def _can_lock(self, rows: int) -> bool:
        return not rows or rows <= min(
            LOCKED_ROWS_MAX, LOCKED_ROWS_TOTAL_MAX - len(self.rows) - self.rows.rows_asked
        )

    def _must_defer(self, take: LockMessage) -> bool:
        """Return whether a request might collide with locks that were not reported yet."""
        holder_first = self._holder_may_have_any_row and self.holder not in (None, take.token)
        return bool(self._unreported or (holder_first and take.rows))

    def _on_keep(self, sender: str, message: LockMessage) -> None:
        """Record locks that a node reports as held, unless another transaction has them by now."""
        token, now = message.token, self._host.now()
        requester = self._find_or_add(token, sender)
        if message.rows:
            taken = set(message.taken)
            rows = decode_locked_rows(message.rows)
            if self._can_lock(len(rows)):
                self.rows.keep(token, [row for at, row in enumerate(rows) if at not in taken])
            requester.rows_at = now
            return
        # Two nodes may both report the write lock, because the earlier holder's node may not know
        # yet that its proposal was appended. The later grant wins.
        loser = None if token == self.holder else token
        if self.holder is None or (
            loser and self._unreported and message.index > self._granted_index
        ):
            self._record_lock_request(requester, message)
            loser, self._holder_may_have_any_row = self.holder, False
            self.holder, self._granted_at, self._granted_index = token, now, message.index
        if loser is not None:
            # Otherwise the loser's open SQLite transaction would block its machine's applier.
            self._revoke(loser)

    def _revoke(self, token: bytes) -> None:
        """End a transaction's locks, and tell its node that they are lost."""
        node_id = self._requesters[token].node_id
        self._end(token)
        self._send(node_id, LockMessage(token=token, kind=LockMessage.LOST))

    def _record_lock_request(self, requester: _Requester, message: LockMessage) -> None:
        requester.lock_request, requester.name = message.request, message.holder
        requester.limit_s = message.hold_limit_ms / 1000 or LIMIT_S
        requester.holds_another = message.holds_another

    def _repeat_answer(self, token: bytes, requester: _Requester) -> None:
        """Send the answer to the latest request again, or say for whom the request still waits."""
        requester.is_told = True
        message = requester.answer or LockMessage(
            token=token, kind=LockMessage.WAITING, request=requester.request
        )
        if requester.answer is None and self.holder is not None:
            holder = self._requesters[self.holder]
            message.holder = f"{holder.name} on {member_name(holder.node_id)}"
            message.held_ms = int(1000 * (self._host.now() - self._granted_at))
        self._send(requester.node_id, message)

    def _answer(self, token: bytes, kind: LockMessage.Kind, **fields: object) -> None:
        requester = self._requesters[token]
        requester.answer = LockMessage(token=token, kind=kind, request=requester.request, **fields)  # type: ignore[arg-type]
        self.granted += kind == LockMessage.GRANTED
        self._send(requester.node_id, requester.answer)

    # -- proposals -----------------------------------------------------------------------------

    def admit(self, proposal_id: bytes, command: bytes) -> NotAppended | None:
        """Return why locks keep a proposal out of the log now, or None if they do not."""
        if proposal_id == self.holder:
            # The holder waits for rows only once. Otherwise the workers of a task queue, which lock
            # one row after another, could starve it.
            requester = self._requesters[proposal_id]
            if not requester.was_sent_back and (
                rows := self.rows.blocking_rows(proposal_id, command)
            ):
                requester.was_sent_back = True
                # If waiting would deadlock, the request is refused and the write passes.
                self.rows.ask(proposal_id, rows)
            return NotAppended.LOCKED if self.rows.is_waiting(proposal_id) else None
        # The holder reserves its keys with proposals whose ids begin with its token.
        if not is_write(command) or (self.holder and proposal_id.startswith(self.holder)):
            return None
        # Two transactions that both hold row locks must not wait for each other.
        passes_rows = self.rows.has_any(proposal_id)
        if (
            self.holder
            or self._unreported
            or (not passes_rows and self.rows.blocking_rows(proposal_id, command) != [])
        ):
            self._held_back.setdefault(proposal_id, self._host.now())
            return NotAppended.HELD
        return None

    def appended(self, proposal_id: bytes, index: int, command: bytes) -> None:
        """Note that a proposal is in the log, and end the locks of its transaction."""
        self._held_back.pop(proposal_id, None)
        if is_write(command):
            self._last_write = index
        if proposal_id in self._requesters:
            self._end(proposal_id)
            self._advance()

    # -- from one holder to the next -----------------------------------------------------------

    def _end(self, token: bytes) -> None:
        self._unlock(token)
        self.rows.end(token)
        self._requesters.pop(token, None)
        self._deferred.pop(token, None)

    def _unlock(self, token: bytes) -> None:
        self._queue.pop(token, None)
        if self.holder == token:
            self.holder = None

    def _advance(self) -> None:
        """Repeat `_advance_once` until nothing changes.

        A step may lead back here. Such a call only sets a flag, so the recursion stays bounded.
        """
        self._has_changed = True
        if self._is_advancing:
            return
        self._is_advancing = True
        try:
            while self._has_changed and not self._unreported:
                self._has_changed = False
                self._advance_once()
        finally:
            self._is_advancing = False

    def _advance_once(self) -> None:
        """Retry deferred requests, append held writes, then grant the locks that are free."""
        for token, (sender, take) in list(self._deferred.items()):
            if token in self._deferred and not self._must_defer(take):
                del self._deferred[token]
                self.on_message(sender, take)
        for proposal_id in list(self._held_back) if self.holder is None else ():
            self._host.retry_held(proposal_id)
        if self._has_changed:  # Locks may have ended, and the writes that waited for them go first.
            return
        for token in self.rows.grant_next():
            # `admit` requested these rows, so no worker expects an answer.
            if token in self._queue or token == self.holder:
                self._requesters[token].rows_at = self._host.now()
            elif token in self._requesters:
                self._grant_rows(token, ())
        if self.holder is None and self._host.now() >= self._paused_until:
            token = next((each for each in self._queue if not self.rows.is_waiting(each)), b"")
            if token:
                self._grant_lock(token)

    def _grant_rows(self, token: bytes, taken: tuple[int, ...]) -> None:
        requester = self._requesters[token]
        requester.rows_at = self._host.now()
        if requester.answer is None:
            self._answer(token, LockMessage.GRANTED, index=self._last_write, taken=taken)

    def _grant_lock(self, token: bytes) -> None:
        del self._queue[token]
        now = self._host.now()
        self.holder, self._granted_at, self._granted_index = token, now, self._host.last_index
        # While only holders of the write lock have locked rows lately, the holder may lock rows
        # without waiting for the leader's answer.
        rows_are_free = (
            not self.rows.others_have_any(token) and now - self._rows_without_lock_at > ROWS_LIMIT_S
        )
        self._holder_may_have_any_row = rows_are_free
        self._answer(
            token,
            LockMessage.GRANTED,
            index=self._granted_index,
            rows_are_free=rows_are_free,
            locked_tables=self.rows.locked_tables(token),
        )

    def pause(self, seconds: float) -> None:
        """Ask the holder to yield and grant no write lock for a while, before a handover."""
        self._paused_until = self._host.now() + seconds

    def forget_node(self, node_id: str) -> None:
        """End the locks of a node whose process is gone."""
        self._unreported.discard(node_id)
        self._deferred = {
            token: each for token, each in self._deferred.items() if each[0] != node_id
        }
        for token in [token for token, each in self._requesters.items() if each.node_id == node_id]:
            self._end(token)
        self._advance()

    def sweep(self) -> None:
        """Enforce the time limits, and tell the holder if others are waiting."""
        now = self._host.now()
        # After a stall, confirmations may still be unread. They get until the next sweep and no
        # longer, or a leader that is always late would never end a silent node's locks.
        self._has_stalled = now - self._swept_at > STALL_S and not self._has_stalled
        self._swept_at = now
        if now >= self._reports_due_at:
            self._unreported.clear()
        for token, requester in list(self._requesters.items()):
            has_rows = self.rows.has_any(token)
            if now - requester.confirmed_at >= self._silence_s and not self._has_stalled:
                self.timed_out += has_rows or token == self.holder
                self._end(token)
            elif (
                has_rows
                and now - requester.rows_at >= ROWS_LIMIT_S
                and not self.rows.is_waiting(token)
            ):
                self.timed_out += 1
                self.rows.end(token)
            elif not requester.is_told and requester.answer is None:
                self._repeat_answer(token, requester)
        if self.holder is not None:
            self._press_holder(self.holder, now)
        self._advance()
        for proposal_id in [
            each for each, since in self._held_back.items() if now - since >= HOLD_BACK_S
        ]:
            if self._held_back.pop(proposal_id, None) is not None:
                self._host.send_back(proposal_id)

    def _press_holder(self, token: bytes, now: float) -> None:
        requester = self._requesters[token]
        is_wanted = self._held_back or self._queue or now < self._paused_until
        if (is_wanted or self._deferred) and now - self._granted_at >= requester.limit_s:
            self.timed_out += 1
            self._revoke(token)
        elif is_wanted:
            notice = LockMessage(token=token, kind=LockMessage.WANTED)
            notice.holds_another = any(self._requesters[t].holds_another for t in self._queue)
            self._send(requester.node_id, notice)
