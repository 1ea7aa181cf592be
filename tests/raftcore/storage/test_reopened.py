"""Tests that opening a log makes everything that it recovers durable."""

from __future__ import annotations

import io
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest

from raftcore.storage import DiskSnapshots, LogFailed
from raftcore.types import HardState
from tests.raftcore.storage.disks import PowerCut, PowerCutDisk, QuickDisk
from tests.raftcore.storage.logs import content, open_log, run, write


class ForgetfulDisk(PowerCutDisk):
    """A disk that, after a failed sync, treats the data as written although it is not durable."""

    def __init__(self, operations: int = 1 << 30) -> None:
        super().__init__(operations)
        self.failing = False
        self.forgotten: list[tuple[Path, int, bytes]] = []

    def write(self, file: io.FileIO, data: bytes, offset: int) -> None:
        super().write(file, data, offset)
        again = [old for old in self.forgotten if offset <= old[1] < offset + len(data)]
        self.forgotten = [old for old in self.forgotten if old not in again]
        self._unsynced += again

    def sync(self, file: io.FileIO) -> None:
        if self.failing:
            self.forgotten, self._unsynced = self._unsynced, []
            raise OSError(5, "the sync failed")
        super().sync(file)

    def cut(self) -> None:
        """Simulate a power failure that loses every write that is not durable."""
        for path, offset, before in reversed(self.forgotten + self._unsynced):
            with io.FileIO(path, "r+") as file:
                file.seek(offset)
                file.write(before)


def test_reopening_makes_unsynced_writes_of_killed_process_durable(tmp_path: Path):
    disk = ForgetfulDisk()
    log = open_log(tmp_path, disk)
    write(log, run(1, 3), HardState(1, "n1"))
    disk.operations = 1  # Allow the write, but not the sync.
    with pytest.raises(PowerCut):
        write(log, run(4, 5), HardState(2, "n2"))
    disk.operations = 1 << 30
    log.close()
    log = open_log(tmp_path, disk)
    assert content(log) == run(1, 5)
    log.close()
    disk.cut()
    log = open_log(tmp_path, disk)
    assert content(log) == run(1, 5)
    assert log.hard_state == HardState(2, "n2")
    log.close()


def test_reopening_makes_writes_of_failed_sync_durable(tmp_path: Path):
    disk = ForgetfulDisk()
    log = open_log(tmp_path, disk)
    write(log, run(1, 3))
    disk.failing = True
    with pytest.raises(LogFailed):
        write(log, run(4, 5))
    log.close()
    disk.failing = False
    log = open_log(tmp_path, disk)
    found = content(log)
    log.close()
    disk.cut()
    log = open_log(tmp_path, disk)
    assert content(log) == found
    log.close()


def test_open_fails_if_its_sync_fails(tmp_path: Path):
    disk = ForgetfulDisk()
    log = open_log(tmp_path, disk)
    write(log, run(1, 3))
    log.close()
    disk.failing = True
    with pytest.raises(LogFailed):
        open_log(tmp_path, disk)


class DirectorySyncDisk(QuickDisk):
    """Records the durable directory entries, and kills the process after `syncs` directory
    syncs.
    """

    def __init__(self) -> None:
        self.durable: set[Path] = set()
        self.syncs = 1 << 30

    def sync_folder(self, directory: Path) -> None:
        if self.syncs == 0:
            raise PowerCut
        self.syncs -= 1
        self.durable |= set(directory.iterdir())


def open_snapshots(directory: Path, disk: DirectorySyncDisk) -> None:
    DiskSnapshots(directory, disk=disk)


def open_and_close(directory: Path, disk: DirectorySyncDisk) -> None:
    open_log(directory, disk).close()


@pytest.mark.parametrize("begin", [open_and_close, open_snapshots])
@pytest.mark.parametrize("kills", range(5))
def test_all_created_directories_are_durable(
    tmp_path: Path, begin: Callable[[Path, DirectorySyncDisk], None], kills: int
) -> None:
    levels = [tmp_path / "a", tmp_path / "a" / "b", tmp_path / "a" / "b" / "c"]
    disk = DirectorySyncDisk()
    disk.syncs = kills
    with suppress(PowerCut):
        begin(levels[-1], disk)
    disk.syncs = 1 << 30
    begin(levels[-1], disk)
    assert disk.durable.issuperset(levels)


def test_only_the_parent_of_a_new_directory_must_be_readable(tmp_path: Path) -> None:
    class Unreadable(QuickDisk):
        def sync_folder(self, directory: Path) -> None:
            if directory == tmp_path:
                raise PermissionError(13, "Permission denied")

    (tmp_path / "log").mkdir()
    open_log(tmp_path / "log", Unreadable()).close()
    with pytest.raises(LogFailed, match="Permission denied"):
        open_log(tmp_path / "new", Unreadable())
