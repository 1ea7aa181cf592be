"""The sending end of a snapshot transfer, which handles rate limits, retries and giving up."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftcore.snapshot_stream.chunk import Chunk, Receipt, Verdict

if TYPE_CHECKING:
    from raftcore.messages import Snapshot

CHUNK_BYTES = 1 << 20
RETRY_MS = 1000
ATTEMPTS_MAX = 30
"""The sender gives up after this many consecutive attempts without progress."""


@dataclass(frozen=True, slots=True)
class Wanted:
    """The range of the snapshot that the driver must read and send next. A length of 0 asks the
    receiver how many bytes it has.
    """

    offset: int
    length: int


class SnapshotSender:
    """Sends one snapshot to one follower, for one `SendSnapshot` effect."""

    def __init__(
        self,
        message: Snapshot,
        sha256: bytes,
        *,
        now_ms: int,
        chunk_bytes: int = CHUNK_BYTES,
        bytes_per_s: int | None = None,
        retry_ms: int = RETRY_MS,
        attempts_max: int = ATTEMPTS_MAX,
    ) -> None:
        """Prepare a transfer. `bytes_per_s` limits its rate, with bursts of one chunk."""
        if min(chunk_bytes, attempts_max) < 1 or (bytes_per_s is not None and bytes_per_s < 1):
            raise ValueError("chunk_bytes, attempts_max and bytes_per_s must be positive.")
        self.message = message
        self._sha256 = sha256
        self._chunk_bytes = chunk_bytes
        self._bytes_per_s = bytes_per_s
        self._retry_ms = retry_ms
        self._attempts_max = attempts_max
        self._free_us = now_ms * 1000
        """The earliest time, in microseconds, at which the next chunk may be sent."""
        self._received: int | None = None
        """The number of bytes that the receiver has, or None until a receipt has reported it."""
        self._attempts = 0
        self._in_flight = False
        self.ok: bool | None = None
        """Whether the transfer succeeded, or None while it runs. Pass it to `core.snapshot_sent`.
        """

    @property
    def progress(self) -> tuple[int, int]:
        """The number of bytes that the receiver has, and the snapshot's size."""
        return self._received or 0, self.message.meta.size

    def next(self, now_ms: int) -> Wanted | None:
        """Return the range to send now, or None if the sender must wait or the transfer is over.

        The range counts as sent, so the driver must later call `answered` or `lost`.
        """
        if self.ok is not None or self._in_flight or now_ms * 1000 < self._free_us:
            return None
        self._in_flight = True
        if self._received is None:
            return Wanted(0, 0)
        length = min(self._chunk_bytes, self.message.meta.size - self._received)
        if self._bytes_per_s is not None:
            self._free_us = now_ms * 1000 + -(-length * 1_000_000 // self._bytes_per_s)
        return Wanted(self._received, length)

    def next_timer(self) -> int | None:
        """Return when `next` will have a range to send, or None if a receipt is outstanding or the
        transfer is over.
        """
        if self.ok is not None or self._in_flight:
            return None
        return -(-self._free_us // 1000)

    def chunk(self, wanted: Wanted, data: bytes) -> Chunk:
        """Return the chunk for `data`, which the driver has read from the range `wanted`."""
        if len(data) != wanted.length:
            raise ValueError(
                f"Expected {wanted.length} bytes of snapshot data, but got {len(data)}."
            )
        return Chunk(self.message, self._sha256, wanted.offset, data)

    def answered(self, receipt: Receipt, now_ms: int) -> bool:
        """Handle a receipt. Return False if it belongs to another transfer, in which case the
        driver keeps waiting.
        """
        message = self.message
        transfer_id = (receipt.term, receipt.session, receipt.index)
        if transfer_id != (message.term, message.session, message.meta.index):
            return False
        if self.ok is None:
            self._in_flight = False
            self._take(receipt, now_ms)
        return True

    def _take(self, receipt: Receipt, now_ms: int) -> None:
        message = self.message
        if receipt.verdict is Verdict.DONE:
            self._received = message.meta.size
            self.ok = True
        elif receipt.verdict is Verdict.BUSY:
            self._received = None
            self._schedule_retry(now_ms)
        elif receipt.verdict is Verdict.MORE and receipt.offset < message.meta.size:
            previous_offset, self._received = self._received, receipt.offset
            if previous_offset is None:
                return
            if receipt.offset > previous_offset:
                self._attempts = 0
            else:
                self._schedule_retry(now_ms)
        else:
            # After a pause, the core decides whether to try again, and with which snapshot.
            self.ok = False

    def lost(self, now_ms: int) -> None:
        """Report a missing receipt or a broken connection. The sender will ask again how many bytes
        arrived.
        """
        if self.ok is None:
            self._in_flight = False
            self._received = None
            self._schedule_retry(now_ms)

    def give_up(self) -> None:
        """Abandon the transfer, for example because the snapshot is unreadable or has been
        superseded.
        """
        if self.ok is None:
            self.ok = False

    def _schedule_retry(self, now_ms: int) -> None:
        self._attempts += 1
        self._free_us = max(self._free_us, (now_ms + self._retry_ms) * 1000)
        if self._attempts >= self._attempts_max:
            self.ok = False
