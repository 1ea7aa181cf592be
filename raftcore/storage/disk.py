"""The file operations that the log and the snapshot store use.

Tests substitute a disk that loses unsynced writes, fills up or fails.
"""

from __future__ import annotations

import io
import os
import sys
from contextlib import suppress
from pathlib import Path

try:
    import fcntl
except ImportError:  # Windows has no flock, so the driver must lock the directory itself.
    fcntl = None  # type: ignore[assignment]

_ZEROS = bytes(1 << 20)


def _private(path: str, flags: int) -> int:
    """Open a file. A new file is accessible only to its owner, because the log contains all the
    data.
    """
    return os.open(path, flags, 0o600)


class Disk:
    """File operations on the real file system."""

    def open(self, path: Path) -> io.FileIO:
        """Open an existing file for writing in place."""
        return io.FileIO(path, "r+")

    def noise(self, length: int) -> bytes:
        """Return cryptographically secure random bytes."""
        return os.urandom(length)

    def read(self, path: Path, offset: int = 0, length: int = -1) -> bytes:
        """Read part of a file. The file is opened for each call, so that readers do not share a
        file position with the writer.
        """
        with io.FileIO(path, "r") as file:
            file.seek(offset)
            if length < 0:
                return file.readall()
            parts = bytearray()
            while len(parts) < length and (part := file.read(length - len(parts))):
                parts += part
            return bytes(parts)

    def write(self, file: io.FileIO, data: bytes, offset: int) -> None:
        """Write all of `data` at `offset`."""
        file.seek(offset)
        view = memoryview(data)
        while view:
            view = view[file.write(view) :]

    def sync(self, file: io.FileIO) -> None:
        """Make writes to a file of unchanged size durable."""
        if sys.platform == "darwin" and fcntl is not None:
            # On macOS, fsync() only reaches the drive's cache.
            fcntl.fcntl(file.fileno(), fcntl.F_FULLFSYNC)
        elif hasattr(os, "fdatasync"):
            os.fdatasync(file.fileno())
        else:
            os.fsync(file.fileno())

    def sync_folder(self, folder: Path) -> None:
        """Make creations and renames in `folder` durable."""
        if sys.platform == "win32":
            return
        handle = os.open(folder, os.O_RDONLY)
        try:
            os.fsync(handle)
        finally:
            os.close(handle)

    def make_folder(self, folder: Path) -> None:
        """Create a directory and its missing parents, and make their directory entries durable.

        An existing directory is synced too, since the process that created it may have been killed
        before its sync. Its ancestors need no sync, because a directory is only created once its
        parent is durable.
        """
        if folder.is_dir():
            # If the parent directory is unreadable, another user most likely created this
            # directory.
            with suppress(PermissionError):
                self.sync_folder(folder.parent)
            return
        self.make_folder(folder.parent)
        folder.mkdir(exist_ok=True)
        self.sync_folder(folder.parent)

    def create(self, path: Path, size: int) -> None:
        """Create a durable file of `size` zeros, which appears under its name only when complete.

        The zeros are written explicitly, since later syncs are cheapest if the file's blocks and
        size do not change.
        """
        unfinished = path.with_suffix(".unfinished")
        try:
            with io.FileIO(unfinished, "w", opener=_private) as file:
                for start in range(0, size, len(_ZEROS)):
                    self.write(file, _ZEROS[: size - start], start)
                self.settle(file)
        except OSError:
            unfinished.unlink(missing_ok=True)
            raise
        self.rename(unfinished, path)
        self.sync_folder(path.parent)

    def put(self, path: Path, content: bytes) -> None:
        """Write and sync a file with this content. Its name is durable only after `sync_folder`."""
        try:
            with io.FileIO(path, "w", opener=_private) as file:
                self.write(file, content, 0)
                self.settle(file)
        except OSError:
            path.unlink(missing_ok=True)
            raise

    def settle(self, file: io.FileIO) -> None:
        """Sync a file together with its metadata, as is needed after the file has grown."""
        if sys.platform == "darwin":
            self.sync(file)
        else:
            os.fsync(file.fileno())

    def rename(self, path: Path, to: Path) -> None:
        """Rename a file, replacing any file at `to`. The change is durable after `sync_folder`."""
        path.replace(to)

    def remove(self, path: Path) -> None:
        """Remove a file if it exists. The removal is durable after `sync_folder`."""
        path.unlink(missing_ok=True)

    def extend(self, path: Path, size: int) -> None:
        """Durably extend an existing file to `size` bytes by appending zeros."""
        with io.FileIO(path, "r+") as file:
            start = file.seek(0, io.SEEK_END)
            if start < size:
                self.write(file, bytes(size - start), start)
            os.fsync(file.fileno())

    def lock(self, file: io.FileIO) -> bool:
        """Lock the file for this process, or return False if another process holds the lock."""
        if fcntl is None:
            return True
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        return True
