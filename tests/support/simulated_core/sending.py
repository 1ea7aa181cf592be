"""Sends snapshots with `raftcore.snapshot_stream` over the simulated network."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from hashlib import sha256
from typing import TYPE_CHECKING

from raftcore import SendSnapshot
from raftcore.snapshot_stream import Receipt, SnapshotSender
from raftcore.storage import SnapshotDamaged
from tests.support.simulated_core.plan import MS
from tests.support.simulated_core.violation import Violation

if TYPE_CHECKING:
    from tests.support.simulated_core.machine import Machine


@dataclass(slots=True)
class Transfer:
    """The transfer of one snapshot to one follower."""

    effect: SendSnapshot
    content: bytes
    sender: SnapshotSender
    awaited: int = 0
    """The number of the chunk that awaits a receipt, or 0 if there is none."""
    left_office: bool = False


class Sending:
    """The snapshots that a machine sends during one boot."""

    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self.world = machine.world
        self.transfers: dict[str, Transfer] = {}
        """The transfer in progress to each follower."""
        self._opened: deque[tuple[SendSnapshot, bytes | None]] = deque()
        """Snapshots waiting to be sent, with their contents, or None if corrupt or missing."""
        self._sent = 0

    def open(self, effect: SendSnapshot) -> None:
        """Read the snapshot now, since it may be deleted before it can be sent."""
        machine = self.machine
        meta = effect.message.meta
        self.world.before_sending(machine)
        stored = machine.shelf.find(meta)
        newest = machine.shelf.newest
        if stored is None and newest is not None and newest.index > meta.index:
            # Newer snapshots have evicted this snapshot, but the core was not told about them
            # because the node crashed.
            self.world.coverage["snapshot that newer ones had replaced"] += 1
            machine.shelf.lost = True
        if stored is None and not machine.shelf.lost:
            raise Violation(f"{machine.id} is to send {meta} and has not kept it")
        content = None
        try:
            content = stored.read() if stored is not None else None
        except SnapshotDamaged:
            self.world.coverage["corrupt snapshot noticed by its sender"] += 1
            machine.shelf.remove(meta)
            machine.shelf.lost = True
        self._opened.append((effect, content))

    def begin(self, effect: SendSnapshot) -> None:
        """Start sending the oldest opened snapshot."""
        plan = self.world.plan
        now_ms = self.machine.clock.local_ms()
        self.world.oracle.snapshots.on_send(self.machine, effect)
        opened, content = self._opened.popleft()
        assert opened is effect
        if content is None:
            # The snapshot is unusable, so take a new one.
            self.machine.later(0, lambda now_ms: self._report(effect, now_ms, ok=False))
            self.machine.snapshots.take_soon()
            return
        self.world.coverage["snapshot sent"] += 1
        sender = SnapshotSender(
            effect.message,
            sha256(content).digest(),
            now_ms=now_ms,
            chunk_bytes=plan.chunk_bytes,
            bytes_per_s=plan.stream_bytes_per_s or None,
            retry_ms=20,
            attempts_max=max(3, plan.gives_up_us // (60 * MS)),
        )
        transfer = self.transfers[effect.to] = Transfer(effect, content, sender)
        self._continue(transfer, now_ms)

    def _report(self, effect: SendSnapshot, now_ms: int, *, ok: bool) -> None:
        self.machine.core.snapshot_sent(effect.to, effect.message, now_ms, ok=ok)

    def _continue(self, transfer: Transfer, now_ms: int) -> None:
        """Send the next chunk if it is due, or report the end of the transfer."""
        to = transfer.effect.to
        sender = transfer.sender
        if self.transfers.get(to) is not transfer:
            return
        if self._stops(transfer):
            sender.give_up()
        wanted = sender.next(now_ms)
        if wanted is not None:
            data = transfer.content[wanted.offset : wanted.offset + wanted.length]
            self._await(transfer)
            self.world.send(self.machine.id, to, sender.chunk(wanted, self.world.in_memory(data)))
        if sender.ok is not None:
            if not sender.ok:
                self.world.coverage["snapshot given up by its sender"] += 1
            del self.transfers[to]
            self._report(transfer.effect, now_ms, ok=sender.ok)
            return
        due_ms = sender.next_timer()
        if due_ms is not None:
            delay_us = max(due_ms - now_ms, 0) * MS * 1000 // self.machine.rate + MS
            self.machine.later(delay_us, lambda now_ms: self._continue(transfer, now_ms))

    def _stops(self, transfer: Transfer) -> bool:
        """Return whether the transfer should stop because no node needs it any more."""
        effect = transfer.effect
        core = self.machine.core
        left_office = transfer.left_office
        if core.current_term != effect.message.term or not self.machine.leads:
            if not left_office:
                self.world.coverage["leader changed while it sent a snapshot"] += 1
            transfer.left_office = True
        elif effect.to not in core.membership.members:
            if not left_office:
                self.world.coverage["member removed while it was sent a snapshot"] += 1
            transfer.left_office = True
        return transfer.left_office and not self.world.plan.sends_on

    def _await(self, transfer: Transfer) -> None:
        self._sent += 1
        number = transfer.awaited = self._sent
        timeout_us = 2 * self.world.plan.delay_max_us + self.world.rng.randrange(40 * MS)
        self.machine.later(timeout_us, lambda now_ms: self._on_silence(transfer, number, now_ms))

    def _on_silence(self, transfer: Transfer, number: int, now_ms: int) -> None:
        if transfer.awaited == number:
            transfer.awaited = 0
            transfer.sender.lost(now_ms)
            self._continue(transfer, now_ms)

    def on_receipt(self, receipt: Receipt, now_ms: int) -> None:
        """Handle the receiver's progress report."""
        transfer = self.transfers.get(receipt.follower)
        if transfer is not None and transfer.sender.answered(receipt, now_ms):
            transfer.awaited = 0
            self._continue(transfer, now_ms)
