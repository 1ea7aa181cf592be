"""Tests that recovery is not misled by entry data that looks like frames or torn sectors."""

from __future__ import annotations

import itertools
import zlib
from dataclasses import replace
from pathlib import Path

import pytest

from raftcore.storage import LogDamaged
from raftcore.storage.record import encode_record
from raftcore.storage.segment import (
    HEADER_BYTES,
    Seal,
    decode_header,
    encode_frame,
    frame_follows,
    read_frame,
)
from raftcore.types import Entry
from tests.raftcore.storage.disks import sectors
from tests.raftcore.storage.logs import content, entry, open_log, run, write

FIRST = "0000000000000001.wal"
LARGE = 1 << 16
SEAL = Seal.drawn(bytes(range(12)))


def seal_of(path: Path) -> Seal:
    header = decode_header(path.read_bytes())
    assert header is not None
    return header.seal


def copied(path: Path, offset: int) -> bytes:
    """Return a copy of the log's real frames, which any program with read access could make."""
    return path.read_bytes()[HEADER_BYTES:].rstrip(b"\0")


def guessed(path: Path, offset: int) -> bytes:
    """Return a frame with the correct marker and offset, but the wrong salt."""
    return encode_frame([b"forged"], 0, Seal(seal_of(path).mark, bytes(8)), offset)[0]


def of_version_1(path: Path, offset: int) -> bytes:
    return encode_frame([b"forged"], 0, Seal(b"\xf5WAL", b""), offset)[0]


@pytest.mark.parametrize("forge", [copied, guessed, of_version_1])
def test_torn_entry_that_contains_frames_is_truncated(tmp_path: Path, forge) -> None:
    log = open_log(tmp_path, segment_bytes=LARGE)
    write(log, run(1, 3))
    write(log, run(4, 6))
    path = tmp_path / FIRST
    start = len(path.read_bytes().rstrip(b"\0"))
    # The padding keeps the forged frame intact when the sectors before it are lost.
    plain = entry(7, data=b"\x77" * 1800)
    place = encode_frame(encode_record(None, [plain]), 0, SEAL, 0)[0].index(plain.data) + 600
    forged = forge(path, start + place)
    write(log, [entry(7, data=b"\x77" * 600 + forged.ljust(1200, b"\x77"))])
    assert path.read_bytes().rfind(forged) == start + place
    log.close()
    whole = path.read_bytes()
    end = len(whole.rstrip(b"\0"))
    parts = sectors(start, end - start)
    assert len(parts) > 2
    for missing in itertools.chain(
        ([part] for part in parts), (parts[:count] for count in range(1, len(parts) + 1))
    ):
        torn = bytearray(whole)
        for first, stop in missing:
            torn[first:stop] = bytes(stop - first)
        path.write_bytes(torn)
        assert reopened(tmp_path) == run(1, 6)


def reopened(directory: Path) -> list[Entry]:
    log = open_log(directory, segment_bytes=LARGE)
    try:
        return content(log)
    finally:
        log.close()


def test_corruption_before_a_torn_record_is_not_a_torn_tail(tmp_path: Path) -> None:
    # The existence of a later record proves that the earlier record was durable.
    log = open_log(tmp_path)
    write(log, run(1, 3))
    path = tmp_path / FIRST
    second = len(path.read_bytes().rstrip(b"\0"))
    write(log, run(4, 6))
    log.close()
    whole = path.read_bytes()
    for corrupt in (HEADER_BYTES, HEADER_BYTES + 30):  # the first frame's header and payload
        changed = bytearray(whole)
        changed[corrupt] = 0
        changed[second + 30 :] = bytes(len(changed) - second - 30)
        path.write_bytes(changed)
        with pytest.raises(LogDamaged) as caught:
            open_log(tmp_path)
        assert caught.value.offset == HEADER_BYTES


def test_data_after_corrupt_frame_is_detected_without_a_frame_header() -> None:
    # The corrupt frame's length is intact, and unwritten space contains only zeros.
    frame, _ = encode_frame([b"x" * 50], 0, SEAL, 0)
    corrupt = frame[:30] + b"?" + frame[31:]
    assert frame_follows(corrupt + bytes(100), 0, SEAL) is None
    assert frame_follows(corrupt, 0, SEAL) is None
    assert frame_follows(corrupt + bytes(60) + b"\1" + bytes(39), 0, SEAL) == len(frame)


def test_frame_marker_contains_no_zero_byte() -> None:
    assert Seal.drawn(bytes(12)).mark == b"\xf5" * 4
    assert Seal.drawn(b"ABCD12345678") == Seal(b"ABCD", b"12345678")


def test_each_segment_has_a_seal_of_its_own(tmp_path: Path) -> None:
    log = open_log(tmp_path)
    for index in range(1, 10):
        write(log, [entry(index, data=bytes(1000))])
    log.close()
    seals = [seal_of(path) for path in sorted(tmp_path.glob("*.wal"))]
    assert len(seals) >= 3
    assert len(set(seals)) == len(seals)


@pytest.mark.parametrize("size", [600, 1 << 18, (1 << 18) + 7, 3 << 18])
def test_zero_filled_payload_is_masked_on_disk(size: int) -> None:
    payload = b"before" + bytes(size) + b"behind"
    frame, crc = encode_frame([payload[:9], payload[9:]], 7, SEAL, 0)
    assert bytes(64) not in frame
    assert read_frame(frame, 0, SEAL) == (payload, 7, crc)


def test_masking_algorithm_is_stable() -> None:
    frame, _ = encode_frame([bytes(600)], 7, SEAL, 0)
    assert zlib.crc32(frame) == 3713626550


def test_short_zero_runs_and_old_segments_are_not_masked() -> None:
    frame, _ = encode_frame([b"x", bytes(511), b"x"], 7, SEAL, 0)
    assert bytes(511) in frame
    old = replace(SEAL, masks=False)
    frame, _ = encode_frame([bytes(600)], 7, old, 0)
    assert bytes(600) in frame, "a segment of an earlier version stays one"
    masked, _ = encode_frame([bytes(600)], 7, SEAL, 0)
    assert read_frame(masked, 0, old) is None
