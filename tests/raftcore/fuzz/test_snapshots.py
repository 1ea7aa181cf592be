"""Fuzz tests of snapshot files, chunks and receipts."""

from __future__ import annotations

import tempfile
from contextlib import closing
from dataclasses import replace
from hashlib import sha256
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftcore import Malformed
from raftcore.messages import Snapshot
from raftcore.snapshot_stream import (
    Chunk,
    Receipt,
    SnapshotReceiver,
    Verdict,
    decode_chunk,
    decode_receipt,
    encode_chunk,
    encode_receipt,
)
from raftcore.storage import DiskSnapshots, SnapshotDamaged
from tests.raftcore.fuzz.material import corrupted, decode_with_memory_check, ids, numbers, seeded
from tests.raftcore.storage.disks import QuickDisk
from tests.raftcore.storage.logs import snapshot

pytestmark = pytest.mark.extended

WHAT = replace(snapshot(7, 3), size=0)


def stored(content: bytes) -> bytes:
    """Return the bytes of the snapshot file for `content`."""
    with tempfile.TemporaryDirectory() as name:
        store = DiskSnapshots(Path(name), disk=QuickDisk())
        writer = store.begin(WHAT)
        writer.write(content)
        return store.path(writer.commit()).read_bytes()


def opened(file: bytes) -> bytes | None:
    """Return the content of a snapshot file, or None if the store rejects the file."""
    with tempfile.TemporaryDirectory() as name:
        store = DiskSnapshots(Path(name), disk=QuickDisk())
        store.path(WHAT).write_bytes(file)
        store = DiskSnapshots(Path(name), disk=QuickDisk())
        try:
            with closing(store.open(WHAT)) as reader:
                content = reader.read(1 << 30)
            assert store.latest() == reader.meta
        except SnapshotDamaged:
            store.snapshots()
            return None
        return content


contents = st.binary(max_size=200)


@seeded
@given(st.one_of(st.binary(max_size=300), contents.map(lambda data: data + stored(b"")[-16:])))
def test_random_bytes_are_rejected_as_snapshot_file(data):
    assert decode_with_memory_check(opened, data) is None


@seeded
@given(st.data())
def test_corrupt_snapshot_is_rejected(data):
    content = data.draw(contents)
    whole = stored(content)
    changed = data.draw(corrupted(st.just(whole)))
    assert decode_with_memory_check(opened, changed) == (content if changed == whole else None)


chunks = st.builds(
    lambda at, size, content, term: Chunk(
        Snapshot(term, "n1", 3, replace(WHAT, size=at + len(content) + size)),
        sha256(content).digest(),
        at,
        content,
    ),
    numbers.filter(lambda number: number < 1 << 60),
    st.integers(0, 1000),
    st.binary(max_size=60),
    st.integers(1, 99),
)
receipts = st.builds(Receipt, ids, numbers, numbers, numbers, st.sampled_from(Verdict), numbers)


@seeded
@given(st.one_of(st.binary(max_size=200), corrupted(chunks.map(encode_chunk))))
def test_fuzzed_chunk_decodes_or_raises_malformed(data):
    try:
        chunk = decode_with_memory_check(decode_chunk, data)
    except Malformed:
        return
    assert decode_chunk(encode_chunk(chunk)) == chunk
    assert chunk.offset + len(chunk.data) <= chunk.message.meta.size


@seeded
@given(st.one_of(st.binary(max_size=200), corrupted(receipts.map(encode_receipt))))
def test_fuzzed_receipt_decodes_or_raises_malformed(data):
    try:
        receipt = decode_with_memory_check(decode_receipt, data)
    except Malformed:
        return
    assert decode_receipt(encode_receipt(receipt)) == receipt


@seeded
@given(st.lists(chunks, max_size=10), st.integers(0, 20))
def test_receiver_commits_only_data_that_matches_its_digest(sent_chunks, commit_index):
    receiver = SnapshotReceiver("n2")
    for now_ms, chunk in enumerate(sent_chunks):
        received = receiver.receive(chunk, now_ms, commit_index=commit_index)
        if received.commit:
            whole = sha256(chunk.data).digest()
            assert (chunk.offset, chunk.sha256) == (0, whole)
