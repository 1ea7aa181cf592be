"""Feeds the Raft core of one group with messages and time, and carries out its effects.

Inputs go to the core as they arrive. At the end of that iteration of the event loop, one *step*
handles all their effects together. A step appends the proposals that are due, sends messages,
writes the log and applies committed entries, in that order.
"""

from __future__ import annotations

import logging
import time
from collections import deque
from typing import TYPE_CHECKING

from raftcore.effects import (
    Apply,
    Compact,
    Persist,
    ReadReady,
    ReadRefused,
    RoleChanged,
    Send,
    SendSnapshot,
)
from raftcore.errors import CommitContradicted
from raftcore.types import Role
from raftdjango.node.raft.group_commit import GroupCommit

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable, Sequence

    from raftcore import RaftCore
    from raftcore.effects import Effect
    from raftcore.messages import Message
    from raftcore.types import Entry

logger = logging.getLogger("raftdjango.node")

HELD_SENDS_MAX = 65_536
"""The most messages that may wait for the disk. The oldest are dropped, as a network might do."""


def monotonic_ms() -> int:
    """Return the monotonic time in milliseconds, which is the core's clock."""
    return time.monotonic_ns() // 1_000_000


class RaftLoop:
    """Drives the core of one group, and owns its timer. It is used on the event loop only."""

    def __init__(
        self,
        core: RaftCore,
        loop: asyncio.AbstractEventLoop,
        *,
        persist: Callable[[Persist], None],
        send: Callable[[str, Message], None],
        flush: Callable[[], None],
        apply: Callable[[tuple[Entry, ...]], None],
        compact: Callable[[Compact], None],
        on_role: Callable[[RoleChanged], None],
        on_reads: Callable[[Sequence[ReadReady | ReadRefused]], None],
        on_failure: Callable[[BaseException], None],
    ) -> None:
        """Take the callbacks that carry out the core's effects.

        `send` only queues a message until `flush` is called. `persist` and `apply` may finish at
        once, and call `persisted` or `applied` before they return.
        """
        self.core = core
        self._loop = loop
        self._persist = persist
        self._send = send
        self._flush = flush
        self._apply = apply
        self._compact = compact
        self._lacking: list[SendSnapshot] = []
        """For the members that need entries which the log no longer has."""
        self._on_role = on_role
        self._on_reads = on_reads
        self._on_failure = on_failure
        self._step_scheduled = False
        self.stopped = False
        self._persisted = 0
        self._held_sends: deque[Send] = deque()
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due = 0
        self.group_commit = GroupCommit(core, loop, on_due=self.touch)
        self._offered_index = core.applied_index
        """The index of the last entry that was passed to `apply`."""
        self._open_reads = 0
        """The number of reads that the core has not answered yet."""

    def start(self) -> None:
        """Schedule the first step, which carries out the core's effects and sets its timer."""
        self.touch()

    def stop(self) -> None:
        """Stop feeding the core and carrying out its effects."""
        self.stopped = True
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def touch(self) -> None:
        """Schedule a step for the end of this iteration. Call this after any input to the core."""
        if not self._step_scheduled:
            self._step_scheduled = True
            self._loop.call_soon(self._step)

    def receive(self, message: Message) -> None:
        """Pass a peer's message to the core."""
        if self.stopped:
            return
        try:
            self.core.receive(message, monotonic_ms())
        except CommitContradicted as error:
            # The members' reports find out who has lost entries: see guards/lost_writes.py.
            logger.debug("A message was dropped: %s", error)
        except Exception as error:
            self._fail(error)
        self.touch()

    def peer_gone(self, peer: str) -> None:
        """Tell the core that a peer's process has most likely ended."""
        if not self.stopped:
            self.core.peer_gone(peer, monotonic_ms())
            self.touch()

    def hurry(self, peer: str) -> None:
        """Tell the core to send this peer its entries at once, because its workers wait."""
        if not self.stopped:
            self.core.hurry(peer, monotonic_ms())
            self.touch()

    def persisted(self, ticket: int) -> None:
        """Tell the core that all log writes up to `ticket` are durable."""
        if self.stopped:
            return
        self._persisted = max(self._persisted, ticket)
        core = self.core
        counts_own_vote = core.role is Role.CANDIDATE
        try:
            if self._held_sends:
                self._release_sends()
            core.persisted(ticket, monotonic_ms())
        except Exception as error:
            self._fail(error)
        if counts_own_vote or core.commit_index > self._offered_index or core.announces_writes:
            self.touch()

    def applied(self, index: int) -> None:
        """Tell the core that the database has applied all entries up to `index`."""
        if self.stopped:
            return
        try:
            self.core.applied(index)
        except Exception as error:
            self._fail(error)
        if self._open_reads or self.core.commit_index > self._offered_index:
            self.touch()

    def retry_lacking(self) -> None:
        """Have the core send entries again to the members that were told to take a copy."""
        lacking, self._lacking = self._lacking, []
        for effect in lacking:
            self.core.snapshot_sent(effect.to, effect.message, monotonic_ms(), ok=True)
            self.touch()

    def read_index(self) -> int:
        """Start a ReadIndex request and return its number. `on_reads` receives the result."""
        number = self.core.read_index(monotonic_ms())
        self._open_reads += 1
        self.touch()
        return number

    def _step(self) -> None:
        if self.group_commit.is_due():
            self.group_commit.release()
        self._step_scheduled = False
        if self.stopped:
            return
        try:
            self._carry_out(self.core.take_effects())
        except Exception as error:
            # The core hands out each effect only once, so it cannot go on after losing one.
            self._fail(error)

    def _carry_out(self, effects: Sequence[Effect]) -> None:
        """Carry out effects. Messages go first, so that peers work while this node syncs."""
        work: list[Persist | Apply] = []
        others: list[Effect] = []
        for effect in effects:
            if type(effect) is Send:
                if effect.after <= self._persisted:
                    self._send(effect.to, effect.message)
                else:
                    self._hold_send(effect)
            elif type(effect) is Persist:
                work.append(effect)
            elif type(effect) is Apply:
                work.append(effect)
                self._offered_index = effect.entries[-1].index
            else:
                others.append(effect)
        self._flush()
        if others:
            self._dispatch(others)
        self._set_timer()
        for effect in work:
            if isinstance(effect, Persist):
                self._persist(effect)
            else:
                self._apply(effect.entries)

    def _dispatch(self, effects: Sequence[Effect]) -> None:
        reads: list[ReadReady | ReadRefused] = []
        for effect in effects:
            if isinstance(effect, (ReadReady, ReadRefused)):
                reads.append(effect)
            elif isinstance(effect, RoleChanged):
                self._on_role(effect)
            elif isinstance(effect, Compact):
                self._compact(effect)
            elif isinstance(effect, SendSnapshot):
                self._lacking.append(effect)
        if reads:
            self._open_reads -= len(reads)
            self._on_reads(reads)

    def _hold_send(self, send: Send) -> None:
        self._held_sends.append(send)
        if len(self._held_sends) > HELD_SENDS_MAX:
            self._held_sends.popleft()

    def _release_sends(self) -> None:
        sends, self._held_sends = self._held_sends, deque()
        for send in sends:
            if send.after <= self._persisted:
                self._send(send.to, send.message)
            else:
                self._held_sends.append(send)
        self._flush()

    def _set_timer(self) -> None:
        """Make the timer fire no later than the core wants. An earlier timer is simply kept."""
        due = self.core.next_timer()
        if due is None or (self._timer is not None and self._timer_due <= due):
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer_due = due
        delay_s = max(0, due - monotonic_ms()) / 1000
        self._timer = self._loop.call_later(delay_s, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        if self.stopped:
            return
        try:
            # The core copes with a timer that is early, because the due time has moved, or late,
            # because the process did not run.
            self.core.handle_timer(monotonic_ms())
        except Exception as error:
            self._fail(error)
            return
        self.touch()

    def _fail(self, error: BaseException) -> None:
        self.stop()
        self._on_failure(error)
