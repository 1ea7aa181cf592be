"""An in-memory driver that lets a test carry out a core's effects one by one.

`pump()` carries out the effects. It writes to disk immediately unless `slow_disk` is set, and
applies committed entries unless `slow_state` is set. Sent messages stay queued for the test to
inspect.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, TypeVar

from raftcore import (
    Apply,
    Compact,
    Effect,
    Entry,
    EntryKind,
    InstallSnapshot,
    Message,
    Persist,
    RaftCore,
    ReadReady,
    ReadRefused,
    Role,
    RoleChanged,
    Send,
    SendSnapshot,
    SnapshotMeta,
    TakeSnapshot,
)
from raftcore.messages import Snapshot
from raftcore.storage import MemoryLog

BIG = 1 << 40

M = TypeVar("M")


class Member:
    """A node with its disk and its state machine, which remembers every entry."""

    core: RaftCore

    def __init__(self, name: str, disk: MemoryLog, now_ms: int = 0) -> None:
        self.name = name
        self.disk = disk
        self.now_ms = now_ms
        self.slow_disk = self.slow_state = False
        """`slow_disk` holds back disk writes. `slow_state` holds back the state machine."""
        self.applied: list[Entry] = []
        self.snapshots: dict[SnapshotMeta, tuple[Entry, ...]] = {}
        """The applied entries that each stored snapshot contains."""

    def boot(self, core: RaftCore) -> None:
        """Attach a newly started core, and discard all pending effects."""
        self.core = core
        self.unwritten: list[Persist | Compact | InstallSnapshot] = []
        self.to_apply: list[Apply | InstallSnapshot] = []
        self.held: list[Send | SendSnapshot] = []
        """Sends that are held until their ticket is durable."""
        self.durable_ticket = 0
        self.sent: list[Send] = []
        """Released messages, in order, for the test to inspect or deliver."""
        self.to_send: list[SendSnapshot] = []
        """Snapshots that are being sent."""
        self.wanted: list[TakeSnapshot] = []
        """Snapshots that the core has requested but that have not been taken yet."""
        self.persists: list[Persist] = []
        self.compactions: list[Compact] = []
        self.installs: list[InstallSnapshot] = []
        self.roles: list[RoleChanged] = []
        self.reads: dict[int, ReadReady | ReadRefused] = {}
        """The outcome of each read, by read id."""

    @property
    def role(self) -> Role:
        return self.core.role

    def entries(self) -> list[Entry]:
        """The log as it is on disk."""
        first, last = self.disk.first_index, self.disk.last_index
        return list(self.disk.entries(first, last, BIG)) if first <= last else []

    def terms(self) -> list[int]:
        return [e.term for e in self.entries()]

    # ------------------------------------------------------------------ inputs

    def call(self, action: Callable[[RaftCore, int], Any]) -> Any:
        """Call `action` with the core and the current time, and carry out its effects."""
        result = action(self.core, self.now_ms)
        self.pump()
        return result

    def receive(self, message: Message) -> None:
        self.call(lambda core, now_ms: core.receive(message, now_ms))

    def tick(self, now_ms: int | None = None) -> None:
        """Fire the timer when it is due, or at the given time."""
        due = self.core.next_timer()
        assert now_ms is not None or due is not None
        self.now_ms = max(self.now_ms, due if now_ms is None else now_ms)  # type: ignore[type-var]
        self.call(lambda core, now_ms: core.handle_timer(now_ms))

    def propose(self, data: bytes) -> tuple[int, int]:
        return self.call(lambda core, now_ms: core.propose(data, now_ms))  # type: ignore[no-any-return]

    def read(self) -> int:
        return self.call(lambda core, now_ms: core.read_index(now_ms))  # type: ignore[no-any-return]

    def take_snapshot(self) -> SnapshotMeta | None:
        """Take a snapshot now. Return None if a newer snapshot is being installed."""
        meta = self.core.snapshot_meta(self.core.applied_index, size=len(self.applied))
        self.wanted.clear()
        if meta is None:
            self.call(lambda core, now_ms: core.snapshot_failed(now_ms))
        else:
            self.snapshots[meta] = tuple(self.applied)
            self.call(lambda core, now_ms: core.snapshot_taken(meta, now_ms))
        return meta

    def snapshot_arrives(self, message: Snapshot, state: Sequence[Entry] = ()) -> bool:
        """Deliver a complete snapshot, and return whether the core installs it."""
        self.snapshots[message.meta] = tuple(state)
        return self.call(lambda core, now_ms: core.snapshot_arrived(message, now_ms))  # type: ignore[no-any-return]

    # ------------------------------------------------------------------ effects

    def pump(self) -> None:
        """Carry out all effects, including the effects of writes that become durable."""
        while effects := self.core.take_effects():
            self.begin(effects)
            for effect in effects:
                self.take_effect(effect)
            self.release()
            while self.unwritten and not self.slow_disk:
                self.write(1)
            self.keep_up()

    def begin(self, effects: list[Effect]) -> None:
        """Hook that is called with each batch of effects before they are carried out."""

    def take_effect(self, effect: Effect) -> None:
        """Add an effect to the queue for its type."""
        match effect:
            case Send() | SendSnapshot():
                self.held.append(effect)
            case Persist():
                self.persists.append(effect)
                self.unwritten.append(effect)
            case Apply():
                assert effect.after <= self.durable_ticket
                self.to_apply.append(effect)
                self.keep_up()
            case ReadReady() | ReadRefused():
                assert effect.read_id not in self.reads, "a read has one outcome"
                self.reads[effect.read_id] = effect
            case RoleChanged():
                self.roles.append(effect)
            case TakeSnapshot():
                self.wanted.append(effect)
            case Compact():
                self.compactions.append(effect)
                self.unwritten.append(effect)
            case InstallSnapshot():
                self.installs.append(effect)
                self.unwritten.append(effect)
                self.to_apply.append(effect)

    def write(self, count: int | None = None) -> None:
        """Make the oldest `count` writes durable, or all writes by default."""
        for effect in self.unwritten[:count]:
            del self.unwritten[0]
            match effect:
                case Compact():
                    self.disk.compact(effect.meta, effect.through)
                    continue
                case InstallSnapshot():
                    self.disk.reset(effect.meta)
                case Persist():
                    self.disk.append(effect.hard_state, effect.entries)
            self.durable_ticket = effect.ticket
            self.core.persisted(effect.ticket, self.now_ms)
            self.release()
            self.keep_up()

    def write_and_pump(self, count: int | None = None) -> None:
        self.write(count)
        self.pump()

    def keep_up(self) -> None:
        if not self.slow_state:
            self.apply()

    def apply(self) -> None:
        """Apply pending entries and snapshots, up to the first install that is not durable."""
        while self.to_apply:
            effect = self.to_apply[0]
            if isinstance(effect, InstallSnapshot):
                if effect.ticket > self.durable_ticket:
                    return
                self.take_over(effect.meta)
                index = effect.meta.index
            else:
                self.applied.extend(effect.entries)
                index = effect.entries[-1].index
            del self.to_apply[0]
            self.has_applied(effect)
            self.core.applied(index)

    def take_over(self, meta: SnapshotMeta) -> None:
        """Replace the state machine's contents with a snapshot."""
        if meta in self.snapshots:
            self.applied = list(self.snapshots[meta])
        else:
            # A witness stores no state, only its log position.
            first = len(self.applied) + 1
            self.applied += [
                Entry(index, 0, EntryKind.WITNESSED, 0, b"")
                for index in range(first, meta.index + 1)
            ]

    def has_applied(self, effect: Apply | InstallSnapshot) -> None:
        """Hook that is called after an effect has been applied to the state machine."""

    def release(self) -> None:
        """Release the held sends whose writes are now durable."""
        while self.held and self.held[0].after <= self.durable_ticket:
            effect = self.held.pop(0)
            if isinstance(effect, Send):
                self.sent.append(effect)
            else:
                self.to_send.append(effect)

    def take(self, kind: type[M] | None = None, to: str | None = None) -> list[M]:
        """Remove and return released messages, optionally filtered by type and recipient."""
        taken = []
        left = []
        for send in self.sent:
            fits = (kind is None or isinstance(send.message, kind)) and to in (None, send.to)
            (taken if fits else left).append(send)
        self.sent = left
        return [send.message for send in taken]  # type: ignore[misc]

    def take_one(self, kind: type[M], to: str | None = None) -> M:
        messages = self.take(kind, to)
        assert len(messages) == 1, messages
        return messages[0]
