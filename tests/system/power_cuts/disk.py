"""An ext4 file system on a loop device, which loses its unsynced data when its power is cut.

The image is an anonymous file in memory, the loop device detaches itself when it is no longer in
use, and the mount is in a private namespace. The kernel therefore frees all three if the test run
is killed.
"""

from __future__ import annotations

import errno
import fcntl
import os
import struct
import subprocess
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from random import Random
from typing import Self

from tests.support.needs import find
from tests.support.waiting import wait_until
from tests.system.power_cuts import linux

SIZE_BYTES = 4 << 30
"""Large enough that no node warns about a full disk. Only blocks that are written use memory."""
MOUNT_OPTIONS = "commit=3600,noauto_da_alloc,noinit_itable"
"""Mount options that disable periodic journal commits, and the flush of a file that is renamed."""

EXT4_IOC_SHUTDOWN = 0x8004587D
EXT4_GOING_FLAGS_NOLOGFLUSH = 2
EXT4_ROOT_INODE = 2

PAGE_BYTES = 4096
SYNC_FILE_RANGE_WRITE_AND_WAIT = 7
WRITEBACK_TIMEOUT_S = 2.0

LOOP_MAJOR = 7
LOOP_SET_STATUS64 = 0x4C04
LOOP_GET_STATUS64 = 0x4C05
LOOP_CONFIGURE = 0x4C0A
LOOP_CTL_GET_FREE = 0x4C82
LO_FLAGS_AUTOCLEAR = 4
LOOP_INFO = struct.Struct("=QQ216x")
"""`struct loop_info64`, reduced to the device and the inode of the backing file."""
LOOP_SIZE_LIMIT_OFFSET = 32
"""The offset of `lo_sizelimit` in `struct loop_info64`."""
LOOP_CONFIG = struct.Struct("=I56xI240x")
"""`struct loop_config`, reduced to the descriptor of the backing file and the flags."""


class WrongFileSystem(Exception):
    """Raised instead of shutting a disk down if its path is not on the disk's own image."""


class Disk:
    """An empty file system that is mounted at `path` until the disk is closed."""

    def __init__(self, path: Path) -> None:
        linux.isolate_test_process()
        self.path = path
        self._canary = path / "lost+found" / "canary"
        path.mkdir(parents=True, exist_ok=True)
        with ExitStack() as stack:
            self._image = linux.call("memfd_create", b"raftdjango-power-cuts", linux.MFD_CLOEXEC)
            stack.callback(os.close, self._image)
            _format(self._image)
            self.device, self._loop = _attach(self._image)
            stack.callback(os.close, self._loop)
            self._mount()
            stack.callback(self._unmount)
            self.sync()
            self._cleanup = stack.pop_all()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def close(self) -> None:
        """Discard the disk and its files."""
        self._cleanup.close()

    def sync(self) -> None:
        """Make everything on this disk durable, such as the files that a test has prepared."""
        with self._canary.open("wb", buffering=0) as canary:
            canary.write(b"0")
            linux.call("syncfs", canary.fileno())
            os.pwrite(canary.fileno(), b"1", 0)

    @property
    def was_written_back(self) -> bool:
        """Whether the kernel wrote unsynced data between `sync()` and the power cut after it.

        The kernel does so after about 30 seconds, or when any process on the computer calls
        sync(2). A test that expects a power cut to lose data must then repeat its experiment.
        """
        return self._canary.read_bytes() == b"1"

    def write_back_some(self, random: Random) -> None:
        """Write a random part of the unsynced data and commit the journal, as the kernel may do.

        A power cut then leaves torn writes, and files that have their names but not their contents.
        """
        for path in sorted(self.path.rglob("*")):
            # A stopped process may still be completing a rename or a deletion.
            with suppress(FileNotFoundError):
                if path.is_file():
                    _write_back_pages(path, random)
        with _opened(self._canary, os.O_RDONLY) as descriptor:
            os.utime(descriptor)
            os.fsync(descriptor)

    def fail_writeback(self, path: Path) -> bool:
        """Make the kernel fail to write a file's unsynced pages. Return False if there are none.

        This method receives the error first, as another process's checkpoint might. No other
        process may use the disk meanwhile, because the device is briefly too small for any write.
        """
        with _opened(path, os.O_RDWR) as file:
            # If ext4 cannot read a block bitmap, it retries until the device has its size back, and
            # the process cannot be killed. Allocating the blocks now avoids that read.
            os.posix_fallocate(file, 0, os.fstat(file).st_size)
            watchdog = threading.Timer(WRITEBACK_TIMEOUT_S, self._limit_size, [0])
            self._limit_size(PAGE_BYTES)
            watchdog.start()
            try:
                linux.call("sync_file_range", file, 0, 0, SYNC_FILE_RANGE_WRITE_AND_WAIT)
            except OSError as error:
                if error.errno != errno.EIO:
                    raise
                return True
            finally:
                watchdog.cancel()
                self._limit_size(0)
        return False

    def _limit_size(self, size_bytes: int) -> None:
        info = bytearray(fcntl.ioctl(self._loop, LOOP_GET_STATUS64, bytes(LOOP_INFO.size)))
        struct.pack_into("=Q", info, LOOP_SIZE_LIMIT_OFFSET, size_bytes)
        fcntl.ioctl(self._loop, LOOP_SET_STATUS64, bytes(info))

    def cut(self) -> None:
        """Lose all unsynced data. No file on the disk may be open."""
        self.shut_down()
        self.remount()

    def shut_down(self) -> None:
        """Stop all further writes to the image, without flushing the data or the journal."""
        with _opened(self.path, os.O_RDONLY | os.O_DIRECTORY) as descriptor:
            # On any other descriptor, this ioctl could shut down the computer's real disk.
            self._verify_mount_point(descriptor)
            flags = struct.pack("I", EXT4_GOING_FLAGS_NOLOGFLUSH)
            fcntl.ioctl(descriptor, EXT4_IOC_SHUTDOWN, flags)

    def remount(self) -> None:
        """Discard the page cache and replay the journal, as a reboot does."""
        self._unmount()
        self._mount()

    def _verify_mount_point(self, descriptor: int) -> None:
        directory = os.fstat(descriptor)
        device = os.fstat(self._loop).st_rdev
        if os.major(device) != LOOP_MAJOR or directory.st_dev != device:
            raise WrongFileSystem(f"{self.path} is not on the loop device {self.device}.")
        if directory.st_ino != EXT4_ROOT_INODE:
            raise WrongFileSystem(f"{self.path} is not the mount point of {self.device}.")
        image = os.fstat(self._image)
        info = fcntl.ioctl(self._loop, LOOP_GET_STATUS64, bytes(LOOP_INFO.size))
        if LOOP_INFO.unpack(info) != (image.st_dev, image.st_ino):
            raise WrongFileSystem(f"{self.device} is not backed by the image of this disk.")

    def _mount(self) -> None:
        linux.mount(self.device, self.path, kind="ext4", options=MOUNT_OPTIONS)

    def _unmount(self) -> None:
        wait_until(
            lambda: _unless_busy(lambda: linux.call("umount", os.fsencode(self.path))),
            f"all files in {self.path} to be closed",
        )
        # An exiting process can keep the file system alive, and a new mount would then reuse it.
        wait_until(
            lambda: _unless_busy(lambda: os.close(os.open(self.device, os.O_RDONLY | os.O_EXCL))),
            f"the kernel to release {self.device}",
        )


def _write_back_pages(path: Path, random: Random) -> None:
    share = random.choice([0, 0.5, 0.95, 1])
    with _opened(path, os.O_RDONLY) as file:
        for offset in range(0, os.fstat(file).st_size, PAGE_BYTES):
            if random.random() < share:
                linux.call(
                    "sync_file_range", file, offset, PAGE_BYTES, SYNC_FILE_RANGE_WRITE_AND_WAIT
                )


def _format(image: int) -> None:
    os.ftruncate(image, SIZE_BYTES)
    options = ["-q", "-b", "4096", "-E", "lazy_itable_init,lazy_journal_init,nodiscard"]
    command = [find("mkfs.ext4"), *options, f"/proc/self/fd/{image}"]
    subprocess.run(command, pass_fds=[image], check=True)


def _attach(image: int) -> tuple[Path, int]:
    """Attach the image to a free loop device. Return the device's path and a descriptor for it."""
    config = LOOP_CONFIG.pack(image, LO_FLAGS_AUTOCLEAR)

    def try_free_device() -> tuple[Path, int] | None:
        with _opened(Path("/dev/loop-control"), os.O_RDWR) as control:
            device = Path(f"/dev/loop{fcntl.ioctl(control, LOOP_CTL_GET_FREE)}")
        with _opened(device, os.O_RDWR) as loop:
            # Another test run may take the device first.
            is_attached = _unless_busy(lambda: fcntl.ioctl(loop, LOOP_CONFIGURE, config))
            return (device, os.dup(loop)) if is_attached else None

    return wait_until(try_free_device, "a free loop device")


def _unless_busy(action: Callable[[], object]) -> bool:
    """Call `action`, and return False if it fails with EBUSY."""
    try:
        action()
    except OSError as error:
        if error.errno != errno.EBUSY:
            raise
        return False
    return True


@contextmanager
def _opened(path: Path, flags: int) -> Iterator[int]:
    descriptor = os.open(path, flags)
    try:
        yield descriptor
    finally:
        os.close(descriptor)
