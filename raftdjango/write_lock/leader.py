"""The leader grants the write lock in order of request, and keeps other writes out of the holder's way.

A transaction is named by a *token*, which is the id of the proposal that it will end in.  When the leader
appends that proposal, all locks of the transaction end.  Writes that come without the lock are appended between
two holders.  If one has waited for `HELD_S`, the leader sends it back, and its worker joins the queue instead.

The leader keeps locks in memory only.  It ends those of a node that falls silent, and a new leader learns from
the nodes what their workers have.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

from raftdjango.entries import KeyLease, MalformedCommand, Wanted, decode_command, member_name
from raftdjango.entries.locked_rows import Place, decode_locked_rows, is_write
from raftdjango.wire.peer_pb2 import LockMessage
from raftdjango.wire.placement import NotAppended
from raftdjango.write_lock.limits import LOCKED_ROWS_MAX, LOCKED_ROWS_TOTAL_MAX, LOCKING_MAX
from raftdjango.write_lock.rows import Answer, RowLocks

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

LIMIT_S = 2.0
"""How long a holder may keep others waiting if it names no limit, as workers of earlier releases do."""
ROWS_LIMIT_S = 8.0
"""How long row locks last, counted from the transaction's latest."""
SILENCE_S = 1.0
"""A node confirms its workers' locks several times a second.  After so long without that, they end."""
GATHER_S = 0.25
"""How long a new leader waits at most for the nodes to tell it what their workers have."""
HELD_S = 0.5
"""How long the leader keeps a write that came without the lock.  Its node sends it again after a second."""
LEASE_BYTES_MAX = 1024


class LeaderView(Protocol):
    """What the keeper of the locks needs from its group."""

    @property
    def last_index(self) -> int:
        """The last entry in the log."""

    def now(self) -> float:
        """The monotonic clock, in seconds."""

    def let_go(self, proposal_id: bytes) -> None:
        """Try again to append a proposal that was held back."""

    def send_back(self, proposal_id: bytes) -> None:
        """Tell the node of a proposal that was held back that it is not appended."""


@dataclass(slots=True, eq=False)
class _Asker:
    """A transaction that has locks or waits for some."""

    node_id: str
    heard_at: float
    request: int | None = None
    """The number of its latest request."""
    answer: LockMessage | None = None
    """The answer to that request; None while it waits."""
    lock_request: int = 0
    """The number of its latest request for the write lock."""
    name: str = ""
    """The process that has asked for the write lock.  Workers of earlier releases name none."""
    limit_s: float = LIMIT_S
    was_sent_back: bool = False
    """Whether its proposal has met the rows of others."""
    rows_at: float = 0.0
    """When it was last granted rows."""


class LockKeeper:
    """The locks of one group, while this node leads it."""

    def __init__(self, view: LeaderView, say: Callable[[str, LockMessage], None]) -> None:
        """`say(node_id, message)` sends a message to a node, which may be this one."""
        self._view = view
        self._say = say
        self.granted = 0
        """How many requests this node has granted since its start."""
        self.timed_out = 0
        """How many locks it has ended because they lasted too long, or their node fell silent."""
        self._is_going_on = self._has_news = False
        self.begin_term(())

    def begin_term(self, others: Iterable[str]) -> None:
        """Forget all locks, and grant none until these nodes have said what their workers have."""
        self.holder: bytes | None = None
        self.rows = RowLocks()
        self._askers: dict[bytes, _Asker] = {}
        self._queue: dict[bytes, None] = {}
        self._held: dict[bytes, float] = {}
        """The proposals that are held back, and since when."""
        self._granted_at = 0.0
        self._granted_index = 0
        self._last_write = self._view.last_index
        self._unheard = set(others)
        self._gather_until = self._view.now() + GATHER_S
        self._early: dict[bytes, tuple[str, LockMessage]] = {}
        """The requests that cannot be judged yet, because this node may not know of all locks."""
        self._has_all_rows = False
        """Whether the holder may have rows of which this node has not heard."""
        self._paused_until = 0.0
        self._rows_without_lock_at = float("-inf")

    def __len__(self) -> int:
        return len(self._askers) + len(self._held) + len(self._unheard) + len(self._early)

    def status(self) -> dict[str, object]:
        """The locks as `raftctl status --json` shows them."""
        since = [a.rows_at for token, a in self._askers.items() if self.rows.has_any(token)]
        since += [] if self.holder is None else [self._granted_at]
        return {
            "holder": None if self.holder is None else self._askers[self.holder].node_id,
            "waiting": len(self._askers),
            "held": len(self._held),
            "granted": self.granted,
            "timed_out": self.timed_out,
            "rows": len(self.rows),
            "longest_s": round(self._view.now() - min(since), 3) if since else 0.0,
        }

    # -- what nodes say ------------------------------------------------------------------------

    def hear(self, sender: str, item: LockMessage) -> None:
        """Take a node's message about one of its transactions."""
        asker = self._askers.get(item.token)
        if asker is not None:
            asker.heard_at = self._view.now()
        try:
            if item.kind == LockMessage.TAKE:
                self._take(sender, item, asker)
            elif item.kind == LockMessage.KEEP:
                self._keep(sender, item)
            elif item.kind == LockMessage.READY and item.token:
                self._has_all_rows &= item.token != self.holder
            elif item.kind == LockMessage.READY:
                self._say(sender, LockMessage(kind=LockMessage.WELCOME))
                self._unheard.discard(sender)
            elif item.kind == LockMessage.END:
                self._end(item.token)
            elif asker is not None:
                self._follow_up(item, asker)
            elif not self._unheard:
                self._say(sender, LockMessage(token=item.token, kind=LockMessage.LOST))
        except MalformedCommand:
            self._say(
                sender,
                LockMessage(token=item.token, kind=LockMessage.REFUSED, request=item.request),
            )
        self._go_on()

    def _follow_up(self, item: LockMessage, asker: _Asker) -> None:
        if item.unlocked and item.unlocked >= asker.lock_request:
            self._unlock(item.token)
        if item.request == asker.request and item.kind == LockMessage.GIVE_UP:
            self._queue.pop(item.token, None)
            self.rows.give_up(item.token)
        elif item.request == asker.request and item.request:
            self._repeat_answer(item.token, asker)

    def _take(self, sender: str, item: LockMessage, asker: _Asker | None) -> None:
        token = item.token
        if asker is not None and asker.request is not None and item.request <= asker.request:
            self._repeat_answer(token, asker)
            return
        rows = decode_locked_rows(item.rows) if item.rows else []
        is_new = asker is None and token not in self._early
        is_full = is_new and len(self._askers) + len(self._early) >= LOCKING_MAX
        if not token or is_full or not self._has_room(len(rows)):
            self._say(
                sender, LockMessage(token=token, kind=LockMessage.REFUSED, request=item.request)
            )
            return
        if rows and token != self.holder:
            self._rows_without_lock_at = self._view.now()
        if self._is_early(item):
            self._early[token] = sender, item
            if self.holder and self._has_all_rows and (holder := self._askers[self.holder]).name:
                wanted_rows = LockMessage(
                    token=self.holder, kind=LockMessage.WANTED, rows_are_free=True
                )
                self._say(holder.node_id, wanted_rows)
            return
        self._early.pop(token, None)
        asker = self._askers.setdefault(token, _Asker(sender, self._view.now()))
        asker.request, asker.answer = item.request, None
        wanted = (
            Wanted(item.wanted)
            if item.wanted in (LockMessage.NOWAIT, LockMessage.SKIP)
            else Wanted.WAIT
        )
        if item.rows:
            self._take_rows(token, rows, wanted)
        else:
            self._describe(asker, item)
            self._take_lock(token, wanted)
        if asker.answer is None:
            self._repeat_answer(token, asker)

    def _take_lock(self, token: bytes, wanted: Wanted) -> None:
        self._unlock(token)
        if wanted is Wanted.NOWAIT and (self.holder is not None or self._queue):
            self._answer(token, LockMessage.REFUSED)
        else:
            self._queue[token] = None
            self._go_on()

    def _take_rows(self, token: bytes, rows: list[Place], wanted: Wanted) -> None:
        self._queue.pop(token, None)
        self.rows.give_up(token)
        answer, taken = self.rows.ask(token, rows, wanted)
        if answer is Answer.GRANTED:
            self._grant_rows(token, taken)
        elif answer is Answer.REFUSED:
            self._answer(token, LockMessage.REFUSED, taken=taken)

    def _has_room(self, rows: int) -> bool:
        return not rows or rows <= min(
            LOCKED_ROWS_MAX, LOCKED_ROWS_TOTAL_MAX - len(self.rows) - self.rows.rows_asked
        )

    def _is_early(self, take: LockMessage) -> bool:
        holder_first = self._has_all_rows and self.holder not in (None, take.token)
        return bool(self._unheard or (holder_first and take.rows))

    def _keep(self, sender: str, item: LockMessage) -> None:
        """Let a transaction have what its node says that it has, unless another has it by now."""
        token, now = item.token, self._view.now()
        asker = self._askers.setdefault(token, _Asker(sender, now))
        if item.rows:
            taken = set(item.taken)
            rows = decode_locked_rows(item.rows)
            if self._has_room(len(rows)):
                self.rows.keep(token, [row for at, row in enumerate(rows) if at not in taken])
            asker.rows_at = now
            return
        # The node of an earlier holder may not know yet that its proposal has ended the lock.
        loser = None if token == self.holder else token
        if self.holder is None or (loser and self._unheard and item.index > self._granted_index):
            self._describe(asker, item)
            loser, self._has_all_rows = self.holder, not asker.name
            self.holder, self._granted_at, self._granted_index = token, now, item.index
        if loser is not None:
            self._take_away(loser)  # Or its worker would keep its machine's applier waiting.

    def _take_away(self, token: bytes) -> None:
        node_id = self._askers[token].node_id
        self._end(token)
        self._say(node_id, LockMessage(token=token, kind=LockMessage.LOST))

    def _describe(self, asker: _Asker, item: LockMessage) -> None:
        asker.lock_request, asker.name = item.request, item.holder
        asker.limit_s = item.longest_ms / 1000 or LIMIT_S

    def _repeat_answer(self, token: bytes, asker: _Asker) -> None:
        """Tell the node again what became of its latest request, or whom it waits for."""
        item = asker.answer or LockMessage(
            token=token, kind=LockMessage.WAITING, request=asker.request
        )
        if asker.answer is None and self.holder is not None:
            holder = self._askers[self.holder]
            item.holder = f"{holder.name or 'a worker'} on {member_name(holder.node_id)}"
            item.held_ms = int(1000 * (self._view.now() - self._granted_at))
        self._say(asker.node_id, item)

    def _answer(self, token: bytes, kind: LockMessage.Kind, **fields: object) -> None:
        asker = self._askers[token]
        asker.answer = LockMessage(token=token, kind=kind, request=asker.request, **fields)  # type: ignore[arg-type]
        self.granted += kind == LockMessage.GRANTED
        self._say(asker.node_id, asker.answer)

    # -- proposals -----------------------------------------------------------------------------

    def admit(self, proposal_id: bytes, command: bytes) -> NotAppended | None:
        """Say why a proposal must not be appended now; None if it may."""
        # A holder of an earlier release cannot be sent back, and its node leases keys for it.
        is_earlier = self.holder is not None and not self._askers[self.holder].name
        if is_earlier and (proposal_id == self.holder or _is_lease(command)):
            return None
        if proposal_id == self.holder:
            # It waits once at most, or queue workers that lock one row after another would starve it.
            asker = self._askers[proposal_id]
            if not asker.was_sent_back and (rows := self.rows.in_the_way(proposal_id, command)):
                asker.was_sent_back = True
                self.rows.ask(proposal_id, rows)  # A deadlock is refused, so the write passes.
            return NotAppended.LOCKED if self.rows.is_waiting(proposal_id) else None
        # The holder reserves its keys under ids that begin with its token.
        if not is_write(command) or (self.holder and proposal_id.startswith(self.holder)):
            return None
        # Two workers of an earlier release that both have rows must not wait for each other.
        passes_rows = self.rows.has_any(proposal_id)
        if (
            self.holder
            or self._unheard
            or (not passes_rows and self.rows.in_the_way(proposal_id, command) != [])
        ):
            self._held.setdefault(proposal_id, self._view.now())
            return NotAppended.HELD
        return None

    def appended(self, proposal_id: bytes, index: int, command: bytes) -> None:
        """A proposal has its place in the log, so its transaction needs no locks any more."""
        self._held.pop(proposal_id, None)
        if is_write(command):
            self._last_write = index
        if proposal_id in self._askers:
            self._end(proposal_id)
            self._go_on()

    # -- from one holder to the next -----------------------------------------------------------

    def _end(self, token: bytes) -> None:
        self._unlock(token)
        self.rows.end(token)
        self._askers.pop(token, None)
        self._early.pop(token, None)

    def _unlock(self, token: bytes) -> None:
        self._queue.pop(token, None)
        if self.holder == token:
            self.holder = None

    def _go_on(self) -> None:
        """Do all that can be done now.  Each step may come back here, so that calls would nest without bound."""
        self._has_news = True
        if self._is_going_on:
            return
        self._is_going_on = True
        try:
            while self._has_news and not self._unheard:
                self._has_news = False
                self._step()
        finally:
            self._is_going_on = False

    def _step(self) -> None:
        """Append the writes that have waited, then grant what is free."""
        for token, (sender, take) in list(self._early.items()):
            if token in self._early and not self._is_early(take):
                del self._early[token]
                self.hear(sender, take)
        for proposal_id in list(self._held) if self.holder is None else ():
            self._view.let_go(proposal_id)
        if self._has_news:  # Locks may have ended, for which other writes wait.
            return
        for token in self.rows.grant_next():
            if token in self._queue or token == self.holder:  # `admit` has asked for these rows.
                self._askers[token].rows_at = self._view.now()
            elif token in self._askers:
                self._grant_rows(token, ())
        if self.holder is None and self._view.now() >= self._paused_until:
            token = next(filter(self._may_hold, self._queue), b"")
            if token:
                self._grant_lock(token)

    def _may_hold(self, token: bytes) -> bool:
        # A worker of an earlier release is promised all rows.  Two that have some must not wait for each other.
        has_no_rivals = self._askers[token].name or self.rows.has_any(token) or not len(self.rows)
        return bool(has_no_rivals) and not self.rows.is_waiting(token)

    def _grant_rows(self, token: bytes, taken: tuple[int, ...]) -> None:
        asker = self._askers[token]
        asker.rows_at = self._view.now()
        if asker.answer is None:
            self._answer(token, LockMessage.GRANTED, index=self._last_write, taken=taken)

    def _grant_lock(self, token: bytes) -> None:
        del self._queue[token]
        now = self._view.now()
        self.holder, self._granted_at, self._granted_index = token, now, self._view.last_index
        # While only holders lock rows, a holder can take its own without waiting for an answer.
        rows_are_free = (
            not self.rows.others_have_any(token) and now - self._rows_without_lock_at > ROWS_LIMIT_S
        )
        self._has_all_rows = rows_are_free or not self._askers[token].name
        self._answer(
            token,
            LockMessage.GRANTED,
            index=self._granted_index,
            rows_are_free=rows_are_free,
            locked_tables=self.rows.locked_tables(token),
        )

    def pause(self, seconds: float) -> None:
        """Ask the holder to yield, and grant the lock to no other for so long: leadership is to move."""
        self._paused_until = self._view.now() + seconds

    def forget_node(self, node_id: str) -> None:
        """End the locks of a node whose process is gone."""
        self._unheard.discard(node_id)
        self._early = {token: each for token, each in self._early.items() if each[0] != node_id}
        for token in [token for token, each in self._askers.items() if each.node_id == node_id]:
            self._end(token)
        self._go_on()

    def sweep(self) -> None:
        """End what has lasted too long, and tell the holder if others wait."""
        now = self._view.now()
        if now >= self._gather_until:
            self._unheard.clear()
        for token, asker in list(self._askers.items()):
            has_rows = self.rows.has_any(token)
            if now - asker.heard_at >= SILENCE_S:
                self.timed_out += has_rows or token == self.holder
                self._end(token)
            elif (
                has_rows and now - asker.rows_at >= ROWS_LIMIT_S and not self.rows.is_waiting(token)
            ):
                self.timed_out += 1
                self.rows.end(token)
        if self.holder is not None:
            token, asker = self.holder, self._askers[self.holder]
            is_wanted = self._held or self._queue or now < self._paused_until
            if (is_wanted or self._early) and now - self._granted_at >= asker.limit_s:
                self.timed_out += 1
                self._take_away(token)
            elif is_wanted:
                self._say(asker.node_id, LockMessage(token=token, kind=LockMessage.WANTED))
        self._go_on()
        for proposal_id in [each for each, since in self._held.items() if now - since >= HELD_S]:
            if self._held.pop(proposal_id, None) is not None:
                self._view.send_back(proposal_id)


def _is_lease(command: bytes) -> bool:
    try:
        return len(command) < LEASE_BYTES_MAX and isinstance(decode_command(command).body, KeyLease)
    except MalformedCommand:
        return False
