"""The harness loses unsynced data, touches only its own disks, and cleans up after itself."""

from __future__ import annotations

import fcntl
import os
import signal
import subprocess
import sys
from functools import partial
from pathlib import Path
from unittest import mock

import pytest

from raftdjango.utils.files.durable import write_atomically
from tests import ROOT
from tests.support.waiting import wait_until
from tests.system.power_cuts.boot import BOOT_ID, enter
from tests.system.power_cuts.disk import LOOP_GET_STATUS64, Disk, WrongFileSystem

ABANDON_A_MACHINE = """
import subprocess, sys
from pathlib import Path
from tests.system.power_cuts.boot import Boot, enter
from tests.system.power_cuts.disk import Disk

disk = Disk(Path(sys.argv[1]))
boot = Boot()
daemon = subprocess.Popen(
    ["sleep", "infinity"],
    cwd=disk.path,
    start_new_session=True,
    preexec_fn=lambda: enter(boot.init_pid),
)
boot.freeze()
print(disk.device.name, flush=True)
daemon.wait()
"""


def count_shutdowns(disk: Disk, error: str | None = None) -> int:
    """Call `shut_down()` with the shutdown ioctl mocked, and return how often it was issued."""
    real_ioctl = fcntl.ioctl
    shutdown = mock.Mock()

    def ioctl(descriptor, request, argument):
        function = real_ioctl if request == LOOP_GET_STATUS64 else shutdown
        return function(descriptor, request, argument)

    with mock.patch.object(fcntl, "ioctl", ioctl):
        if error is None:
            disk.shut_down()
        else:
            with pytest.raises(WrongFileSystem, match=error):
                disk.shut_down()
    return shutdown.call_count


def test_guard_accepts_the_mount_point_of_the_disk(disk):
    assert count_shutdowns(disk) == 1


def test_guard_rejects_the_mount_point_of_another_file_system(disk, tmp_path):
    with Disk(tmp_path / "other") as other, mock.patch.object(disk, "path", other.path):
        assert count_shutdowns(disk, "is not on the loop device") == 0


def test_guard_rejects_a_disk_that_is_not_mounted(disk):
    # Nest the disks, so that the mount point is still on a test image after the inner disk is
    # unmounted.
    with Disk(disk.path / "inner") as inner:
        inner._unmount()
        assert count_shutdowns(inner, "is not on the loop device") == 0
        inner._mount()


def test_guard_rejects_a_directory_below_the_mount_point(disk):
    with mock.patch.object(disk, "path", disk.path / "lost+found"):
        assert count_shutdowns(disk, "is not the mount point") == 0


def test_guard_rejects_a_loop_device_with_another_image(disk, tmp_path):
    with Disk(tmp_path / "other") as other, mock.patch.object(disk, "_image", other._image):
        assert count_shutdowns(disk, "is not backed by the image") == 0


def test_a_cut_loses_exactly_the_unsynced_data(disk):
    path = disk.path / "file"

    def overwrite_and_cut() -> bool:
        disk.sync()
        write_atomically(path, b"synced")
        with path.open("r+b") as file:
            file.write(b"cached")
        disk.cut()
        return not disk.was_written_back

    wait_until(overwrite_and_cut, "a power cut that comes before the kernel's writeback")
    assert path.read_bytes() == b"synced"


def test_a_sync_by_another_process_is_detected(disk):
    subprocess.run(["sync", "--file-system", disk.path], check=True)
    disk.cut()
    assert disk.was_written_back


def test_a_cut_changes_the_boot_id_of_that_machine_only(bare_cluster):
    def boot_id(name: str) -> bytes:
        setup = partial(enter, bare_cluster.boots[name].init_pid)
        return subprocess.check_output(["cat", BOOT_ID], preexec_fn=setup)

    real = BOOT_ID.read_bytes()
    first = boot_id("n1")
    second = boot_id("n2")
    bare_cluster.cut("n1")
    assert len({real, first, second, boot_id("n1")}) == 4
    assert boot_id("n2") == second
    assert BOOT_ID.read_bytes() == real


def test_a_killed_run_releases_its_loop_device(tmp_path):
    command = [sys.executable, "-c", ABANDON_A_MACHINE, tmp_path]
    with subprocess.Popen(
        command, cwd=ROOT, stdout=subprocess.PIPE, text=True, start_new_session=True
    ) as run:
        try:
            # This number changes when the image is detached, even if another run reuses the device.
            sequence = Path("/sys/block", run.stdout.readline().strip(), "diskseq")
            while_attached = sequence.read_text()
            assert not tmp_path.is_mount()
        finally:
            os.killpg(run.pid, signal.SIGKILL)
    wait_until(lambda: sequence.read_text() != while_attached, "the loop device to be detached")
