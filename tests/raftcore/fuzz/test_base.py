"""Fuzz tests of the base file, which records where a compacted log begins."""

from __future__ import annotations

import tempfile
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftcore.storage import LogDamaged, LogVersionUnknown, log_base
from raftcore.storage.disk import Disk
from raftcore.storage.log_base import Base, read_base
from raftcore.types import HardState
from tests.raftcore.fuzz.material import corrupted, decode_with_memory_check, metas, numbers, seeded
from tests.raftcore.storage.logs import snapshot

pytestmark = pytest.mark.extended


@st.composite
def bases(draw: st.DrawFn) -> Base:
    meta = draw(metas())
    return Base(
        meta,
        draw(st.integers(1, meta.index + 1)),
        draw(st.integers(1, 1 << 40)),
        draw(st.integers(0, 2**32 - 1)),
        draw(st.builds(HardState, numbers, st.one_of(st.none(), st.text(max_size=20)))),
    )


def read(content: bytes) -> Base | None:
    with tempfile.TemporaryDirectory() as name:
        path = Path(name) / "base"
        path.write_bytes(content)
        return read_base(path, Disk())


@seeded
@given(bases())
def test_base_file_round_trips(written):
    assert read(written.encode()) == written


@seeded
@given(st.one_of(st.binary(max_size=300), corrupted(bases().map(Base.encode))))
def test_corrupt_base_file_is_rejected(content):
    try:
        decode_with_memory_check(read, content)
    except (LogDamaged, LogVersionUnknown):
        return
    # The file was accepted, so it must be a valid encoding.
    assert decode_with_memory_check(read, content).encode() == content


@seeded
@given(corrupted(bases().map(lambda one: one.encode()[log_base._HEAD.size :])))
def test_base_file_with_valid_checksum_is_consistent_or_rejected(payload):
    version = log_base._VERSION
    head = log_base._HEAD.pack(log_base._MAGIC, version, log_base._crc(version, payload))
    try:
        found = decode_with_memory_check(read, head + payload)
    except LogDamaged:
        return
    assert 1 <= found.first_index <= found.snapshot.index + 1
    assert found.segment >= 1


@pytest.mark.parametrize(("first_index", "segment"), [(0, 1), (9, 1), (8, 0)])
def test_base_file_that_contradicts_itself_is_rejected(first_index, segment):
    # Random corruption rarely produces these values.
    with pytest.raises(LogDamaged, match="contradicts itself"):
        read(Base(snapshot(7), first_index, segment, 0, HardState()).encode())
