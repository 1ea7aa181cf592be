"""A scenario's node: the driver from `tests/support/core`, extended to log each step."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

from raftcore import (
    Apply,
    Compact,
    Config,
    Effect,
    Entry,
    InstallSnapshot,
    InvariantViolation,
    Membership,
    Persist,
    RaftCore,
    ReadReady,
    ReadRefused,
    RoleChanged,
    Send,
    SendSnapshot,
    SnapshotMeta,
    TakeSnapshot,
    align,
)
from raftcore.messages import Snapshot
from raftcore.storage import MemoryLog
from tests.raftcore.scenarios import words
from tests.support.core.cluster import ELECTION_MS, HEARTBEAT_MS
from tests.support.core.driven import Member

DEFAULTS: dict[str, Any] = {
    "election_timeout_ms": ELECTION_MS,
    "heartbeat_ms": HEARTBEAT_MS,
    # Snapshots are taken only on command, and no trailing entries are kept.
    "snapshots": True,
    "snapshot_log_bytes": 0,
    "snapshot_trailing_entries": 0,
}

State = tuple[Entry, ...]


class FixedTimeouts(random.Random):
    """Deterministic timeouts: n1 waits 100 ms longer than the minimum, n2 200 ms, and so on."""

    def __init__(self, number: int) -> None:
        super().__init__(number)
        self._number = number

    def randrange(self, start: int, stop: int | None = None, step: int = 1) -> int:
        low, high = (0, start) if stop is None else (start, stop)
        return min(low + 100 * self._number, high - 1)

    def getrandbits(self, k: int) -> int:
        return 0


class Machine(Member):
    """A node whose disk and state machine survive a crash."""

    def __init__(
        self,
        name: str,
        bootstrap: Membership,
        settings: dict[str, Any],
        say: Callable[[str], None],
    ) -> None:
        super().__init__(name, MemoryLog())
        self.settings = settings
        self.bootstrap = bootstrap
        self.down = True
        self._say = say

    # ------------------------------------------------------------------ starting and crashing

    def start(self) -> None:
        """Start the node from its disk."""
        newest = max(self.snapshots, key=lambda meta: meta.index, default=None)
        align(self.disk, newest)
        if self.disk.snapshot is not None and self.disk.snapshot.index > len(self.applied):
            self.take_over(self.disk.snapshot)
            self._say(f"{self.name} takes over the state up to {len(self.applied)}")
        core = RaftCore(
            Config(self.name, **DEFAULTS | self.settings),
            self.disk,
            hard_state=self.disk.hard_state,
            bootstrap=self.bootstrap,
            applied_index=len(self.applied),
            rng=FixedTimeouts(int(self.name.lstrip("n"))),
            now_ms=self.now_ms,
        )
        self.boot(core)
        self.network: list[tuple[Send | SendSnapshot, State | None]] = []
        """The sent messages. Each snapshot is paired with its state."""
        self.down = False
        self._members = core.membership
        self._removed = core.removed
        if newest is not None and newest.index <= len(self.applied):
            # The node may have crashed after taking the snapshot but before compacting its log.
            self.call(lambda core, now_ms: core.snapshot_taken(newest, now_ms))

    def crash(self) -> None:
        """Discard pending writes, entries that are not yet applied, and unsent messages."""
        for waiting in (self.unwritten, self.to_apply, self.held, self.to_send):
            waiting.clear()
        self.down = True

    # ------------------------------------------------------------------ inputs

    def call(self, action: Callable[[RaftCore, int], Any]) -> Any:
        """Call the core, and stop the node if it raises `InvariantViolation`."""
        try:
            return super().call(action)
        except InvariantViolation as violation:
            self._say(f"{self.name} stops: {violation}")
            self.crash()

    def sleep(self, duration_ms: int) -> None:
        """Advance the clock in one step, and fire the timer only at the end."""
        self.tick(self.now_ms + duration_ms)

    def pass_time(self, duration_ms: int) -> None:
        """Advance the clock, firing the timer whenever it is due."""
        end_ms = self.now_ms + duration_ms
        while not self.down:
            due_ms = self.core.next_timer()
            if due_ms is None or due_ms > end_ms:
                break
            self.tick()
        self.now_ms = end_ms

    def write_slowly(self, count: int) -> None:
        """Make the oldest writes durable, one by one."""
        for effect in self.unwritten[:count]:
            self._say(f"{self.name} has written {self._what(effect)}")
            self.call(lambda _core, _now_ms: self.write(1))

    def take_snapshot(self) -> SnapshotMeta | None:
        meta = self.core.snapshot_meta(len(self.applied), size=len(self.applied))
        takes = f"takes {words.snapshot(meta)}" if meta else "has nothing new to take a snapshot of"
        self._say(f"{self.name} {takes}")
        return super().take_snapshot()

    def snapshot_arrives(self, message: Snapshot, state: State = ()) -> bool:
        self.snapshots[message.meta] = state

        def arrive(core: RaftCore, now_ms: int) -> bool:
            if core.snapshot_arrived(message, now_ms):
                return True
            self._say(f"{self.name} has no use for it")
            del self.snapshots[message.meta]
            return False

        return bool(self.call(arrive))

    # ------------------------------------------------------------------ effects

    def pump(self) -> None:
        super().pump()
        if self.core.removed and not self._removed:
            self._removed = True
            self._say(f"{self.name} knows that it was removed")

    def begin(self, effects: list[Effect]) -> None:
        """Log role and membership changes before the effects that they cause."""
        for effect in effects:
            if isinstance(effect, RoleChanged):
                text = f"{self.name} is {words.ROLES[effect.role]} in term {effect.term}"
                follows = effect.leader not in (None, self.name)
                self._say(text + (f", follows {effect.leader}" if follows else ""))
        if self.core.membership != self._members:
            self._members = self.core.membership
            self._say(f"{self.name} has members {words.membership(self._members)}")

    def take_effect(self, effect: Effect) -> None:
        match effect:
            case Persist() | Compact() | InstallSnapshot():
                verb = "begins to write" if self.slow_disk else "writes"
                self._say(f"{self.name} {verb} {self._what(effect)}")
            case TakeSnapshot():
                self._say(f"{self.name} wants a snapshot at {effect.index} or later")
            case ReadReady():
                self._say(f"{self.name} may serve read {effect.read_id}, at {effect.index}")
            case ReadRefused():
                self._say(f"{self.name} refuses read {effect.read_id}: {effect.reason}")
        super().take_effect(effect)

    def has_applied(self, effect: Apply | InstallSnapshot) -> None:
        if isinstance(effect, Apply):
            self._say(f"{self.name} applies {words.entries(effect.entries)}")
        else:
            self._say(
                f"{self.name} takes over the state up to {effect.meta.index}, "
                f"instead of applying {effect.skipped_from}..{effect.meta.index}"
            )

    def release(self) -> None:
        """Release the messages whose writes are durable. Identical messages share one output
        line.
        """
        told: dict[str, list[str]] = {}
        while self.held and self.held[0].after <= self.durable_ticket:
            send = self.held.pop(0)
            state = None
            if isinstance(send, SendSnapshot):
                self.to_send.append(send)
                state = self.snapshots[send.message.meta]
            self.network.append((send, state))
            told.setdefault(words.full(send.message), []).append(send.to)
        for text, receivers in told.items():
            self._say(f"{self.name} -> {' '.join(receivers)}  {text}")

    def _what(self, effect: Persist | Compact | InstallSnapshot) -> str:
        if isinstance(effect, Compact):
            return f"{words.snapshot(effect.meta)}, and its log from {effect.through + 1} on"
        if isinstance(effect, InstallSnapshot):
            return f"{words.snapshot(effect.meta)} in place of its log"
        parts = []
        if effect.hard_state not in (None, self.disk.hard_state):
            parts.append(words.hard_state(effect.hard_state))
        if effect.entries:
            parts.append(words.entries(effect.entries))
        return ", ".join(parts)
