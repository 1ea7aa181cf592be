"""Receives snapshots: writes their chunks, makes them durable, and passes them to the core."""

from __future__ import annotations

from hashlib import sha256
from typing import TYPE_CHECKING

from raftcore.messages import Snapshot
from raftcore.snapshot_stream import Chunk, Receipt, Received, SnapshotReceiver, Verdict
from raftcore.storage import SnapshotFailed
from tests.support.simulated_core.plan import ELECTION_TIMEOUT_MS, MS
from tests.support.simulated_core.shelf import Unfinished
from tests.support.simulated_core.violation import Violation

if TYPE_CHECKING:
    from tests.support.simulated_core.machine import Machine


class Receiving:
    """The snapshots that a machine receives during one boot."""

    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self.world = machine.world
        self.keeping: tuple[Chunk, Snapshot] | None = None
        """The final chunk and message of a complete snapshot not yet reported to the core."""
        self._receiver = SnapshotReceiver(machine.id, idle_ms=2 * ELECTION_TIMEOUT_MS)

    def on_chunk(self, chunk: Chunk, now_ms: int) -> None:
        """Handle one chunk of a snapshot."""
        machine = self.machine
        if machine.witness:
            raise Violation(f"{machine.id} keeps no data and is sent {chunk}")
        if self.keeping is not None:
            return
        received = self._receiver.receive(chunk, now_ms, commit_index=machine.core.commit_index)
        self._begin(chunk, received)
        if received.write and not self._write(chunk, received.write):
            self._fail(chunk)
        elif received.commit and received.arrived is not None:
            self.keeping = chunk, received.arrived
            machine.on_disk(self._kept)
        elif received.arrived is not None:
            self.world.coverage["snapshot rejected as stale"] += 1
            self._hand_over(received.arrived, now_ms)
        else:
            self._answer(received.receipt, chunk.message)

    def _begin(self, chunk: Chunk, received: Received) -> None:
        """Drop or start a partial snapshot, as the receiver has decided."""
        shelf = self.machine.shelf
        coverage = self.world.coverage
        if received.receipt.verdict is Verdict.FAILED:
            coverage["corrupt transfer noticed"] += 1
        elif received.drop:
            coverage["unfinished snapshot dropped for another"] += 1
        if received.drop:
            shelf.unfinished = None
        if received.begin is not None:
            shelf.unfinished = Unfinished(chunk.message, self._boots_of(chunk.message))

    def _write(self, chunk: Chunk, data: bytes) -> bool:
        """Append data to the partial snapshot, and return whether the write succeeded."""
        unfinished = self.machine.shelf.unfinished
        message = chunk.message
        coverage = self.world.coverage
        if unfinished is None:
            raise Violation(f"{self.machine.id} is to write and has not begun: {chunk}")
        if unfinished.message != message:
            coverage["snapshot resumed by another transfer"] += 1
            if unfinished.boots != self._boots_of(unfinished.message):
                coverage["snapshot resumed after a crash"] += 1
            unfinished.message = message
            unfinished.boots = self._boots_of(message)
        if self.machine.disk.error is not None:
            return False
        unfinished.content += data
        unfinished.good += data
        self.machine.come_through("a chunk had come in", 0.05)
        return True

    def _boots_of(self, message: Snapshot) -> int:
        return self.world.machines[message.leader].boots

    def _fail(self, chunk: Chunk) -> None:
        self.world.coverage["snapshot could not be received for want of a disk"] += 1
        self.machine.shelf.unfinished = None
        self._answer(self._receiver.failed(chunk), chunk.message)

    def _kept(self, _now_ms: int) -> None:
        """Store the complete snapshot durably, or fail the transfer on a disk error."""
        machine = self.machine
        unfinished = self.machine.shelf.unfinished
        assert unfinished is not None
        assert self.keeping is not None
        chunk, message = self.keeping
        if sha256(unfinished.good).digest() != chunk.sha256:
            raise Violation(f"{machine.id} is to keep what was never sent: {message}")
        try:
            machine.shelf.put(message.meta, bytes(unfinished.good))
        except SnapshotFailed:
            self.keeping = None
            self._fail(chunk)
            return
        machine.shelf.unfinished = None
        if unfinished.content != unfinished.good:
            # A bit has flipped since the chunks were written.
            machine.shelf.flip_bit_in(message.meta, self.world.rng)
        machine.come_through("a snapshot had come in")
        machine.later(self.world.rng.randrange(2 * MS), lambda now_ms: self._tell(message, now_ms))

    def _tell(self, message: Snapshot, now_ms: int) -> None:
        self.keeping = None
        if not self._hand_over(message, now_ms):
            self.world.coverage["snapshot that had come in was not wanted"] += 1
            covered = self.machine.core.status(now_ms).snapshot_index
            if message.meta.index > covered and self.world.rng.random() < 0.5:
                self.machine.shelf.remove(message.meta)

    def _hand_over(self, message: Snapshot, now_ms: int) -> bool:
        machine = self.machine
        core = self.machine.core
        meta = message.meta
        before = core.commit_index
        wanted = core.snapshot_arrived(message, now_ms)
        if not wanted and before < meta.index <= core.commit_index:
            self.world.coverage["log kept behind a snapshot that came in"] += 1
        done = (meta.index, Verdict.DONE, meta.size)
        self._answer(Receipt(machine.id, message.term, message.session, *done), message)
        return wanted

    def _answer(self, receipt: Receipt, message: Snapshot) -> None:
        self.world.send(self.machine.id, message.leader, receipt)
