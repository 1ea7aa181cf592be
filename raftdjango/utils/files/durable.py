"""File operations whose effects survive a power failure as soon as the function returns.

Use them for everything that is reported as done or relied on after a restart. Consecutive calls
reach the disk in order. They wait for the disk, so keep them off the write path. For files that may
be lost, see `unsynced.py`.

A function that finds its work already done still syncs, because the process that did the work may
have been killed before its own sync.
"""

from __future__ import annotations

import errno
import io
import os
import shutil
import stat
import sys
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, TYPE_CHECKING

from raftdjango.utils.files import unsynced
from raftdjango.utils.files.modes import PRIVATE_MODE

if TYPE_CHECKING:
    from collections.abc import Iterator

SYNC_BYTES = 16 * 1024 * 1024
_UNSUPPORTED_ERRNOS = {errno.EINVAL, errno.EBADF, errno.ENOTSUP, errno.ENOSYS, errno.EROFS}


class IncrementalFlusher:
    """Flushes a large file to disk incrementally while it is being written sequentially.

    Flushing the whole file at once would delay the Raft log's fsync calls on the same disk by
    several seconds.
    """

    def __init__(self) -> None:
        self._writeback_offset = 0
        self._synced_offset = 0

    def flush(self, descriptor: int) -> None:
        """Start writeback of newly appended data, and call fsync once every `SYNC_BYTES`."""
        size = os.fstat(descriptor).st_size
        if size >= self._synced_offset + SYNC_BYTES:
            os.fsync(descriptor)
            self._synced_offset = size
        elif size > self._writeback_offset and hasattr(os, "posix_fadvise"):
            # On Linux, POSIX_FADV_DONTNEED starts writeback without blocking. The pages stay in the
            # cache because they are still dirty.
            with suppress(OSError):
                os.posix_fadvise(descriptor, self._writeback_offset, 0, os.POSIX_FADV_DONTNEED)
        self._writeback_offset = size


@contextmanager
def replacing(path: Path, temporary_path: Path) -> Iterator[Path]:
    """Yield `temporary_path` for writing, and atomically rename it to `path` after the block.

    The temporary file is deleted on failure. Readers see either the complete old file or the
    complete new file, even if this process is killed.
    """
    try:
        yield temporary_path
        sync_file(temporary_path)
        temporary_path.replace(path)
    except BaseException:
        temporary_path.unlink(missing_ok=True)
        raise
    sync_directory(path.parent)


def write_atomically(path: Path, content: str | bytes) -> None:
    """Atomically replace a small file. The new file is accessible only to its owner."""
    with (
        replacing(path, path.with_suffix(".new")) as temporary_path,
        unsynced.open_file(temporary_path, "wb") as file,
    ):
        file.write(content.encode() if isinstance(content, str) else content)


def create_file(path: Path, content: bytes, permissions: int = PRIVATE_MODE) -> None:
    """Atomically create a small file. Raise `FileExistsError` instead of replacing a file."""
    temporary_path = path.with_name(f".{path.name}.new")
    unsynced.remove(temporary_path)
    try:
        with unsynced.open_file(temporary_path, "xb", permissions) as file:
            file.write(content)
        sync_file(temporary_path)
        rename_exclusively(temporary_path, path)
    finally:
        unsynced.remove(temporary_path)


def create_marker(path: Path) -> None:
    """Create an empty file unless the file exists."""
    path.touch()
    sync_directory(path.parent)


def make_directory(directory: Path, mode: int = 0o700, *, parents: bool = False) -> None:
    """Create a directory unless it exists. As with `mkdir -p`, parents get the default mode."""
    if parents and not directory.parent.is_dir():
        make_directory(directory.parent, 0o777, parents=True)
    directory.mkdir(mode, exist_ok=True)
    # If the parent is unreadable, another user most likely created the directory.
    with suppress(PermissionError):
        sync_directory(directory.parent)


def link(path: Path, destination: Path) -> None:
    """Create a hard link to a file whose contents are already synced."""
    os.link(path, destination)
    sync_directory(destination.parent)


def link_or_copy(path: Path, destination: Path) -> None:
    """Sync a file and give it a second name, or copy it if hard links are not supported."""
    sync_file(path)
    try:
        os.link(path, destination)
    except FileExistsError:
        if not destination.samefile(path):
            raise
    except OSError:
        _copy_file(str(path), str(destination))
    sync_directory(destination.parent)


def rename(path: Path, destination: Path) -> None:
    """Rename a file or directory, replacing any file at `destination`. Contents are not synced."""
    path.replace(destination)
    sync_directory(destination.parent)
    if path.parent != destination.parent:
        sync_directory(path.parent)


def rename_exclusively(path: Path, destination: Path) -> None:
    """Rename a synced file within its directory. Raise `FileExistsError` if the name is taken."""
    try:
        # Unlike a rename, creating a hard link never overwrites an existing file.
        destination.hardlink_to(path)
    except OSError:
        if os.path.lexists(destination):
            raise FileExistsError(
                errno.EEXIST, os.strerror(errno.EEXIST), str(destination)
            ) from None
        path.rename(destination)  # The file system does not support hard links.
    remove(path)


def move(path: Path, destination: Path) -> None:
    """Move a file, even to another file system, replacing any partial copy at `destination`."""
    shutil.move(path, destination, copy_function=_copy_file)
    sync_directory(destination.parent)
    sync_directory(path.parent)


def move_into(path: Path, directory: Path) -> None:
    """Move a file or directory into `directory`, which may be on another file system."""
    shutil.move(path, directory, copy_function=_copy_file)
    sync_directory(directory)
    sync_directory(path.parent)


def _copy_file(source: str, destination: str) -> None:
    # The copy must be durable before `shutil.move()` deletes the original.
    path = Path(shutil.copy2(source, destination))
    sync_file(path)
    sync_directory(path.parent)


def remove(path: Path) -> None:
    """Delete a file if it exists."""
    path.unlink(missing_ok=True)
    with suppress(FileNotFoundError):
        sync_directory(path.parent)


def remove_tree(directory: Path) -> None:
    """Delete a directory and its contents. An interruption can leave some of the contents."""
    shutil.rmtree(directory)
    sync_directory(directory.parent)


def sync_file(path: Path) -> None:
    """Flush a file's contents to disk.

    The file must not be open in any SQLite connection of this process, because closing the
    descriptor would release SQLite's locks.
    """
    _sync(path, os.O_RDWR if sys.platform == "win32" else os.O_RDONLY)


def sync_stream(stream: IO[bytes]) -> None:
    """Flush an open stream, and sync it if it is a file rather than a pipe or a terminal."""
    stream.flush()
    with suppress(io.UnsupportedOperation):  # An in-memory stream has no descriptor.
        if stat.S_ISREG(os.fstat(stream.fileno()).st_mode):
            os.fsync(stream.fileno())


def sync_with_parents(path: Path) -> None:
    """Make a file that another library wrote durable, with any directories created for it."""
    sync_file(path)
    for directory in path.resolve().parents:
        with suppress(PermissionError):
            sync_directory(directory)
        if os.path.ismount(directory):
            break


def sync_directory(directory: Path) -> None:
    """Flush a directory to disk, so that creations, renames and deletions in it are durable."""
    if sys.platform == "win32":  # Windows cannot open a directory.
        return
    try:
        _sync(directory, os.O_RDONLY | os.O_DIRECTORY)
    except OSError as error:
        # Some network and read-only file systems do not support syncing a directory.
        if error.errno not in _UNSUPPORTED_ERRNOS:
            raise


def sync_database(path: Path) -> None:
    """Make all transactions committed so far durable. Concurrent commits are allowed.

    Syncing the write-ahead log is sufficient, because a checkpoint syncs the pages that it copies
    to the database file. The database file itself must not be opened here, because closing it would
    release SQLite's locks.
    """
    # If the path is a symbolic link, SQLite keeps the write-ahead log next to the link's target.
    path = path.resolve()
    _sync(path.with_name(path.name + "-wal"), os.O_RDWR)
    sync_directory(path.parent)


def _sync(path: Path, flags: int) -> None:
    descriptor = os.open(path, flags)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
