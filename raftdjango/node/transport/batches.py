"""A batch and its bytes: the items of `PeerTransport.send` in one `peer.Batch`.

A large one is cut into pieces, each in a batch of its own, so that nothing on a connection waits long.
What is long in it stands behind the batch, and is copied once on its way out and once on its way in:
every copy of tens of megabytes keeps the loop for longer.
"""

from __future__ import annotations

import hashlib
from dataclasses import replace
from typing import TYPE_CHECKING

from google.protobuf.message import DecodeError

from raftcore.codec import decode_message, encode_message
from raftcore.errors import Malformed
from raftcore.messages import AppendEntries, ReadIndex, ReadIndexResponse
from raftcore.types import EntryKind, data_bytes
from raftdjango.node.transport.port import Forward
from raftdjango.wire import peer_pb2 as pb

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from raftdjango.node.bootstrap.decisions import Nodes
    from raftdjango.node.transport.port import PeerItem

LATER = (ReadIndex, ReadIndexResponse)
"""Kinds of core messages that a peer of an earlier release may not know."""
HEAD_BYTES = 4
"""Of a large batch: the length of the `Batch`."""
PIECE_BYTES = 500 * 1024
"""Data in one piece."""
OVERHEAD_BYTES = 4 * 1024 * 1024
"""What a large batch may hold beyond one entry of `TRANSACTION_BYTES_MAX`."""
ITEM_BYTES = 64
"""What an entry or an item takes on the wire beyond its data, generously."""


def size_of(item: PeerItem) -> int:
    """About how many bytes `item` takes on the wire."""
    if isinstance(item, AppendEntries):
        return ITEM_BYTES + ITEM_BYTES * len(item.entries) + data_bytes(item.entries)
    if isinstance(item, Forward):
        return ITEM_BYTES + len(item.command)
    if isinstance(item, (pb.MemberFacts, pb.LockMessage)):
        return ITEM_BYTES + item.ByteSize()
    return ITEM_BYTES


def make_batch(items: Iterable[PeerItem], *, forming: Nodes = ()) -> pb.Batch:
    """`items` in one message; `forming` says which configuration the sender would form from."""
    batch = pb.Batch()
    for item in items:
        if isinstance(item, Forward):
            batch.forwards.add(proposal_id=item.proposal_id, command=item.command)
        elif isinstance(item, pb.ForwardAnswer):
            batch.answers.append(item)
        elif isinstance(item, pb.LockMessage):
            batch.turns.append(item)
        elif isinstance(item, pb.MemberFacts):
            batch.facts.CopyFrom(item)  # the latest says all
        else:
            (batch.later if isinstance(item, LATER) else batch.raft).append(encode_message(item))
    for node_id, url in forming:
        batch.forming.add(id=node_id, url=url)
    return batch


def encode_batch(items: Iterable[PeerItem], *, forming: Nodes = ()) -> bytes:
    """As `make_batch`, serialized."""
    return make_batch(items, forming=forming).SerializeToString()


def decode_batch(batch: pb.Batch) -> list[PeerItem]:
    """The items of a batch; raises `raftcore.errors.Malformed`."""
    items: list[PeerItem] = []
    for field, value in batch.ListFields():  # Mostly there is one.
        match field.name:
            case "raft" | "later":
                items += map(decode_message, value[:])
            case "forwards":
                items += [Forward(each.proposal_id, each.command) for each in value[:]]
            case "answers" | "turns":
                items += value[:]
            case "facts":
                items.append(value)
    return items


def nodes_of(batch: pb.Batch) -> Nodes:
    """The configuration that the sender would form from, as it says."""
    return tuple((node.id, node.url) for node in batch.forming)


# -- large ones ------------------------------------------------------------------------------------


def cut(items: Iterable[PeerItem], *, forming: Nodes = (), named: bool = False) -> Iterator[bytes]:
    """`items` as pieces, each a batch.  `named`: by their digest, for a peer that may get them twice."""
    parts = _parts(items, forming)
    size = sum(map(len, parts))
    digest = hashlib.blake2b(digest_size=16)
    for part in parts if named else ():
        digest.update(part)
    piece = pb.Fragment(digest=digest.digest() if named else b"", size=size)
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


def _parts(items: Iterable[PeerItem], forming: Nodes) -> list[bytes]:
    """The bytes of a large batch are these, one behind another."""
    short: list[PeerItem] = []
    entries, commands = [], []
    for item in items:
        if isinstance(item, AppendEntries):
            entries += [entry.data for entry in item.entries]
            # A membership stays in the batch as well: the receiver checks it when it decodes that.
            bare = [
                entry if entry.kind is EntryKind.MEMBERSHIP else replace(entry, data=b"")
                for entry in item.entries
            ]
            short.append(replace(item, entries=tuple(bare)))
        elif isinstance(item, Forward):
            commands.append(item.command)
            short.append(replace(item, command=b""))
        else:
            short.append(item)
    batch = make_batch(short, forming=forming)
    batch.behind.extend(map(len, (*entries, *commands)))
    head = batch.SerializeToString()
    return [len(head).to_bytes(HEAD_BYTES, "big"), head, *entries, *commands]


class Assembly:
    """A large batch on its way in: the pieces that are here."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._name = (b"", 0)
        self._digest = hashlib.blake2b(digest_size=16)
        self._held = bytearray()

    def __len__(self) -> int:
        return len(self._held)

    def add(self, piece: pb.Fragment) -> list[PeerItem] | None:
        """Take a piece; the batch's items if it was the last.  Raises `Malformed`.

        A piece that leaves a gap is passed over: its sender is told how much is here (`len`).
        """
        if not 0 < piece.size <= self._bytes_max:
            raise Malformed(f"{piece.size} bytes, and this node takes up to {self._bytes_max}")
        if piece.offset + len(piece.data) > piece.size:
            raise Malformed("a piece reaches beyond its batch's end")
        if piece.offset == 0 or (piece.digest, piece.size) != self._name:
            self._clear()
            self._name = piece.digest, piece.size
        if piece.offset <= len(self._held):
            new = piece.data[len(self._held) - piece.offset :]
            self._held += new
            if piece.digest:
                self._digest.update(new)
        if len(self._held) < piece.size:
            return None
        whole, digest = self._held, self._digest.digest()
        self._clear()
        if piece.digest and piece.digest != digest:
            raise Malformed("the pieces do not give the batch that they claim")
        return _joined(whole)

    def _clear(self) -> None:
        self._held = bytearray()
        self._digest = hashlib.blake2b(digest_size=16)


def _joined(whole: bytearray) -> list[PeerItem]:
    """The items of a large batch; raises `Malformed`."""
    view = memoryview(whole)
    end = HEAD_BYTES + int.from_bytes(view[:HEAD_BYTES], "big")
    try:
        batch = pb.Batch.FromString(bytes(view[HEAD_BYTES:end]))
    except DecodeError as error:
        raise Malformed(f"the pieces give no batch: {error}") from error
    items = decode_batch(batch)
    if end + sum(batch.behind) != len(whole) or len(batch.behind) != sum(map(_lengths, items)):
        raise Malformed("the pieces give a batch whose parts do not fit")
    parts = _behind(view, end, batch.behind)
    return [_filled(item, parts) for item in items]


def _lengths(item: PeerItem) -> int:
    """How many of the lengths in `Batch.behind` are this item's."""
    if isinstance(item, AppendEntries):
        return len(item.entries)
    return 1 if isinstance(item, Forward) else 0


def _behind(view: memoryview, start: int, lengths: Sequence[int]) -> Iterator[bytes]:
    for length in lengths:
        yield bytes(view[start : start + length])
        start += length


def _filled(item: PeerItem, parts: Iterator[bytes]) -> PeerItem:
    if isinstance(item, AppendEntries):
        return replace(
            item, entries=tuple([replace(entry, data=next(parts)) for entry in item.entries])
        )
    return replace(item, command=next(parts)) if isinstance(item, Forward) else item
