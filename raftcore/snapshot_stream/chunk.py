"""The two messages of a snapshot transfer, chunks and receipts, and their encoding.

A decoded chunk has passed its checksum and lies within its snapshot. The transport must limit a
chunk's size before reading it.
"""

from __future__ import annotations

import zlib
from dataclasses import dataclass
from enum import IntEnum

from google.protobuf.message import DecodeError

from raftcore.codec import NUMBER_MAX, decode_message, encode_message
from raftcore.errors import Malformed
from raftcore.messages import Snapshot
from raftcore.snapshot_stream import stream_pb2 as pb
from raftcore.types import NODE_ID_CHARACTERS_MAX, NodeId

SHA256_BYTES = 32


@dataclass(frozen=True, slots=True)
class Chunk:
    """One part of a snapshot's content, with the information that identifies the snapshot."""

    message: Snapshot
    """The core's message for this transfer. `message.meta.size` is the size of the whole snapshot.
    """
    sha256: bytes
    """The digest of the whole snapshot. The metadata alone does not identify the content, since two
    nodes' snapshots at the same index may differ in their bytes.
    """
    offset: int
    data: bytes
    """The content at `offset`. An empty chunk asks the receiver how many bytes it has."""


class Verdict(IntEnum):
    """The receiver's response to a chunk. The numbers are part of the wire format."""

    MORE = 1
    """The sender should continue from `Receipt.offset`."""
    DONE = 2
    """The receiver has the whole snapshot on disk, or no longer needs it."""
    BUSY = 3
    """The receiver is busy with a newer snapshot or with a snapshot from a later leader, so the
    sender should retry later.
    """
    FAILED = 4
    """The receiver could not write the snapshot, or the content did not match its digest."""
    REFUSED = 5
    """The snapshot exceeds the receiver's size limit, so a retry is useless."""


@dataclass(frozen=True, slots=True)
class Receipt:
    """The receiver's acknowledgement of a chunk."""

    follower: NodeId
    term: int
    session: int
    index: int
    """The snapshot's last index. With `term` and `session`, which are also copied from the chunk's
    message, it identifies the transfer.
    """
    verdict: Verdict
    offset: int = 0
    """The number of bytes of the snapshot that the receiver has."""


def encode_chunk(chunk: Chunk) -> bytes:
    """Encode a chunk for the network, with a checksum."""
    message = encode_message(chunk.message)
    return pb.Chunk(
        message=message,
        sha256=chunk.sha256,
        offset=chunk.offset,
        data=chunk.data,
        crc=_crc(message, chunk.sha256, chunk.offset, chunk.data),
    ).SerializeToString()


def decode_chunk(data: bytes) -> Chunk:
    """Decode the result of `encode_chunk`, or raise `Malformed`."""
    try:
        parsed = pb.Chunk.FromString(data)
    except DecodeError as error:
        raise Malformed(f"The data is not a valid snapshot chunk: {error}") from None
    if _crc(parsed.message, parsed.sha256, parsed.offset, parsed.data) != parsed.crc:
        raise Malformed("The snapshot chunk does not match its checksum.")
    message = decode_message(parsed.message)
    if not isinstance(message, Snapshot):
        raise Malformed("The chunk does not contain a Snapshot message.")
    if len(parsed.sha256) != SHA256_BYTES:
        raise Malformed("The chunk does not contain a valid SHA-256 digest.")
    if parsed.offset + len(parsed.data) > message.meta.size:
        raise Malformed("The chunk extends beyond the end of the snapshot.")
    return Chunk(message, parsed.sha256, parsed.offset, parsed.data)


def _crc(message: bytes, sha256: bytes, offset: int, data: bytes) -> int:
    head = zlib.crc32(sha256, zlib.crc32(message))
    return zlib.crc32(data, zlib.crc32(offset.to_bytes(8, "little"), head))


def encode_receipt(receipt: Receipt) -> bytes:
    """Encode a receipt for the network."""
    return pb.Receipt(
        follower=receipt.follower,
        term=receipt.term,
        session=receipt.session,
        index=receipt.index,
        verdict=receipt.verdict,
        offset=receipt.offset,
    ).SerializeToString()


def decode_receipt(data: bytes) -> Receipt:
    """Decode the result of `encode_receipt`, or raise `Malformed`."""
    try:
        parsed = pb.Receipt.FromString(data)
    except DecodeError as error:
        raise Malformed(f"The data is not a valid snapshot receipt: {error}") from None
    if not 0 < len(parsed.follower) <= NODE_ID_CHARACTERS_MAX:
        raise Malformed("The receipt does not contain a valid node id.")
    if parsed.verdict not in _VERDICTS:
        raise Malformed("The receipt contains an unknown result code.")
    if max(parsed.term, parsed.session, parsed.index, parsed.offset) > NUMBER_MAX:
        raise Malformed("The receipt contains a number that is out of range.")
    return Receipt(
        parsed.follower,
        parsed.term,
        parsed.session,
        parsed.index,
        Verdict(parsed.verdict),
        parsed.offset,
    )


_VERDICTS = frozenset(map(int, Verdict))
