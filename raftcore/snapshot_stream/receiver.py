"""The receiving end of a snapshot transfer, which decides which chunks to write.

A node receives one snapshot at a time. Another snapshot replaces the unfinished one if it comes
from a later leader, if it is newer, if the same leader has restarted the transfer, or if the
unfinished transfer has been idle for too long.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from hashlib import sha256
from typing import TYPE_CHECKING

from raftcore.snapshot_stream.chunk import Chunk, Receipt, Verdict
from raftcore.types import NodeId, SnapshotMeta

if TYPE_CHECKING:
    from hashlib import _Hash

    from raftcore.messages import Snapshot

IDLE_MS = 60_000
"""After this long without a chunk, any other snapshot may replace the unfinished one."""


@dataclass(frozen=True, slots=True)
class Received:
    """The steps that the driver must take for a chunk, in field order, before it sends `receipt`.

    If the snapshot store fails, the driver sends the receipt from `SnapshotReceiver.failed`
    instead.
    """

    receipt: Receipt
    drop: bool = False
    """Whether the driver must abort its current snapshot writer, whose content is no longer wanted.
    """
    begin: SnapshotMeta | None = None
    """The metadata of a snapshot for which the driver must begin a writer, if any."""
    write: bytes = b""
    """The bytes that the driver must append to the writer."""
    commit: bool = False
    """Whether the driver must commit the writer, because the snapshot is complete and matches its
    digest.
    """
    arrived: Snapshot | None = None
    """The message that the driver must pass to `RaftCore.snapshot_arrived` after these steps, if
    any.
    """


@dataclass(slots=True)
class _Unfinished:
    message: Snapshot
    """The newest message under which this snapshot has been sent."""
    sha256: bytes
    touched_ms: int
    offset: int = 0
    digest: _Hash = field(default_factory=lambda: sha256())

    def is_of(self, chunk: Chunk) -> bool:
        return (self.message.meta, self.sha256) == (chunk.message.meta, chunk.sha256)


class SnapshotReceiver:
    """Receives the snapshots for one node.

    An unfinished transfer is lost when the process exits, as are the store's unfinished files.
    """

    def __init__(
        self, node_id: NodeId, *, size_max: int | None = None, idle_ms: int = IDLE_MS
    ) -> None:
        self._node_id = node_id
        self._size_max = size_max
        self._idle_ms = idle_ms
        self._unfinished: _Unfinished | None = None
        self._complete: tuple[SnapshotMeta, bytes] | None = None
        """The metadata and digest of the last snapshot that was received completely."""

    @property
    def offset(self) -> int | None:
        """The number of bytes received of the unfinished snapshot, or None if there is none."""
        return self._unfinished.offset if self._unfinished is not None else None

    def receive(self, chunk: Chunk, now_ms: int, *, commit_index: int) -> Received:
        """Handle a chunk, and return the steps that the driver must take.

        `commit_index` is the core's commit index. A snapshot that does not reach beyond it is not
        needed, and is reported as done.
        """
        message, meta = chunk.message, chunk.message.meta
        drop = self.forget_if_covered(commit_index)
        if self._is_redundant(chunk, commit_index):
            return Received(self._receipt(chunk, Verdict.DONE, meta.size), drop, arrived=message)
        if self._size_max is not None and meta.size > self._size_max:
            return Received(self._receipt(chunk, Verdict.REFUSED), drop)
        transfer = self._unfinished
        begin = None
        if transfer is None or not transfer.is_of(chunk):
            if transfer is not None and not self._may_be_replaced(transfer, message, now_ms):
                return Received(self._receipt(chunk, Verdict.BUSY), drop)
            drop = drop or transfer is not None
            transfer = self._unfinished = _Unfinished(message, chunk.sha256, now_ms)
            begin = meta
        elif _rank(message) > _rank(transfer.message):
            transfer.message = message
        transfer.touched_ms = now_ms
        return self._take(transfer, chunk, begin=begin, drop=drop)

    def _is_redundant(self, chunk: Chunk, commit_index: int) -> bool:
        """Return whether the chunk's snapshot is already covered by the log or fully received."""
        meta = chunk.message.meta
        return meta.index <= commit_index or (meta, chunk.sha256) == self._complete

    def _take(
        self, transfer: _Unfinished, chunk: Chunk, *, begin: SnapshotMeta | None, drop: bool
    ) -> Received:
        """Accept the chunk's data only if it starts exactly where the received data ends."""
        write = chunk.data if chunk.offset == transfer.offset else b""
        transfer.digest.update(write)
        transfer.offset += len(write)
        meta = transfer.message.meta
        if transfer.offset < meta.size:
            receipt = self._receipt(chunk, Verdict.MORE, transfer.offset)
            return Received(receipt, drop, begin, write)
        self._unfinished = None
        if transfer.digest.digest() != transfer.sha256:
            # If this chunk would have begun the snapshot, there is no writer to abort.
            drop = drop or begin is None
            return Received(self._receipt(chunk, Verdict.FAILED), drop)
        self._complete = meta, transfer.sha256
        receipt = self._receipt(chunk, Verdict.DONE, meta.size)
        return Received(receipt, drop, begin, write, commit=True, arrived=transfer.message)

    def _may_be_replaced(self, transfer: _Unfinished, message: Snapshot, now_ms: int) -> bool:
        idle = now_ms - transfer.touched_ms >= self._idle_ms
        return idle or _rank(message) > _rank(transfer.message)

    def failed(self, chunk: Chunk) -> Receipt:
        """Forget the transfer because the store failed or lost the snapshot, and return the receipt
        to send.
        """
        self._unfinished = None
        self._complete = None
        return self._receipt(chunk, Verdict.FAILED)

    def forget_if_covered(self, commit_index: int) -> bool:
        """Forget the unfinished snapshot if `commit_index` has reached it, and return whether the
        driver must abort its writer.
        """
        if self._unfinished is None or self._unfinished.message.meta.index > commit_index:
            return False
        self._unfinished = None
        return True

    def _receipt(self, chunk: Chunk, verdict: Verdict, offset: int = 0) -> Receipt:
        message = chunk.message
        return Receipt(
            self._node_id, message.term, message.session, message.meta.index, verdict, offset
        )


def _rank(message: Snapshot) -> tuple[int, int, int]:
    """Return the key by which a transfer takes precedence over another.

    The term comes first, even before the index, because an earlier leader may never finish its
    transfer.
    """
    return message.term, message.meta.index, message.session
