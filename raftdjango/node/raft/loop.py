"""The consensus loop of one group: feeds the core and carries out its effects.

The core is fed as things arrive.  Its effects are taken in one *step* after everything that was ready in that
iteration of the event loop has been fed.  A step appends the proposals that are due, sends, writes the log and
applies.
"""

from __future__ import annotations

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
from raftcore.types import Role
from raftdjango.node.raft.group_commit import GroupCommit

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable, Sequence

    from raftcore import RaftCore
    from raftcore.effects import Effect
    from raftcore.messages import Message
    from raftcore.types import Entry

HELD_SENDS_MAX = 65_536
"""Messages that wait for the disk; the oldest are dropped, as a network might."""


def monotonic_ms() -> int:
    """The core's time."""
    return time.monotonic_ns() // 1_000_000


class Consensus:
    """Owns the core of one group and its timer.  Lives on the loop."""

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
        on_lacking: Callable[[SendSnapshot], None],
        on_role: Callable[[RoleChanged], None],
        on_reads: Callable[[Sequence[ReadReady | ReadRefused]], None],
        on_failure: Callable[[BaseException], None],
    ) -> None:
        """`send` only queues, until `flush`.  `persist` and `apply` may do the work and report it at once."""
        self.core = core
        self._loop = loop
        self._persist = persist
        self._send = send
        self._flush = flush
        self._apply = apply
        self._compact = compact
        self._on_lacking = on_lacking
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
        """The last entry that was given to the applier."""
        self._reads = 0
        """Without an outcome yet."""

    def start(self) -> None:
        """Take the core's first effects and arm its timer."""
        self.touch()

    def stop(self) -> None:
        """Feed and carry out nothing more."""
        self.stopped = True
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def touch(self) -> None:
        """The core was fed: take its effects at the end of this iteration."""
        if not self._step_scheduled:
            self._step_scheduled = True
            self._loop.call_soon(self._step)

    def receive(self, message: Message) -> None:
        """Feed a peer's message."""
        if self.stopped:
            return
        try:
            self.core.receive(message, monotonic_ms())
        except Exception as error:
            self._fail(error)
        self.touch()

    def peer_gone(self, peer: str) -> None:
        """A peer's process has ended, most likely."""
        if not self.stopped:
            self.core.peer_gone(peer, monotonic_ms())
            self.touch()

    def hurry(self, peer: str) -> None:
        """Workers of this peer wait for entries."""
        if not self.stopped:
            self.core.hurry(peer, monotonic_ms())
            self.touch()

    def persisted(self, ticket: int) -> None:
        """Everything up to `ticket` is durable."""
        if self.stopped:
            return
        self._persisted = max(self._persisted, ticket)
        core = self.core
        counts_own_vote = core.role is Role.CANDIDATE
        try:
            if self._held_sends:
                self._release()
            core.persisted(ticket, monotonic_ms())
        except Exception as error:
            self._fail(error)
        if counts_own_vote or core.commit_index > self._offered_index:
            self.touch()

    def applied(self, index: int) -> None:
        """The database has all up to `index`."""
        if self.stopped:
            return
        try:
            self.core.applied(index)
        except Exception as error:
            self._fail(error)
        if self._reads or self.core.commit_index > self._offered_index:
            self.touch()

    def read_index(self) -> int:
        """Begin a read; `on_reads` is told what became of this number."""
        number = self.core.read_index(monotonic_ms())
        self._reads += 1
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
            # An effect that was not carried out is never given again.
            self._fail(error)

    def _carry_out(self, effects: Sequence[Effect]) -> None:
        """Messages first, so that peers work while this node waits for its disk."""
        work: list[Persist | Apply] = []
        others: list[Effect] = []
        for effect in effects:
            if type(effect) is Send:
                if effect.after <= self._persisted:
                    self._send(effect.to, effect.message)
                else:
                    self._hold(effect)
            elif type(effect) is Persist:
                work.append(effect)
            elif type(effect) is Apply:
                work.append(effect)
                self._offered_index = effect.entries[-1].index
            else:
                others.append(effect)
        self._flush()
        if others:
            self._tell(others)
        self._arm()
        for effect in work:
            if isinstance(effect, Persist):
                self._persist(effect)
            else:
                self._apply(effect.entries)

    def _tell(self, effects: Sequence[Effect]) -> None:
        reads: list[ReadReady | ReadRefused] = []
        for effect in effects:
            if isinstance(effect, (ReadReady, ReadRefused)):
                reads.append(effect)
            elif isinstance(effect, RoleChanged):
                self._on_role(effect)
            elif isinstance(effect, Compact):
                self._compact(effect)
            elif isinstance(effect, SendSnapshot):
                self._on_lacking(effect)
        if reads:
            self._reads -= len(reads)
            self._on_reads(reads)

    def _hold(self, send: Send) -> None:
        self._held_sends.append(send)
        if len(self._held_sends) > HELD_SENDS_MAX:
            self._held_sends.popleft()

    def _release(self) -> None:
        sends, self._held_sends = self._held_sends, deque()
        for send in sends:
            if send.after <= self._persisted:
                self._send(send.to, send.message)
            else:
                self._held_sends.append(send)
        self._flush()

    def _arm(self) -> None:
        """Have the timer fire no later than the core wants; earlier is harmless and spares work."""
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
            # Early (the due time has moved since) or late (this process did not run) is the core's
            # to tell.
            self.core.handle_timer(monotonic_ms())
        except Exception as error:
            self._fail(error)
            return
        self.touch()

    def _fail(self, error: BaseException) -> None:
        self.stop()
        self._on_failure(error)
