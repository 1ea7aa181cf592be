"""Batches are encoded and decoded without loss, even when they are split into fragments."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import pytest

from raftcore.codec import encode_membership
from raftcore.errors import Malformed
from raftcore.messages import AppendEntries, Heartbeat
from raftcore.types import Entry, EntryKind, Membership
from raftdjango.formats.wire.peer_pb2 import Batch, ForwardResponse, Fragment, MemberInfo
from raftdjango.node.link import batches
from raftdjango.node.link.batches import (
    HEAD_BYTES,
    BatchAssembler,
    decode_batch,
    encode_batch,
    encode_fragments,
)
from raftdjango.node.link.interface import Forward
from raftdjango.node.link.stream import FRAME_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftdjango.node.link.interface import PeerItem


def append(*data: bytes) -> AppendEntries:
    entries = tuple(
        Entry(5 + n, 2, EntryKind.COMMAND, n, payload) for n, payload in enumerate(data)
    )
    return AppendEntries(3, "n1", 4, 2, entries, 4, 1)


ITEMS = [
    append(b"one", b"", b"three" * 1000),
    Heartbeat(term=1, leader="n1", leader_commit=0, sequence=1),
    append(),
    append(b"four"),
    Forward(b"id", b"command"),
    Forward(b"empty"),
    ForwardResponse(proposal_id=b"other", index=1),
    MemberInfo(term=3),
]


def joined(
    fragments: Iterable[bytes], assembly: BatchAssembler | None = None
) -> list[PeerItem] | None:
    """Assemble the fragments, and return the result of adding the last fragment."""
    assembly = assembly or BatchAssembler(1 << 30)
    items = None
    for fragment in fragments:
        assert items is None
        assert len(fragment) <= FRAME_BYTES_MAX
        items = assembly.add(Batch.FromString(fragment).fragment)
    return items


@pytest.mark.parametrize("with_digest", [False, True])
@pytest.mark.parametrize("fragment_bytes", [1, 7, 1000, batches.FRAGMENT_BYTES])
def test_whole_and_fragmented_batches_decode_to_same_items(
    with_digest: bool, fragment_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batches, "FRAGMENT_BYTES", fragment_bytes)
    assert decode_batch(Batch.FromString(encode_batch(ITEMS))) == ITEMS
    assert joined(encode_fragments(ITEMS, with_digest=with_digest)) == ITEMS


def test_entries_and_commands_can_span_many_fragments() -> None:
    items = [append(b"a" * 1_200_000, b"b", b"c" * 700_000), Forward(b"id", b"d" * 900_000)]
    assert joined(encode_fragments(items)) == items


def test_membership_entry_survives_fragmentation() -> None:
    """In a busy cluster, a joining machine may receive its own membership entry in fragments."""
    data = encode_membership(Membership(frozenset({"n1"}), learners=frozenset({"n2"})))
    large = append(b"a" * 300_000)
    items = [replace(large, entries=(*large.entries, Entry(6, 2, EntryKind.MEMBERSHIP, 1, data)))]
    assert joined(encode_fragments(items)) == items


def test_forward_before_entries_keeps_its_own_payload() -> None:
    mixed = [Forward(b"id", b"command"), append(b"data")]
    assert joined(encode_fragments(mixed)) == [mixed[1], mixed[0]]


def test_assembler_tolerates_repeated_and_out_of_order_fragments(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(batches, "FRAGMENT_BYTES", 1000)
    fragments = [
        Batch.FromString(fragment).fragment
        for fragment in encode_fragments(ITEMS, with_digest=True)
    ]
    others = [
        Batch.FromString(fragment).fragment
        for fragment in encode_fragments([*ITEMS, *ITEMS], with_digest=True)
    ]
    assembly = BatchAssembler(1 << 20)
    for fragment in (fragments[0], fragments[1], others[0], fragments[1]):
        assert assembly.add(fragment) is None
    assert len(assembly) == 0, "its sender begins again"
    for fragment in (fragments[0], fragments[0], fragments[2], fragments[1], fragments[1]):
        assert assembly.add(fragment) is None
    assert len(assembly) == 2000
    for fragment in fragments[2:-1]:
        assembly.add(fragment)
    assert assembly.add(fragments[-1]) == ITEMS


def test_malformed_large_batch_is_rejected() -> None:
    whole = Batch.FromString(next(encode_fragments(ITEMS))).fragment.data
    bad = [whole[:size] for size in (1, HEAD_BYTES, HEAD_BYTES + 5, len(whole) - 1)]
    for lengths in ([], [3], [3, 0, 0], [2**63] * 2):
        batch = Batch.FromString(encode_batch([append(b"", b"")]))
        batch.payload_lengths.extend(lengths)
        head = batch.SerializeToString()
        bad.append(len(head).to_bytes(HEAD_BYTES, "big") + head + b"abc")
    for data in [*bad, whole + b"x"]:
        with pytest.raises(Malformed):
            BatchAssembler(1 << 20).add(Fragment(size=len(data), data=data))


@pytest.mark.parametrize(
    "fragment",
    [
        Fragment(size=0),
        Fragment(size=1001, data=b"x"),
        Fragment(size=3, data=b"1234"),
        Fragment(size=3, offset=1, data=b"123"),
        Fragment(size=3, digest=b"x" * 16, data=b"123"),
    ],
)
def test_fragment_with_invalid_size_offset_or_digest_is_rejected(fragment: Fragment) -> None:
    with pytest.raises(Malformed):
        BatchAssembler(1000).add(fragment)
