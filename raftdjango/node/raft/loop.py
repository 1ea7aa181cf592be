"""Passes messages and timer events to a group's Raft core, and executes the core's effects.

Inputs are passed to the core as they arrive. At the end of the current event loop iteration, a
single *step* handles all the resulting effects. A step appends the proposals that are due, sends
messages, writes the log and applies committed entries, in that order.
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
"""Maximum number of outgoing messages that can wait for a log write. Beyond this limit, the oldest
messages are dropped, which is safe because Raft tolerates message loss."""


def monotonic_ms() -> int:
    """Return the monotonic time in milliseconds. The Raft core uses this clock."""
    return time.monotonic_ns() // 1_000_000


class RaftLoop:
    """Drives a group's Raft core and manages its timer. Use this class only on the event loop."""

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
        """Store the callbacks that execute the core's effects.

        `send` only queues a message, and `flush` transmits the queued messages. `persist` and
        `apply` may complete synchronously and call `persisted` or `applied` before they return.
        """
        self.core = core
        self._loop = loop
        self._persist = persist
        self._send = send
        self._flush = flush
        self._apply = apply
        self._compact = compact
        self._snapshot_requests: list[SendSnapshot] = []
        """The core's requests to send a snapshot to members that need compacted entries."""
        self._on_role = on_role
        self._on_reads = on_reads
        self._on_failure = on_failure
        self._is_step_scheduled = False
        self.stopped = False
        self._persisted_ticket = 0
        self._held_sends: deque[Send] = deque()
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due_ms = 0
        self.group_commit = GroupCommit(core, loop, on_due=self.schedule_step)
        self._offered_index = core.applied_index
        """The index of the last entry that was passed to `apply`."""
        """The number of reads for which the core has not yet reported an outcome."""

    def start(self) -> None:
        """Schedule the first step, which executes the core's initial effects and sets the timer."""
        self.schedule_step()

    def stop(self) -> None:
        """Stop passing input to the core and executing its effects."""
        self.stopped = True
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def schedule_step(self) -> None:
        """Schedule a step for the end of this iteration. Call this after any input to the core."""
        if not self._is_step_scheduled:
            self._is_step_scheduled = True
            self._loop.call_soon(self._step)

    def receive(self, message: Message) -> None:
        """Pass a peer's message to the core."""
        if self.stopped:
            return
        try:
            self.core.receive(message, monotonic_ms())
        except CommitContradicted as error:
            # Dropping the message is enough here. guards/lost_writes.py uses the members' reports
            # to determine which node has lost entries.
            logger.debug("Dropped a message that contradicts a committed entry: %s", error)
        except Exception as error:
            self._fail(error)
        self.schedule_step()

    def peer_gone(self, peer: str) -> None:
        """Notify the core that a peer's process has probably exited."""
        if not self.stopped:
            self.core.peer_gone(peer, monotonic_ms())
            self.schedule_step()

    def hurry(self, peer: str) -> None:
        """Make the core send entries immediately to a peer whose clients are waiting."""
        if not self.stopped and self.core.hurry(peer, monotonic_ms()):
            self.schedule_step()

    def persisted(self, ticket: int) -> None:
        """Notify the core that all log writes up to `ticket` are durable."""
        if self.stopped:
            return
        self._persisted_ticket = max(self._persisted_ticket, ticket)
        core = self.core
        is_candidate = core.role is Role.CANDIDATE
        try:
            if self._held_sends:
                self._release_sends()
            core.persisted(ticket, monotonic_ms())
        except Exception as error:
            self._fail(error)
        if is_candidate or core.commit_index > self._offered_index or core.announces_writes:
            self.schedule_step()

    def applied(self, index: int) -> None:
        """Notify the core that all entries up to `index` have been applied."""
        if self.stopped:
            return
        try:
            self.core.applied(index)
        except Exception as error:
            self._fail(error)
        if self.core.commit_index > self._offered_index:
            self.schedule_step()

    def resume_after_snapshots(self) -> None:
        """Resume replication to the members that needed a snapshot."""
        requests, self._snapshot_requests = self._snapshot_requests, []
        for effect in requests:
            self.core.snapshot_sent(effect.to, effect.message, monotonic_ms(), ok=True)
            self.schedule_step()

    def read_index(self) -> int:
        """Start a ReadIndex request and return its id. The outcome is passed to `on_reads`."""
        read_id = self.core.read_index(monotonic_ms())
        self.schedule_step()
        return read_id

    def _step(self) -> None:
        if self.group_commit.is_due():
            self.group_commit.release()
        self._is_step_scheduled = False
        if self.stopped:
            return
        try:
            self._execute(self.core.take_effects())
        except Exception as error:
            # The core emits each effect only once, so it cannot continue if an effect is lost.
            self._fail(error)

    def _execute(self, effects: Sequence[Effect]) -> None:
        """Execute effects. Send messages first so that peers can work while this node syncs."""
        disk_effects: list[Persist | Apply] = []
        other_effects: list[Effect] = []
        for effect in effects:
            if type(effect) is Send:
                if effect.after <= self._persisted_ticket:
                    self._send(effect.to, effect.message)
                else:
                    self._hold_send(effect)
            elif type(effect) is Persist:
                disk_effects.append(effect)
            elif type(effect) is Apply:
                disk_effects.append(effect)
                self._offered_index = effect.entries[-1].index
            else:
                other_effects.append(effect)
        self._flush()
        if other_effects:
            self._dispatch(other_effects)
        self._set_timer()
        for effect in disk_effects:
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
                self._snapshot_requests.append(effect)
        if reads:
            self._on_reads(reads)

    def _hold_send(self, send: Send) -> None:
        self._held_sends.append(send)
        if len(self._held_sends) > HELD_SENDS_MAX:
            self._held_sends.popleft()

    def _release_sends(self) -> None:
        sends, self._held_sends = self._held_sends, deque()
        for send in sends:
            if send.after <= self._persisted_ticket:
                self._send(send.to, send.message)
            else:
                self._held_sends.append(send)
        self._flush()

    def _set_timer(self) -> None:
        """Set the timer for the core's next deadline, unless it is already due to fire sooner."""
        due_ms = self.core.next_timer()
        if due_ms is None or (self._timer is not None and self._timer_due_ms <= due_ms):
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer_due_ms = due_ms
        delay_s = max(0, due_ms - monotonic_ms()) / 1000
        self._timer = self._loop.call_later(delay_s, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        if self.stopped:
            return
        try:
            # The timer may fire early if the deadline has moved, or late if the process was
            # suspended. The core tolerates both.
            self.core.handle_timer(monotonic_ms())
        except Exception as error:
            self._fail(error)
            return
        self.schedule_step()

    def _fail(self, error: BaseException) -> None:
        self.stop()
        self._on_failure(error)
