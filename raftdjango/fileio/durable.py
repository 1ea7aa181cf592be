"""Helpers for writing files durably, so that they survive a power failure."""

from __future__ import annotations

import os
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

from raftdjango.fileio.modes import private_opener

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

SYNC_BYTES = 16 * 1024 * 1024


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
def replacing(path: Path, temporary_path: Path, *, sync: bool = True) -> Iterator[Path]:
    """Yield `temporary_path` for writing, and atomically rename it to `path` after the block.

    The temporary file is deleted on failure. Readers see either the complete old file or the
    complete new file, even if this process is killed. If `sync` is false, a power failure may lose
    both versions.
    """
    try:
        yield temporary_path
        if sync:
            sync_file(temporary_path)
        temporary_path.replace(path)
    except BaseException:
        temporary_path.unlink(missing_ok=True)
        raise
    if sync:
        sync_directory(path.parent)


def write_atomically(path: Path, content: str | bytes, *, sync: bool = True) -> None:
    """Atomically replace a small file. The new file is accessible only to its owner."""
    with (
        replacing(path, path.with_suffix(".new"), sync=sync) as temporary_path,
        open(temporary_path, "wb", opener=private_opener) as file,
    ):
        file.write(content.encode() if isinstance(content, str) else content)


def sync_file(path: Path) -> None:
    """Flush a file's contents to disk.

    The file must not be open in any SQLite connection of this process, because closing the
    descriptor would release SQLite's locks.
    """
    _sync(path, os.O_RDONLY)


def sync_directory(directory: Path) -> None:
    """Flush a directory to disk, so that newly created and renamed files in it are durable."""
    _sync(directory, os.O_RDONLY | os.O_DIRECTORY)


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
