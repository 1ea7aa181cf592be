"""Encoding and decoding of the items that nodes exchange in `Batch` messages.

A large batch is split into fragments so that it never blocks a connection for long. Each `Fragment`
is sent in its own batch. The concatenated fragments contain:

1. The length of the `Batch`, in `HEAD_BYTES` bytes.
2. The `Batch`, without the data of its entries and the commands of its proposals.
3. The omitted data and commands, called *payloads*. `Batch.payload_lengths` lists their lengths.

With this layout, each node copies a payload only once. This matters because copying tens of
megabytes blocks the event loop.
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
from raftdjango.formats.wire import peer_pb2 as pb
from raftdjango.node.link.interface import Forward

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from raftdjango.node.link.interface import PeerItem
    from raftdjango.node.link.roster import Nodes

NEWER_MESSAGES = (ReadIndex, ReadIndexResponse)
"""The types of Raft messages that are sent in `Batch.newer_raft`."""
REPEATED_FIELDS: dict[type, str] = {
    pb.ForwardResponse: "answers",
    pb.LockMessage: "locks",
    pb.StuckEntry: "stuck",
    pb.Activity: "activity",
}
"""The repeated `Batch` field for each item type that is sent without further encoding."""
HEAD_BYTES = 4
"""The size of the length field at the start of a large batch."""
FRAGMENT_BYTES = 500 * 1024
"""Maximum amount of data in one fragment."""
OVERHEAD_BYTES = 4 * 1024 * 1024
"""The number of bytes by which a large batch may exceed `TRANSACTION_BYTES_MAX`."""
ITEM_BYTES = 64
"""A generous estimate of the encoded size of an item or an entry, excluding its data."""


def size_of(item: PeerItem) -> int:
    """Return the approximate encoded size of an item."""
    if isinstance(item, AppendEntries):
        return ITEM_BYTES + ITEM_BYTES * len(item.entries) + data_bytes(item.entries)
    if isinstance(item, Forward):
        return ITEM_BYTES + len(item.command)
    return ITEM_BYTES + (item.ByteSize() if isinstance(item, Message) else 0)


def make_batch(items: Iterable[PeerItem], *, bootstrap_nodes: Nodes = ()) -> pb.Batch:
    """Return a batch containing the items. `bootstrap_nodes` is the sender's `NODES` setting."""
    batch = pb.Batch()
    for item in items:
        if isinstance(item, Forward):
            batch.forwards.add(proposal_id=item.proposal_id, command=item.command)
        elif not isinstance(item, Message):
            field = batch.newer_raft if type(item) in NEWER_MESSAGES else batch.raft
            field.append(encode_message(item))
        elif name := REPEATED_FIELDS.get(type(item)):
            getattr(batch, name).append(item)
        elif isinstance(item, pb.MemberInfo):
            batch.member_info.CopyFrom(item)  # Only the most recent `MemberInfo` is sent.
        elif isinstance(item, pb.MemberReport):
            batch.report.CopyFrom(item)
    for node_id, url in bootstrap_nodes:
        batch.bootstrap_nodes.add(id=node_id, url=url)
    return batch


def encode_batch(items: Iterable[PeerItem], *, bootstrap_nodes: Nodes = ()) -> bytes:
    """Return a serialized batch containing the items."""
    return make_batch(items, bootstrap_nodes=bootstrap_nodes).SerializeToString()


def decode_batch(batch: pb.Batch) -> list[PeerItem]:
    """Return the items in a batch. Raise `Malformed` if an item cannot be decoded."""
    items: list[PeerItem] = []
    for field, value in batch.ListFields():  # Usually only one field is set.
        match field.name:
            case "raft" | "newer_raft":
                items += map(decode_message, value[:])
            case "forwards":
                items += [Forward(forward.proposal_id, forward.command) for forward in value[:]]
            case "answers" | "locks" | "stuck" | "activity":
                items += value[:]
            case "report" | "member_info":
                items.append(value)
    return items


def nodes_of(batch: pb.Batch) -> Nodes:
    """Return the `NODES` setting that the sender included in the batch."""
    return tuple((node.id, node.url) for node in batch.bootstrap_nodes)


# -- Large batches ---------------------------------------------------------------------------------


def encode_fragments(
    items: Iterable[PeerItem], *, bootstrap_nodes: Nodes = (), with_digest: bool = False
) -> Iterator[bytes]:
    """Encode the items as a large batch, and yield each of its fragments as a serialized `Batch`.

    If `with_digest` is true, each fragment includes the digest of the entire batch. POST requests
    need the digest because the peer may receive a request twice.
    """
    parts = _large_batch_parts(items, bootstrap_nodes)
    size = sum(map(len, parts))
    fragment = pb.Fragment(digest=_digest_of(parts) if with_digest else b"", size=size)
    data = b""
    for part in parts:
        view = memoryview(part)
        while len(data) + len(view) > FRAGMENT_BYTES:
            free_bytes = FRAGMENT_BYTES - len(data)
            fragment.data = data + view[:free_bytes]
            view = view[free_bytes:]
            yield pb.Batch(fragment=fragment).SerializeToString()
            fragment.offset += FRAGMENT_BYTES
            data = b""
        data += view
    fragment.data = data
    yield pb.Batch(fragment=fragment).SerializeToString()


def _digest_of(parts: Iterable[bytes]) -> bytes:
    digest = hashlib.blake2b(digest_size=16)
    for part in parts:
        digest.update(part)
    return digest.digest()


def _large_batch_parts(items: Iterable[PeerItem], bootstrap_nodes: Nodes) -> list[bytes]:
    """Return the byte strings that make up a large batch when they are concatenated."""
    stripped: list[PeerItem] = []
    entries: list[bytes] = []
    commands: list[bytes] = []
    for item in items:
        if isinstance(item, AppendEntries):
            entries += [entry.data for entry in item.entries]
            # Don't strip the data from membership entries, because the receiver validates that data
            # while decoding the batch.
            stripped_entries = [
                entry if entry.kind is EntryKind.MEMBERSHIP else replace(entry, data=b"")
                for entry in item.entries
            ]
            stripped.append(replace(item, entries=tuple(stripped_entries)))
        elif isinstance(item, Forward):
            commands.append(item.command)
            stripped.append(replace(item, command=b""))
        else:
            stripped.append(item)
    batch = make_batch(stripped, bootstrap_nodes=bootstrap_nodes)
    batch.payload_lengths.extend(map(len, (*entries, *commands)))
    head = batch.SerializeToString()
    return [len(head).to_bytes(HEAD_BYTES, "big"), head, *entries, *commands]


class BatchAssembler:
    """Reassembles a large batch from fragments. `len()` returns the number of bytes received."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._batch_id = (b"", 0)
        self._digest = hashlib.blake2b(digest_size=16)
        self._received = bytearray()

    def __len__(self) -> int:
        return len(self._received)

    def add(self, fragment: pb.Fragment) -> list[PeerItem] | None:
        """Add a fragment. Return the batch's items if the batch is now complete, or None if not.

        A fragment that would leave a gap is ignored, and the sender can resume at `len(self)`.
        Raise `Malformed` if the fragments do not form a valid batch.
        """
        self._check_bounds(fragment)
        if fragment.offset == 0 or (fragment.digest, fragment.size) != self._batch_id:
            self._clear()
            self._batch_id = fragment.digest, fragment.size
        if fragment.offset <= len(self._received):
            new_data = fragment.data[len(self._received) - fragment.offset :]
            self._received += new_data
            if fragment.digest:
                self._digest.update(new_data)
        if len(self._received) < fragment.size:
            return None
        data = self._received
        digest = self._digest.digest()
        self._clear()
        if fragment.digest and fragment.digest != digest:
            raise Malformed("The reassembled batch does not match its digest.")
        return _decode_large_batch(data)

    def _check_bounds(self, fragment: pb.Fragment) -> None:
        if not 0 < fragment.size <= self._bytes_max:
            raise Malformed(
                f"The batch size is {fragment.size} bytes, but this node accepts only 1 to "
                f"{self._bytes_max} bytes."
            )
        if fragment.offset + len(fragment.data) > fragment.size:
            raise Malformed("A fragment extends past the end of its batch.")

    def _clear(self) -> None:
        self._received = bytearray()
        self._digest = hashlib.blake2b(digest_size=16)


def _decode_large_batch(data: bytearray) -> list[PeerItem]:
    """Return the items in a reassembled batch. Raise `Malformed` if the batch is invalid."""
    view = memoryview(data)
    end = HEAD_BYTES + int.from_bytes(view[:HEAD_BYTES], "big")
    try:
        batch = pb.Batch.FromString(bytes(view[HEAD_BYTES:end]))
    except DecodeError as error:
        raise Malformed(f"Could not decode the reassembled batch: {error}") from error
    items = decode_batch(batch)
    lengths = batch.payload_lengths
    if end + sum(lengths) != len(data) or len(lengths) != sum(map(_payload_count, items)):
        raise Malformed("The payload lengths do not match the contents of the reassembled batch.")
    payloads = _payloads(view, end, lengths)
    return [_with_payloads(item, payloads) for item in items]


def _payload_count(item: PeerItem) -> int:
    """Return the number of payloads that an item contributes to a large batch."""
    if isinstance(item, AppendEntries):
        return len(item.entries)
    return 1 if isinstance(item, Forward) else 0


def _payloads(view: memoryview, start: int, lengths: Sequence[int]) -> Iterator[bytes]:
    for length in lengths:
        yield bytes(view[start : start + length])
        start += length


def _with_payloads(item: PeerItem, payloads: Iterator[bytes]) -> PeerItem:
    """Return the item with its data restored from the next values of `payloads`."""
    if isinstance(item, AppendEntries):
        return replace(
            item, entries=tuple([replace(entry, data=next(payloads)) for entry in item.entries])
        )
    return replace(item, command=next(payloads)) if isinstance(item, Forward) else item
