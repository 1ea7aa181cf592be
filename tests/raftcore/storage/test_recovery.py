"""Tests of recovery: a torn tail is truncated, and any other corruption is rejected."""

from __future__ import annotations

import itertools
from pathlib import Path

import pytest

from raftcore.storage import LogDamaged, LogVersionUnknown
from raftcore.storage.segment import HEADER_BYTES
from raftcore.types import Entry, HardState
from tests.raftcore.storage.disks import sectors
from tests.raftcore.storage.logs import content, entry, files, open_log, run, write

FIRST = "0000000000000001.wal"
SECOND = "0000000000000002.wal"


class Written:
    """A closed log of four batches, with the offsets of the batches."""

    def __init__(self, directory: Path, last_batch: list[Entry]) -> None:
        self.directory = directory
        self.path = directory / FIRST
        log = open_log(directory)
        self.boundaries = [HEADER_BYTES]
        for batch in (run(1, 3), run(4, 5), run(6, 6), last_batch):
            write(log, batch, HardState(batch[0].index, "n1"))
            self.boundaries.append(len(self.path.read_bytes().rstrip(b"\0")))
        log.close()
        self.bytes = self.path.read_bytes()
        self.before = run(1, 6)
        self.whole = self.before + last_batch
        self.start, self.end = self.boundaries[-2:]

    def reopened(self) -> list[Entry]:
        log = open_log(self.directory)
        try:
            return content(log)
        finally:
            log.close()

    def open_error(self) -> LogDamaged:
        """Assert that opening the log fails without changing any file, and return the error."""
        before = files(self.directory)
        with pytest.raises(LogDamaged) as caught:
            open_log(self.directory)
        assert files(self.directory) == before
        return caught.value

    def assert_recovers_without_last_batch(self) -> None:
        """Assert that the last batch was truncated and that new writes survive reopening."""
        log = open_log(self.directory)
        assert content(log) == self.before
        assert log.hard_state == HardState(6, "n1")
        write(log, run(7, 9, term=5))
        log.close()
        assert self.reopened() == self.before + run(7, 9, term=5)


@pytest.fixture
def written(tmp_path: Path) -> Written:
    return Written(tmp_path, run(7, 9))


@pytest.fixture(params=[0xAA, 0], ids=["full", "zeros"])
def wide(tmp_path: Path, request: pytest.FixtureRequest) -> Written:
    """A log whose last batch spans several sectors."""
    return Written(tmp_path, [entry(7, data=bytes([request.param]) * 1900)])


def test_batch_torn_at_any_byte_is_dropped(written: Written) -> None:
    for cut in range(written.start, written.end):
        written.path.write_bytes(written.bytes[:cut].ljust(len(written.bytes), b"\0"))
        written.assert_recovers_without_last_batch()


def test_log_recovers_from_file_truncated_within_last_batch(written: Written) -> None:
    for cut in range(written.start, written.end):
        for segment in written.directory.glob("*.wal"):
            segment.unlink()
        written.path.write_bytes(written.bytes[:cut])
        written.assert_recovers_without_last_batch()


def test_batch_with_missing_sectors_is_dropped(wide: Written) -> None:
    parts = sectors(wide.start, wide.end - wide.start)
    assert len(parts) >= 4
    for count in range(1, len(parts) + 1):
        for missing in itertools.combinations(parts, count):
            torn = bytearray(wide.bytes)
            for start, stop in missing:
                torn[start:stop] = bytes(stop - start)
            wide.path.write_bytes(torn)
            wide.assert_recovers_without_last_batch()


def test_torn_tail_is_saved_to_a_file(written: Written) -> None:
    torn = written.bytes[: written.end - 1]
    written.path.write_bytes(torn.ljust(len(written.bytes), b"\0"))
    written.assert_recovers_without_last_batch()
    kept = written.directory / f"{written.path.stem}.torn-at-{written.start}"
    assert kept.read_bytes() == torn[written.start :].rstrip(b"\0")


@pytest.mark.parametrize("flip", [0x01, 0x80])
def test_a_flipped_bit_anywhere_loses_nothing_silently(written: Written, flip: int) -> None:
    rejections = 0
    for position in range(written.end):
        changed = bytearray(written.bytes)
        changed[position] ^= flip
        written.path.write_bytes(changed)
        try:
            assert written.reopened() == written.whole
        except LogDamaged as error:
            rejections += 1
            assert error.path == written.path
            assert error.offset <= position
            assert written.path.read_bytes() == changed
    # Only the header's padding and each frame's header checksum can change undetected.
    unseen = (HEADER_BYTES - 48) + 4 * len(written.boundaries[1:])
    assert rejections == written.end - unseen


@pytest.mark.extended
def test_flipped_bit_in_large_last_batch_is_not_a_torn_tail(wide: Written) -> None:
    for position in range(wide.start, wide.end):
        changed = bytearray(wide.bytes)
        changed[position] ^= 0x10
        wide.path.write_bytes(changed)
        if not 16 <= position - wide.start < 20:  # the frame's header checksum
            assert wide.open_error().offset == wide.start


def test_corruption_error_names_file_offset_and_remedy(written: Written) -> None:
    changed = bytearray(written.bytes)
    changed[written.boundaries[1] + 30] ^= 4
    written.path.write_bytes(changed)
    error = written.open_error()
    assert (error.path, error.offset) == (written.path, written.boundaries[1])
    for part in (str(written.path), str(written.boundaries[1]), "new node id"):
        assert part in str(error)


@pytest.mark.parametrize("batch", [0, 1, 2])
def test_missing_batch_in_the_middle_is_rejected(written: Written, batch: int) -> None:
    start, stop = written.boundaries[batch : batch + 2]
    changed = bytearray(written.bytes)
    changed[start:stop] = bytes(stop - start)
    written.path.write_bytes(changed)
    assert written.open_error().offset == start


def test_batch_moved_over_its_predecessor_is_rejected(written: Written) -> None:
    start, stop = written.boundaries[1:3]
    moved = written.bytes[:start] + written.bytes[stop:] + bytes(stop - start)
    written.path.write_bytes(moved)
    assert written.open_error().offset == start


def test_missing_hard_state_record_is_rejected(tmp_path: Path) -> None:
    log = open_log(tmp_path)
    boundaries = []
    for term in range(1, 5):
        boundaries.append(len((tmp_path / FIRST).read_bytes().rstrip(b"\0")))
        write(log, [], HardState(term, "n1"))
    log.close()
    path = tmp_path / FIRST
    before = path.read_bytes()
    cut = before[: boundaries[1]] + before[boundaries[2] :]
    path.write_bytes(cut.ljust(len(before), b"\0"))
    with pytest.raises(LogDamaged, match="missing"):
        open_log(tmp_path)


def test_garbage_after_last_batch_is_rejected(written: Written) -> None:
    changed = bytearray(written.bytes)
    changed[written.end : written.end + 100] = b"\x55" * 100
    written.path.write_bytes(changed)
    assert written.open_error().offset == written.end


def test_frame_length_beyond_end_of_file_is_rejected(written: Written) -> None:
    changed = bytearray(written.bytes)
    changed[written.start + 4 : written.start + 8] = b"\xff" * 4
    written.path.write_bytes(changed)
    assert written.open_error().offset == written.start


class TestSegments:
    @pytest.fixture
    def directory(self, tmp_path: Path) -> Path:
        log = open_log(tmp_path)
        for index in range(1, 13):
            write(log, [entry(index, data=bytes(1000))])
        log.close()
        assert len(list(tmp_path.glob("*.wal"))) >= 3
        return tmp_path

    def open_error(self, directory: Path) -> LogDamaged:
        before = files(directory)
        with pytest.raises(LogDamaged) as caught:
            open_log(directory)
        assert files(directory) == before
        return caught.value

    def test_torn_batch_in_earlier_segment_is_rejected(self, directory: Path) -> None:
        path = directory / FIRST
        written = path.read_bytes().rstrip(b"\0")
        path.write_bytes(written[:-1].ljust(path.stat().st_size, b"\0"))
        assert self.open_error(directory).path == path

    def test_missing_segment_is_rejected(self, directory: Path) -> None:
        (directory / SECOND).unlink()
        assert self.open_error(directory).path == directory / SECOND

    def test_swapped_segments_are_rejected(self, directory: Path) -> None:
        (directory / FIRST).replace(directory / "aside")
        (directory / SECOND).replace(directory / FIRST)
        (directory / "aside").replace(directory / SECOND)
        assert self.open_error(directory).path == directory / FIRST

    def test_segment_of_another_log_is_rejected(self, directory: Path) -> None:
        other = open_log(directory / "other")
        for index in range(1, 13):
            write(other, [entry(index, 2, bytes(1000))])
        other.close()
        (directory / "other" / SECOND).replace(directory / SECOND)
        self.open_error(directory)

    @pytest.mark.parametrize("length", [0, 100, 4096])
    def test_middle_segment_without_header_is_rejected(self, directory: Path, length: int) -> None:
        (directory / SECOND).write_bytes(bytes(length))
        assert self.open_error(directory).path == directory / SECOND

    def test_zeroed_header_before_records_is_rejected(self, directory: Path) -> None:
        path = max(directory.glob("*.wal"))
        path.write_bytes(bytes(HEADER_BYTES) + path.read_bytes()[HEADER_BYTES:])
        assert self.open_error(directory).path == path


@pytest.mark.parametrize("cut", [0, 1, 20, 35])
def test_torn_header_of_empty_segment_is_rewritten(tmp_path: Path, cut: int) -> None:
    open_log(tmp_path).close()
    path = tmp_path / FIRST
    path.write_bytes(path.read_bytes()[:cut].ljust(path.stat().st_size, b"\0"))
    log = open_log(tmp_path)
    write(log, run(1, 3))
    log.close()
    log = open_log(tmp_path)
    assert content(log) == run(1, 3)
    log.close()


def test_corruption_found_during_read_is_reported(tmp_path: Path) -> None:
    log = open_log(tmp_path)
    write(log, run(1, 3))
    path = tmp_path / FIRST
    changed = bytearray(path.read_bytes())
    changed[HEADER_BYTES + 40] ^= 1
    path.write_bytes(changed)
    with pytest.raises(LogDamaged, match="changed since"):
        log.entries(1, 3, 1000)
    log.close()


def test_unknown_format_version_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftcore.storage.segment.VERSION", 9)
    open_log(tmp_path).close()
    monkeypatch.undo()
    with pytest.raises(LogVersionUnknown, match="version 9"):
        open_log(tmp_path)
