"""Transfers a snapshot from a leader to a follower in chunks (paper §7).

This package uses no sockets, files or clocks. `SnapshotSender` tells the driver what to read and
returns chunks. `SnapshotReceiver` tells the driver what to write and returns receipts. The driver
passes the time. Only one chunk is in flight at a time, so each end needs memory for one chunk.

Each receipt reports how many bytes the receiver has, and the sender continues from there. So a
transfer resumes after a lost chunk, after the sender restarts, or from another leader with the same
snapshot. Each chunk carries its own checksum and the digest of the whole snapshot. The receiver
discards a snapshot that does not match that digest.

    sender                                receiver
    next(now) -> Wanted(offset, length)
    chunk(wanted, data read there)    ->  receive(chunk, now, commit_index) -> Received: what to do
    answered(receipt, now)            <-  receipt, after these steps

The sending driver decides how long to wait for a receipt, and then calls `lost(now)`. `answered`
returns whether a receipt belongs to this transfer.
"""

from raftcore.snapshot_stream.chunk import (
    Chunk,
    Receipt,
    Verdict,
    decode_chunk,
    decode_receipt,
    encode_chunk,
    encode_receipt,
)
from raftcore.snapshot_stream.receiver import Received, SnapshotReceiver
from raftcore.snapshot_stream.sender import SnapshotSender, Wanted

__all__ = [
    "Chunk",
    "Receipt",
    "Received",
    "SnapshotReceiver",
    "SnapshotSender",
    "Verdict",
    "Wanted",
    "decode_chunk",
    "decode_receipt",
    "encode_chunk",
    "encode_receipt",
]
