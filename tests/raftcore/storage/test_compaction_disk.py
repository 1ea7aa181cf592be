"""Tests of compacting the on-disk log: its files, concurrency and failures."""

from __future__ import annotations

import errno
import threading
from contextlib import closing
from pathlib import Path

import pytest

from raftcore.storage import (
    LogDamaged,
    LogFailed,
    LogNotCompacted,
    LogVersionUnknown,
    WriteAheadLog,
)
from raftcore.storage import log_base as base_module
from raftcore.storage.disk import Disk
from raftcore.storage.log_base import Base, read_base
from raftcore.storage.segment_folder import FIRST_SEGMENT_BYTES
from raftcore.types import HardState
from tests.raftcore.storage.disks import FailingDisk, QuickDisk
from tests.raftcore.storage.logs import content, entry, files, open_log, run, snapshot, write


def segments(directory: Path) -> list[int]:
    return sorted(int(path.stem) for path in directory.glob("*.wal"))


@pytest.fixture
def log(tmp_path: Path):
    """A log with entries 1 to 20, and two entries in each segment."""
    log = open_log(tmp_path)
    log.append(HardState(1, "n1"), [])
    for index in range(1, 21):
        write(log, [entry(index, data=bytes(1700))])
    assert segments(tmp_path) == list(range(1, 11))
    yield log
    log.close()


def test_fully_compacted_segments_are_removed(tmp_path: Path, log: WriteAheadLog) -> None:
    before = log.content_bytes
    log.compact(snapshot(12), 10)
    assert segments(tmp_path) == [6, 7, 8, 9, 10]
    assert log.size_bytes == 5 * 4096
    assert log.content_bytes == pytest.approx(before / 2, rel=0.01)
    log.compact(snapshot(12), 11)  # the first half of a segment
    assert segments(tmp_path) == [6, 7, 8, 9, 10]
    log.compact(snapshot(20), 20)  # the active segment is kept
    assert segments(tmp_path) == [10]
    write(log, run(21, 22))
    assert content(log) == run(21, 22)


def test_ended_segment_is_removed_although_it_is_not_full(tmp_path: Path) -> None:
    for index in range(2, 16, 2):
        with closing(WriteAheadLog.open(tmp_path, disk=QuickDisk())) as log:
            write(log, [entry(index - 1, data=b"secret")], HardState(1, "n1"))
            log.end_segment()
            assert not log.has_room(1)
            write(log, [entry(index)])
            assert log.segment_first_index == index
            log.compact(snapshot(index), index - 1)
        assert not any(b"secret" in data for data in files(tmp_path).values())
    with closing(open_log(tmp_path)) as log:
        assert content(log) == [entry(14)]
        assert log.hard_state == HardState(1, "n1")
        assert log.size_bytes == 2 * FIRST_SEGMENT_BYTES


def test_saved_torn_tail_is_removed_with_its_segment(tmp_path: Path, log: WriteAheadLog) -> None:
    torn = tmp_path / f"{3:016d}.torn-at-512"
    torn.write_bytes(b"torn")
    other = tmp_path / f"{9:016d}.torn-at-512"
    other.write_bytes(b"torn")
    log.compact(snapshot(10), 10)
    assert not torn.exists()
    assert other.exists()


def test_segments_are_removed_only_after_base_is_durable(tmp_path: Path) -> None:
    class Recording(QuickDisk):
        def __init__(self) -> None:
            self.calls: list[str] = []

        def settle(self, file) -> None:  # type: ignore[no-untyped-def]
            self.calls.append(f"settle {Path(str(file.name)).name}")

        def rename(self, path: Path, to: Path) -> None:
            self.calls.append(f"rename {to.name}")
            super().rename(path, to)

        def remove(self, path: Path) -> None:
            self.calls.append("remove")
            super().remove(path)

        def sync_folder(self, directory: Path) -> None:
            self.calls.append("sync_folder")

    disk = Recording()
    with closing(open_log(tmp_path, disk)) as log:
        for index in range(1, 7):
            write(log, [entry(index, data=bytes(1700))])
        expected = ["settle base.unfinished", "rename base", "sync_folder"]
        disk.calls.clear()
        log.compact(snapshot(5), 4)
        # Two segments, each with its table of contents.
        assert disk.calls == [*expected, *["remove"] * 4, "sync_folder"]
        disk.calls.clear()
        log.compact(snapshot(5), 4)  # nothing to remove
        assert disk.calls == expected
        disk.calls.clear()
        log.reset(snapshot(9))
        create = [
            "settle 0000000000000004.unfinished",
            "rename 0000000000000004.wal",
            "sync_folder",
        ]
        assert disk.calls == [*create, *expected, "remove", "sync_folder"]


def test_replaced_entries_are_kept_until_replacement_is_durable(
    tmp_path: Path, log: WriteAheadLog
) -> None:
    before = content(log)
    log.append(None, run(9, 9, term=2))
    log.append(None, run(7, 8, term=3))
    log.compact(snapshot(6), 6)
    assert content(log) == run(7, 8, term=3)
    log.close()
    with closing(open_log(tmp_path)) as again:
        assert content(again) == before[6:]
        again.append(None, run(7, 8, term=3))
        again.sync()
        again.compact(snapshot(6), 6)
    assert segments(tmp_path) == [10]
    with closing(open_log(tmp_path)) as again:
        assert content(again) == run(7, 8, term=3)


def test_log_reopens_when_oldest_segment_replaces_removed_entries(tmp_path: Path) -> None:
    # The oldest remaining segment replaces entries whose own segments have been removed.
    log = open_log(tmp_path)
    write(log, run(1, 5), HardState(1, "n1"))
    write(log, [entry(6, data=bytes(3600))])  # fills the segment
    write(log, run(7, 9), HardState(2, "n2"))
    write(log, run(4, 5, term=3))
    log.compact(snapshot(3), 3)
    assert segments(tmp_path) == [3]
    log.close()
    with closing(open_log(tmp_path)) as again:
        assert again.hard_state == HardState(2, "n2")
        assert content(again) == run(4, 5, term=3)


def test_vote_survives_removal_of_the_segments_that_held_it(tmp_path: Path) -> None:
    log = open_log(tmp_path)
    write(log, run(1, 3), HardState(8, "n2"))
    log.reset(snapshot(9, 7))
    log.close()
    assert b"n2" not in (tmp_path / f"{2:016d}.wal").read_bytes()
    for _ in range(2):
        with closing(open_log(tmp_path)) as again:
            assert again.hard_state == HardState(8, "n2")
            again.compact(snapshot(9, 7), 9)


def test_preallocated_segment_is_used_after_reset(tmp_path: Path) -> None:
    log = WriteAheadLog.open(tmp_path, segment_bytes=4096, disk=QuickDisk())
    write(log, run(1, 3))
    log.reset(snapshot(9))
    write(log, run(10, 12))
    log.close()
    assert segments(tmp_path) == [2, 3]
    with closing(open_log(tmp_path)) as again:
        assert content(again) == run(10, 12)


class TestLeftovers:
    """Tests of the files that a crash or a failed removal leaves behind."""

    def test_segments_before_base_are_ignored_and_removed(self, tmp_path: Path, log) -> None:
        old = files(tmp_path)
        log.compact(snapshot(12), 10)
        log.close()
        for name, whole in old.items():
            if name < f"{6:016d}":
                # The content of a leftover file is irrelevant, so truncate it.
                (tmp_path / name).write_bytes(whole[:700])
        with closing(open_log(tmp_path)) as again:
            assert again.first_index == 11
            assert content(again)[-1] == entry(20, data=bytes(1700))
        assert segments(tmp_path) == [6, 7, 8, 9, 10]

    def test_unfinished_base_file_is_ignored_and_removed(self, tmp_path: Path, log) -> None:
        log.compact(snapshot(4), 4)
        log.close()
        (tmp_path / "base.unfinished").write_bytes(b"half a ba")
        with closing(open_log(tmp_path)) as again:
            assert again.snapshot == snapshot(4)
        assert not (tmp_path / "base.unfinished").exists()

    def test_a_segment_that_could_not_be_removed_is_tried_again(self, tmp_path: Path) -> None:
        disk = FailingDisk("remove", OSError(errno.EACCES, "not now"))
        with closing(open_log(tmp_path, disk)) as log:
            for index in range(1, 7):
                write(log, [entry(index, data=bytes(1700))])
            disk.arm()
            log.compact(snapshot(4), 4)
            assert segments(tmp_path) == [1, 2, 3]
            write(log, run(7, 8))
            log.compact(snapshot(5), 4)
            assert 1 not in segments(tmp_path)


class TestCorruption:
    @pytest.fixture
    def directory(self, tmp_path: Path, log: WriteAheadLog) -> Path:
        log.compact(snapshot(12), 10)
        log.close()
        return tmp_path

    def open_error(self, directory: Path) -> LogDamaged:
        before = files(directory)
        with pytest.raises(LogDamaged) as caught:
            open_log(directory)
        assert files(directory) == before
        return caught.value

    @pytest.mark.parametrize("flip", [0x01, 0x80])
    def test_base_with_any_flipped_bit_is_rejected(self, directory: Path, flip: int) -> None:
        path = directory / "base"
        whole = path.read_bytes()
        for position in range(len(whole)):
            changed = bytearray(whole)
            changed[position] ^= flip
            path.write_bytes(changed)
            assert self.open_error(directory).path == path

    def test_truncated_base_is_rejected(self, directory: Path) -> None:
        path = directory / "base"
        whole = path.read_bytes()
        for length in range(len(whole)):
            path.write_bytes(whole[:length])
            assert self.open_error(directory).path == path

    def test_missing_base_is_detected(self, directory: Path) -> None:
        (directory / "base").unlink()
        assert "missing" in self.open_error(directory).what

    @pytest.mark.parametrize("sequence", [6, 8])
    def test_missing_segment_is_rejected(self, directory: Path, sequence: int) -> None:
        path = directory / f"{sequence:016d}.wal"
        path.unlink()
        assert self.open_error(directory).path == path

    def test_base_without_segments_is_rejected(self, directory: Path) -> None:
        for path in directory.glob("*.wal"):
            path.unlink()
        assert self.open_error(directory).path == directory / f"{6:016d}.wal"

    def test_base_with_wrong_checksum_chain_is_rejected(self, directory: Path) -> None:
        disk = Disk()
        base = read_base(directory / "base", disk)
        assert base is not None
        other = Base(base.snapshot, base.first_index, base.segment, base.chain ^ 1, HardState())
        (directory / "base").write_bytes(other.encode())
        assert self.open_error(directory).path == directory / f"{6:016d}.wal"

    @pytest.mark.parametrize(("first_index", "segment"), [(0, 6), (14, 6), (11, 0)])
    def test_inconsistent_base_is_rejected(
        self, directory: Path, first_index: int, segment: int
    ) -> None:
        (directory / "base").write_bytes(
            Base(snapshot(12), first_index, segment, 0, HardState()).encode()
        )
        assert "contradicts" in self.open_error(directory).what

    def test_base_without_snapshot_is_rejected(self, directory: Path, monkeypatch) -> None:
        monkeypatch.setattr(base_module, "encode_snapshot_meta", lambda _: b"")
        (directory / "base").write_bytes(Base(snapshot(12), 1, 1, 0, HardState()).encode())
        assert "cannot be read" in self.open_error(directory).what

    def test_unknown_base_version_is_reported(self, directory: Path, monkeypatch) -> None:
        monkeypatch.setattr(base_module, "_VERSION", 9)
        (directory / "base").write_bytes(Base(snapshot(12), 1, 1, 0, HardState()).encode())
        monkeypatch.undo()
        with pytest.raises(LogVersionUnknown, match="version 9"):
            open_log(directory)


def failing_log(directory: Path, operation: str, number: int) -> tuple[WriteAheadLog, FailingDisk]:
    disk = FailingDisk(operation, OSError(number, "so it is"))
    log = open_log(directory, disk)
    for index in range(1, 7):
        write(log, [entry(index, data=bytes(1700))])
    disk.arm()
    return log, disk


@pytest.mark.parametrize("operation", ["write", "settle"])
def test_compaction_on_full_disk_changes_nothing(tmp_path: Path, operation: str) -> None:
    log, _disk = failing_log(tmp_path, operation, errno.ENOSPC)
    with closing(log):
        with pytest.raises(LogNotCompacted, match="Free some space"):
            log.compact(snapshot(5), 4)
        assert (log.first_index, log.snapshot) == (1, None)
        assert not list(tmp_path.glob("*.unfinished"))
        write(log, run(7, 8))
        log.compact(snapshot(5), 4)
        assert log.first_index == 5


@pytest.mark.parametrize("operation", ["rename", "sync_folder"])
def test_failure_to_commit_base_file_fails_log_permanently(tmp_path: Path, operation: str) -> None:
    log, _disk = failing_log(tmp_path, operation, errno.EIO)
    with pytest.raises(LogFailed, match="Check the disk"):
        log.compact(snapshot(5), 4)
    with pytest.raises(LogFailed, match="compacting it failed"):
        log.append(None, run(7, 7))
    assert segments(tmp_path) == [1, 2, 3]
    log.close()
    with closing(open_log(tmp_path)) as again:
        assert again.first_index in {1, 5}
        assert again.last_index == 6


@pytest.mark.parametrize(
    "operation", ["create", "write", "settle", "rename", "sync_folder", "sync"]
)
def test_failed_reset_fails_log_permanently_without_losing_entries(
    tmp_path: Path, operation: str
) -> None:
    log, _disk = failing_log(tmp_path, operation, errno.ENOSPC)
    log.append(HardState(9, "n3"), [])
    with pytest.raises(LogFailed, match="Free some space"):
        log.reset(snapshot(30))
    with pytest.raises(LogFailed, match="replacing it with a snapshot failed"):
        log.sync()
    log.close()
    with closing(open_log(tmp_path)) as again:
        assert (again.first_index, again.last_index) in {(1, 6), (31, 30)}
        write(again, run(again.last_index + 1, again.last_index + 2))


def test_a_compaction_does_not_block_the_log(tmp_path: Path) -> None:
    """While compaction waits for the disk, the log can be written and read, and can add a
    segment.
    """

    class Slow(QuickDisk):
        def __init__(self) -> None:
            self.reached = threading.Event()
            self.go = threading.Event()

        def put(self, path: Path, content: bytes) -> None:
            if path.stem == "base":
                self.reached.set()
                assert self.go.wait(60)
            super().put(path, content)

    disk = Slow()
    with closing(open_log(tmp_path, disk)) as log:
        for index in range(1, 7):
            write(log, [entry(index, data=bytes(1700))])
        thread = threading.Thread(target=log.compact, args=(snapshot(5), 4))
        thread.start()
        assert disk.reached.wait(60)
        write(log, run(7, 9), HardState(3, "n1"))
        write(log, [entry(8, 3, data=bytes(1700)), entry(9, 3, data=bytes(1700))])
        assert log.entries(2, 2, 1)[0].index == 2
        disk.go.set()
        thread.join()
        expected = [entry(5, data=bytes(1700)), entry(6, data=bytes(1700)), *run(7, 7)]
        expected += [entry(8, 3, data=bytes(1700)), entry(9, 3, data=bytes(1700))]
        assert content(log) == expected
    with closing(open_log(tmp_path)) as again:
        assert content(again) == expected
        assert again.hard_state == HardState(3, "n1")


def test_read_of_concurrently_compacted_entries_raises_index_error(tmp_path: Path) -> None:
    class Overtaking(QuickDisk):
        log: WriteAheadLog | None = None

        def read(self, path: Path, offset: int = 0, length: int = -1) -> bytes:
            if self.log is not None:
                log, self.log = self.log, None
                log.compact(snapshot(5), 4)
            return super().read(path, offset, length)

    disk = Overtaking()
    with closing(open_log(tmp_path, disk)) as log:
        for index in range(1, 7):
            write(log, [entry(index, data=bytes(1700))])
        disk.log = log
        with pytest.raises(IndexError, match="contains entries 5 to 6"):
            log.entries(2, 3, 10_000)


def test_a_missing_segment_is_reported(tmp_path: Path, log: WriteAheadLog) -> None:
    path = tmp_path / f"{1:016d}.wal"
    path.unlink()
    with pytest.raises(LogDamaged, match="missing") as caught:
        log.entries(1, 1, 1)
    assert caught.value.path == path


def test_size_ignores_segments_that_disappear(tmp_path: Path, monkeypatch) -> None:
    with closing(open_log(tmp_path)) as log:
        write(log, run(1, 2))
        (tmp_path / "0000000000000009.wal").symlink_to(tmp_path / "gone")
        assert log.size_bytes == 4096
        (tmp_path / "0000000000000009.wal").unlink()


def test_the_base_commits_no_entry_whose_replacement_is_not_durable(tmp_path: Path) -> None:
    with closing(open_log(tmp_path)) as log:
        write(log, [], HardState(1))
        log.reset(snapshot(4))
        write(log, run(5, 8))  # No record after the base has a hard state, as in release 0.3.
        log.append(HardState(2, None, 8), run(7, 8, term=2))
        log.compact(snapshot(5), 5)
    with closing(open_log(tmp_path)) as log:
        assert (log.term(8), log.hard_state) == (1, HardState(1))
