"""Fuzz tests of the on-disk log: records, frames, headers and whole directories."""

from __future__ import annotations

import tempfile
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftcore.storage import LogDamaged, LogVersionUnknown
from raftcore.storage.record import (
    decode_record,
    encode_record,
    record_entries,
    record_hard_state,
)
from raftcore.storage.segment import (
    HEADER_BYTES,
    Header,
    Seal,
    decode_header,
    encode_frame,
    frame_follows,
    looks_torn,
    read_frame,
)
from raftcore.types import Entry, EntryKind, HardState
from tests.raftcore.fuzz.material import corrupted, decode_with_memory_check, numbers, seeded
from tests.raftcore.storage.logs import content, entry, files, open_log, write

pytestmark = pytest.mark.extended

entries = st.lists(
    st.builds(
        Entry,
        st.integers(1, 1 << 40),
        numbers,
        st.sampled_from(EntryKind),
        numbers,
        st.binary(max_size=40),
    ),
    max_size=5,
)
states = st.one_of(
    st.none(), st.builds(HardState, numbers, st.one_of(st.none(), st.text(max_size=20)))
)
records = st.builds(encode_record, states, entries).map(b"".join)
SEAL = Seal.drawn(bytes(range(12)))
headers = st.builds(
    Header,
    numbers,
    numbers,
    st.integers(0, 2**32 - 1),
    st.binary(min_size=12, max_size=12).map(Seal.drawn),
)


@seeded
@given(st.one_of(st.binary(max_size=300), corrupted(records)))
def test_fuzzed_record_decodes_or_raises_value_error(data):
    try:
        record = decode_with_memory_check(decode_record, data)
    except ValueError:
        return
    assert len(list(record_entries(record, 0, 1 << 60))) == len(record.terms)
    record_hard_state(record)


@seeded
@given(
    st.one_of(
        st.binary(max_size=200),
        corrupted(
            st.binary(max_size=60).map(lambda payload: encode_frame([payload], 7, SEAL, 0)[0])
        ),
    )
)
def test_fuzzed_frame_is_read_whole_or_not_at_all(data):
    for offset in range(min(len(data), 30)):
        frame = read_frame(data, offset, SEAL)
        if frame is not None:
            assert frame[0] in data
    frame_follows(data, 0, SEAL)
    looks_torn(data, 0, SEAL)


@seeded
@given(
    st.one_of(
        st.binary(max_size=2 * HEADER_BYTES),
        corrupted(headers.map(Header.encode)),
    )
)
def test_fuzzed_header_raises_only_for_unknown_version(data):
    try:
        decode_header(data)
    except LogVersionUnknown:
        pass


def written(directory: Path) -> list[list[Entry]]:
    """Write a log of several segments with replaced entries; return its content after each batch."""
    states: list[list[Entry]] = [[]]
    log = open_log(directory, segment_bytes=2048)
    for first, term in ((1, 1), (4, 1), (3, 2), (6, 2), (8, 3), (9, 3), (11, 4)):
        batch = [entry(i, term, bytes([term]) * 150) for i in range(first, first + 3)]
        write(log, batch, HardState(term, "n1"))
        states.append(states[-1][: first - 1] + batch)
    log.close()
    return states


def content_of(directory: Path) -> list[Entry]:
    log = open_log(directory, segment_bytes=2048)
    try:
        return content(log)
    finally:
        log.close()


def test_intact_log_directory_opens_with_every_batch(tmp_path):
    states = written(tmp_path)
    assert content_of(tmp_path) == states[-1]


@seeded
@given(st.data())
def test_corrupt_log_opens_at_a_batch_boundary_or_is_rejected(data):
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        states = written(directory)
        segments = sorted(directory.glob("*.wal"))
        assert len(segments) >= 3
        for _ in range(data.draw(st.integers(1, 2))):
            path = data.draw(st.sampled_from(segments))
            path.write_bytes(data.draw(corrupted(st.just(path.read_bytes()))))
        before = files(directory)
        try:
            found = content_of(directory)
        except LogDamaged:
            assert files(directory) == before
        except LogVersionUnknown:
            pass
        else:
            # Only whole batches at the end of the log may be missing, as after a torn write.
            assert found in states


@seeded
@given(st.lists(st.binary(max_size=3000), min_size=1, max_size=3))
def test_directory_of_garbage_is_rejected_or_opens_empty(contents):
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        for number, garbage in enumerate(contents, 1):
            (directory / f"{number:016d}.wal").write_bytes(garbage)
        try:
            found = content_of(directory)
        except (LogDamaged, LogVersionUnknown):
            return
        assert found == []


def test_oversized_frame_length_allocates_little_memory():
    frame = bytearray(encode_frame([b"x" * 50], 0, SEAL, 0)[0])
    frame[4:8] = b"\xff\xff\xff\x7f"
    assert decode_with_memory_check(lambda data: read_frame(data, 0, SEAL), bytes(frame)) is None
    assert decode_with_memory_check(lambda data: frame_follows(data, 0, SEAL), bytes(frame)) is None
