"""Encodes the items for a peer as one `Batch` message, and decodes them again.

A large batch is cut into pieces, so that it never blocks a connection for long. Each piece travels
as a `Fragment` in a batch of its own. Joined together, the pieces contain:

1. The length of the `Batch`, in `HEAD_BYTES` bytes.
2. The `Batch`, without the data of its entries and the commands of its proposals.
3. These *payloads*, one after another. `Batch.payload_lengths` has their lengths.

This way a payload is copied only once on each node. Every copy of tens of megabytes blocks the
event loop.
"""

from __future__ import annotations

import hashlib
from dataclasses import replace
from typing import TYPE_CHECKING

from google.protobuf.message import DecodeError, Message

from raftcore.codec import decode_message, encode_message
from raftcore.errors import Malformed
from raftcore.messages import AppendEntries, ReadIndex, ReadIndexResponse
from raftcore.types import EntryKind, data_bytes
from raftdjango.node.link.interface import Forward
from raftdjango.wire import peer_pb2 as pb

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from raftdjango.node.link.interface import PeerItem
    from raftdjango.node.link.roster import Nodes

NEWER_MESSAGES = (ReadIndex, ReadIndexResponse)
"""The types of Raft messages that travel in `Batch.newer_raft`."""
LISTS: dict[type, str] = {
    pb.ForwardResponse: "answers",
    pb.LockMessage: "locks",
    pb.StuckEntry: "stuck",
    pb.Activity: "activity",
}
"""The repeated field of `Batch` for each type of item that travels as it is."""
HEAD_BYTES = 4
"""The size of the length field at the start of a large batch."""
PIECE_BYTES = 500 * 1024
"""The amount of data in one piece."""
OVERHEAD_BYTES = 4 * 1024 * 1024
"""By how much a large batch may exceed `TRANSACTION_BYTES_MAX`."""
ITEM_BYTES = 64
"""A generous estimate of the encoded size of an item or an entry, without its data."""


def size_of(item: PeerItem) -> int:
    """Return the approximate encoded size of an item."""
    if isinstance(item, AppendEntries):
        return ITEM_BYTES + ITEM_BYTES * len(item.entries) + data_bytes(item.entries)
    if isinstance(item, Forward):
        return ITEM_BYTES + len(item.command)
    return ITEM_BYTES + (item.ByteSize() if isinstance(item, Message) else 0)


def make_batch(items: Iterable[PeerItem], *, bootstrap_nodes: Nodes = ()) -> pb.Batch:
    """Return a batch of the items. `bootstrap_nodes` is the sender's `NODES` setting."""
    batch = pb.Batch()
    for item in items:
        if isinstance(item, Forward):
            batch.forwards.add(proposal_id=item.proposal_id, command=item.command)
        elif not isinstance(item, Message):
            field = batch.newer_raft if type(item) in NEWER_MESSAGES else batch.raft
            field.append(encode_message(item))
        elif name := LISTS.get(type(item)):
            getattr(batch, name).append(item)
        elif isinstance(item, pb.MemberInfo):
            batch.member_info.CopyFrom(item)  # Later facts replace earlier ones.
        elif isinstance(item, pb.MemberReport):
            batch.report.CopyFrom(item)
    for node_id, url in bootstrap_nodes:
        batch.bootstrap_nodes.add(id=node_id, url=url)
    return batch


def encode_batch(items: Iterable[PeerItem], *, bootstrap_nodes: Nodes = ()) -> bytes:
    """Return the result of `make_batch` as bytes."""
    return make_batch(items, bootstrap_nodes=bootstrap_nodes).SerializeToString()


def decode_batch(batch: pb.Batch) -> list[PeerItem]:
    """Return the items of a batch, or raise `raftcore.errors.Malformed`."""
    items: list[PeerItem] = []
    for field, value in batch.ListFields():  # Usually only one field is set.
        match field.name:
            case "raft" | "newer_raft":
                items += map(decode_message, value[:])
            case "forwards":
                items += [Forward(each.proposal_id, each.command) for each in value[:]]
            case "answers" | "locks" | "stuck" | "activity":
                items += value[:]
            case "report" | "member_info":
                items.append(value)
    return items


def nodes_of(batch: pb.Batch) -> Nodes:
    """Return the `NODES` setting that the sender has put into the batch."""
    return tuple((node.id, node.url) for node in batch.bootstrap_nodes)


# -- large ones ------------------------------------------------------------------------------------


def cut(
    items: Iterable[PeerItem], *, bootstrap_nodes: Nodes = (), with_digest: bool = False
) -> Iterator[bytes]:
    """Encode the items as a large batch, and yield its pieces, each as a serialized batch.

    `with_digest` labels each piece with the digest of the whole. POST requests need that, because a
    peer may receive them twice.
    """
    parts = _large_batch_parts(items, bootstrap_nodes)
    size = sum(map(len, parts))
    digest = hashlib.blake2b(digest_size=16)
    for part in parts if with_digest else ():
        digest.update(part)
    piece = pb.Fragment(digest=digest.digest() if with_digest else b"", size=size)
    data = b""
    for part in parts:
        view = memoryview(part)
        while len(data) + len(view) > PIECE_BYTES:
            rest = PIECE_BYTES - len(data)
            piece.data, view = data + view[:rest], view[rest:]
            yield pb.Batch(fragment=piece).SerializeToString()
            piece.offset += PIECE_BYTES
            data = b""
        data += view
    piece.data = data
    yield pb.Batch(fragment=piece).SerializeToString()


def _large_batch_parts(items: Iterable[PeerItem], bootstrap_nodes: Nodes) -> list[bytes]:
    """Return the byte strings that make up a large batch when they are concatenated."""
    stripped: list[PeerItem] = []
    entries, commands = [], []
    for item in items:
        if isinstance(item, AppendEntries):
            entries += [entry.data for entry in item.entries]
            # A membership entry also keeps its data in the batch, because the receiver validates it
            # while decoding.
            bare = [
                entry if entry.kind is EntryKind.MEMBERSHIP else replace(entry, data=b"")
                for entry in item.entries
            ]
            stripped.append(replace(item, entries=tuple(bare)))
        elif isinstance(item, Forward):
            commands.append(item.command)
            stripped.append(replace(item, command=b""))
        else:
            stripped.append(item)
    batch = make_batch(stripped, bootstrap_nodes=bootstrap_nodes)
    batch.payload_lengths.extend(map(len, (*entries, *commands)))
    head = batch.SerializeToString()
    return [len(head).to_bytes(HEAD_BYTES, "big"), head, *entries, *commands]


class Assembly:
    """Collects the pieces of a large batch. Its length is the number of bytes received so far."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._batch_id = (b"", 0)
        self._digest = hashlib.blake2b(digest_size=16)
        self._received = bytearray()

    def __len__(self) -> int:
        return len(self._received)

    def add(self, piece: pb.Fragment) -> list[PeerItem] | None:
        """Add a piece. Return the batch's items if it is complete now, and otherwise None.

        Ignore a piece that would leave a gap: the sender can resume at `len(self)`. Raise
        `Malformed` if the pieces do not make a valid batch.
        """
        if not 0 < piece.size <= self._bytes_max:
            raise Malformed(f"{piece.size} bytes, and this node takes up to {self._bytes_max}")
        if piece.offset + len(piece.data) > piece.size:
            raise Malformed("a piece reaches beyond its batch's end")
        if piece.offset == 0 or (piece.digest, piece.size) != self._batch_id:
            self._clear()
            self._batch_id = piece.digest, piece.size
        if piece.offset <= len(self._received):
            new = piece.data[len(self._received) - piece.offset :]
            self._received += new
            if piece.digest:
                self._digest.update(new)
        if len(self._received) < piece.size:
            return None
        whole, digest = self._received, self._digest.digest()
        self._clear()
        if piece.digest and piece.digest != digest:
            raise Malformed("the pieces do not give the batch that they claim")
        return _decode_large_batch(whole)

    def _clear(self) -> None:
        self._received = bytearray()
        self._digest = hashlib.blake2b(digest_size=16)


def _decode_large_batch(whole: bytearray) -> list[PeerItem]:
    """Return the items of a complete large batch, or raise `Malformed`."""
    view = memoryview(whole)
    end = HEAD_BYTES + int.from_bytes(view[:HEAD_BYTES], "big")
    try:
        batch = pb.Batch.FromString(bytes(view[HEAD_BYTES:end]))
    except DecodeError as error:
        raise Malformed(f"the pieces give no batch: {error}") from error
    items = decode_batch(batch)
    if end + sum(batch.payload_lengths) != len(whole) or len(batch.payload_lengths) != sum(
        map(_payload_count, items)
    ):
        raise Malformed("the pieces give a batch whose parts do not fit")
    parts = _payloads(view, end, batch.payload_lengths)
    return [_with_payloads(item, parts) for item in items]


def _payload_count(item: PeerItem) -> int:
    """Return how many of a large batch's payloads belong to this item."""
    if isinstance(item, AppendEntries):
        return len(item.entries)
    return 1 if isinstance(item, Forward) else 0


def _payloads(view: memoryview, start: int, lengths: Sequence[int]) -> Iterator[bytes]:
    for length in lengths:
        yield bytes(view[start : start + length])
        start += length


def _with_payloads(item: PeerItem, parts: Iterator[bytes]) -> PeerItem:
    if isinstance(item, AppendEntries):
        return replace(
            item, entries=tuple([replace(entry, data=next(parts)) for entry in item.entries])
        )
    return replace(item, command=next(parts)) if isinstance(item, Forward) else item
