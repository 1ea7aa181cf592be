"""One simulated machine, with a core, a driver, a disk, a state machine and a clock.

The driver provides only the guarantees that `raftcore.effects` requires. Every choice that is left
to a driver is made at random.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING

from raftcore import (
    Apply,
    Compact,
    Effect,
    Entry,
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
    TakeSnapshot,
)
from raftcore.snapshot_stream import Chunk, Receipt
from raftcore.storage import MemoryLog, SnapshotDamaged, SnapshotFailed
from tests.support.simulated_core.clock import Clock
from tests.support.simulated_core.disk import (
    FileDisk,
    LogDamaged,
    LogFailed,
    LogWrite,
    MemoryDisk,
    entries_of,
)
from tests.support.simulated_core.file_shelf import FileShelf
from tests.support.simulated_core.plan import MS
from tests.support.simulated_core.receiving import Receiving
from tests.support.simulated_core.sending import Sending
from tests.support.simulated_core.shelf import Shelf
from tests.support.simulated_core.snapshots import Snapshots
from tests.support.simulated_core.statemachine import StateMachine
from tests.support.simulated_core.violation import Violation
from tests.support.simulated_core.waiting import Waiting
from tests.support.simulated_core.writer import Writer

if TYPE_CHECKING:
    from tests.support.simulated_core.world import World

Input = Callable[[int], None]
Held = Send | Apply | SendSnapshot


class Machine:
    """A machine. Its `disk`, its `shelf` and the saved part of its `state` survive crashes."""

    core: RaftCore

    def __init__(
        self, world: World, node_id: str, rate: int, disk: MemoryDisk, *, witness: bool = False
    ) -> None:
        self.world = world
        self.witness = witness
        self.id = node_id
        self.rate = rate
        self.disk = disk
        self.shelf = (
            FileShelf(world.coverage, disk)
            if isinstance(disk, FileDisk)
            else Shelf(world.coverage, disk)
        )
        self.state = StateMachine(self)
        self.boots = 0
        self.up = False
        self.ruined = False
        """Whether corruption permanently prevents the node from starting."""
        self.retired = False
        """Whether the node was removed from the cluster and switched off."""
        self.paused = False
        self.disk_stalled_until_us = 0
        self.now_us = 0
        self.sending_to = ""

    # ------------------------------------------------------------------ life cycle

    @property
    def durable(self) -> MemoryLog:
        """The log that is durable on this machine's disk."""
        return self.disk.durable

    @property
    def lost(self) -> bool:
        """Whether the node is permanently down."""
        return self.ruined or self.retired

    @property
    def corrupt(self) -> bool:
        """Whether corruption has put the node out of service, or may do so."""
        return self.ruined or self.disk.corrupt or self.shelf.corrupt

    @property
    def leads(self) -> bool:
        return self.up and self.core.role is Role.LEADER

    def start(self) -> None:
        """Boot from the disk, unless the disk is unreadable."""
        self.boots += 1
        try:
            newest = self.shelf.boot()
            self.log = self.disk.boot(newest)
        except LogDamaged:
            self.world.coverage["corrupt log rejected"] += 1
            self.ruined = True
            return
        except (LogFailed, SnapshotFailed):
            self.world.coverage["start failed for want of a disk"] += 1
            return
        if not self._restore():
            self.world.coverage["nothing left to start from"] += 1
            self.ruined = True
            self.disk.close()
            return
        self._boot()

    def _restore(self) -> bool:
        """Restore the state machine, and return whether the log continues from its index."""
        world = self.world
        state = self.state
        known = self.log.snapshot
        first = self.log.first_index - 1
        covered = known.index if known is not None else 0
        if self.witness:
            state.restore(max(state.index, covered), b"")
            return True
        self.shelf.check_start(self.log)
        usable = [
            snapshot
            for snapshot in self.shelf.stored
            if snapshot.meta.index >= max(first, state.index + 1)
        ]
        if usable and (state.index < covered or world.rng.random() < 0.5):
            newest = usable[-1]
            world.coverage["state machine restored from a snapshot"] += 1
            if newest.meta.index < self.log.last_index:
                world.coverage["start from a snapshot and the log behind it"] += 1
            state.restore(newest.meta.index, newest.read())
        return state.index >= first

    def _boot(self) -> None:
        world = self.world
        self.up = True
        self.paused = False
        self.now_us = world.now_us
        self.clock = Clock(self)
        dropped = self.durable.first_index - 1
        self.handed_out = world.oracle.committed[:dropped] + entries_of(self.durable)
        self.held: deque[Held] = deque()
        self.inbox: list[Input] = []
        self.turn_due = False
        self.last_ticket = 0
        self.state.boot()
        self.writer = Writer(self)
        self.snapshots = Snapshots(self)
        self.sending = Sending(self)
        self.receiving = Receiving(self)
        self.waiting = Waiting(self)
        self.apply_released = self.seen_applied = self.state.index
        self.seen_term = self.written_term = self.durable.hard_state.current_term
        self.seen_cluster_time_ms = 0
        self.leads_since = 0
        self.reported_leading = 0
        self.reported_role: tuple[Role, int, str | None] = (Role.FOLLOWER, self.seen_term, None)
        self.core = RaftCore(
            world.plan.config(self.id, witness=self.witness),
            self.log,
            hard_state=self.durable.hard_state,
            bootstrap=world.plan.membership,
            applied_index=self.state.index,
            rng=random.Random(f"{world.seed} {self.id} {self.boots}"),
            now_ms=self.clock.local_ms(),
            trace=world.tapes.begin(self),
        )
        self.seen_commit = self.core.commit_index
        self.seen_membership_index = self.core.membership_index
        world.oracle.snapshots.on_start(self)
        if world.plan.snapshots:
            self.snapshots.begin()
        self._turn()

    def crash(self) -> None:
        """Discard volatile state. A write in progress may or may not reach the disk."""
        plan = self.world.plan
        rng = self.world.rng
        coverage = self.world.coverage
        self.world.tapes.end(self)
        if self.leads:
            coverage["leader crashed"] += 1
        self.up = False
        self.leads_since = 0
        if any(isinstance(write, InstallSnapshot) for write in self.disk.writes):
            coverage["crash before an install was durable"] += 1
        elif self.state.installing:
            coverage["crash between log and state machine"] += 1
        if self.receiving.keeping is not None and self.shelf.unfinished is None:
            coverage["crash before an install was asked for"] += 1
        if self.sending.transfers:
            coverage["crash while a snapshot was sent"] += 1
        self.snapshots.crash()
        self.shelf.crash()
        self.disk.crash(rng, keeps_unsynced=plan.keeps_unsynced)
        self.state.crash(rng)

    def stop(self, reason: str) -> None:
        """Stop the driver, and schedule a restart as a supervisor would."""
        self.world.coverage[reason] += 1
        self.world.note(f"{self.id} stops", reason)
        self.crash()
        self.world.after(self.world.rng.randrange(1, 400 * MS), self._start_again, None)

    def _start_again(self, _: None) -> None:
        if not self.up and not self.lost:
            self.start()

    def come_through(self, step: str, probability: float = 0.3) -> None:
        """Sometimes crash right after this step, if the plan enables `crash_at_steps`."""
        world = self.world
        if not world.quiet and world.plan.crash_at_steps and world.rng.random() < probability:
            delay_us = world.rng.choice((0, 0, world.rng.randrange(3 * MS)))
            world.after(delay_us, self._crash_at, (self.boots, step))

    def _crash_at(self, which: tuple[int, str]) -> None:
        boot, step = which
        if self.up and boot == self.boots:
            self.stop(f"crash when {step}")

    def pause(self, *, frozen: bool = False) -> None:
        """Pause the process. With `frozen`, its clock stops too."""
        self.paused = True
        if frozen:
            self.clock.freeze()

    def resume(self) -> None:
        """Deliver all inputs that queued up during the pause, with timers first or last."""
        self.paused = False
        self.clock.resume()
        waiting, self.inbox = self.inbox, []
        if self.world.rng.random() < 0.5:
            waiting.insert(0, self.clock.on_timer)
        for step in waiting:
            self.input(step)
        self.input(self.clock.on_timer)

    # ------------------------------------------------------------------ time

    def later(self, delay_us: int, step: Input) -> None:
        """Schedule `step`, which is dropped if this process exits first."""
        self.world.after(delay_us, self._on_later, (self.boots, step))

    def _on_later(self, which: tuple[int, Input]) -> None:
        boot, step = which
        if boot == self.boots:
            self.input(step)

    def on_disk(self, step: Input) -> None:
        """Schedule `step` after the time that it takes to write a snapshot."""
        plan = self.world.plan
        rng = self.world.rng
        self.later(rng.randrange(plan.snapshot_max_us), lambda now_ms: self._on_disk(step, now_ms))

    def _on_disk(self, step: Input, now_ms: int) -> None:
        if self.world.now_us < self.disk_stalled_until_us:
            self.later(20 * MS, lambda now_ms: self._on_disk(step, now_ms))
        else:
            step(now_ms)

    # ------------------------------------------------------------------ inputs

    def input(self, step: Input) -> None:
        """Give the core one input, or queue the input while the machine is paused."""
        if not self.up:
            return
        if self.paused:
            self.inbox.append(step)
            return
        world = self.world
        self.now_us = world.now_us
        try:
            step(self.clock.local_ms())
        except (LogDamaged, SnapshotDamaged):
            self.stop("corruption met by a read")
            return
        world.oracle.after_input(self)
        world.record(self)
        if not world.plan.turn_max_us:
            self._turn()
        elif not self.turn_due:
            self.turn_due = True
            world.after(world.rng.randrange(world.plan.turn_max_us), self._on_turn, self.boots)

    def receive(self, message: Message | Chunk | Receipt) -> None:
        match message:
            case Chunk():
                self.input(lambda now_ms: self.receiving.on_chunk(message, now_ms))
            case Receipt():
                self.input(lambda now_ms: self.sending.on_receipt(message, now_ms))
            case _:
                self.input(lambda now_ms: self.core.receive(message, now_ms))

    def _on_turn(self, boot: int) -> None:
        if not self.up or boot != self.boots:
            return
        if self.paused:
            self.inbox.append(lambda _now_ms: None)
            self.turn_due = False
            return
        self.now_us = self.world.now_us
        self._turn()

    # ------------------------------------------------------------------ effects

    def _turn(self) -> None:
        """Take the effects of all inputs since the last turn and carry them out."""
        world = self.world
        oracle = self.world.oracle
        self.turn_due = False
        try:
            effects = self.core.take_effects()
        except LogDamaged:
            self.stop("corruption met by a read")
            return
        for effect in effects:
            if isinstance(effect, LogWrite):
                self._write(effect)
        oracle.after_turn(self, self.clock.local_ms())
        for effect in effects:
            self._carry_out(effect)
        now = (self.core.role, self.core.current_term, self.core.leader)
        if now != self.reported_role:
            raise Violation(f"{self.id} is {now} and has told {self.reported_role}")
        self.release()
        self.clock.set_alarm()
        world.record(self)

    def _write(self, effect: LogWrite) -> None:
        oracle = self.world.oracle
        match effect:
            case Persist():
                oracle.on_persist(self, effect)
            case Compact():
                oracle.snapshots.on_compact(self, effect)
            case InstallSnapshot():
                oracle.snapshots.on_install(self, effect)
                self.come_through("an install was asked for")
                self.state.take(effect)
        self.writer.write(effect)

    def _carry_out(self, effect: Effect) -> None:
        match effect:
            case Send() | Apply() | SendSnapshot():
                if effect.after > self.last_ticket:
                    raise Violation(f"{self.id}: {effect} waits for a ticket that is not there")
                self.held.append(effect)
                if isinstance(effect, SendSnapshot):
                    self.sending.open(effect)
            case RoleChanged():
                self._note_role(effect)
            case ReadReady() | ReadRefused():
                self.waiting.on_read(effect)
            case TakeSnapshot():
                self.snapshots.on_take(effect)

    def _note_role(self, change: RoleChanged) -> None:
        before = self.reported_role[0]
        self.reported_role = (change.role, change.term, change.leader)
        if before is Role.LEADER and change.role is not Role.LEADER:
            self.world.coverage["leader stepped down"] += 1
            if change.term == self.reported_leading:
                self.world.coverage["leader gave up by itself"] += 1
        self.reported_leading = change.term if change.role is Role.LEADER else 0

    def release(self) -> None:
        """Carry out the held effects whose ticket is durable, in order within each type."""
        waiting: deque[Held] = deque()
        for effect in self.held:
            if effect.after > self.writer.durable_ticket:
                waiting.append(effect)
                continue
            match effect:
                case Send():
                    self.sending_to = effect.to
                    self.world.oracle.on_send(self, effect.message)
                    self.world.send(self.id, effect.to, effect.message)
                case SendSnapshot():
                    self.sending.begin(effect)
                case Apply():
                    self.world.oracle.on_apply(self, effect.entries)
                    self.state.take(effect)
        self.held = waiting

    def has_durable(self, entry: Entry) -> bool:
        """Return whether this exact entry, or a snapshot that covers it, is on disk."""
        log = self.durable
        if entry.index < log.first_index:
            return self.world.oracle.committed[entry.index - 1].term == entry.term
        return entry.index <= log.last_index and log.term(entry.index) == entry.term
