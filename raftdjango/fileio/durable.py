"""Writes files so that they survive a power cut."""

from __future__ import annotations

import os
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

from raftdjango.fileio.modes import private

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

SYNC_BYTES = 16 * 1024 * 1024


class Pacer:
    """Has the disk keep up with a large file that is being written, from its beginning to its end.

    If all of it were flushed at once, the log's syncs on the same disk would wait for seconds.
    """

    def __init__(self) -> None:
        self._flushing = self._synced = 0

    def keep_up(self, descriptor: int) -> None:
        """Begin to flush what the file has gained, and wait for the disk now and then."""
        size = os.fstat(descriptor).st_size
        if size >= self._synced + SYNC_BYTES:
            os.fsync(descriptor)
            self._synced = size
        elif size > self._flushing and hasattr(os, "posix_fadvise"):
            # Linux begins to write these pages, and keeps them cached since they are still dirty.
            with suppress(OSError):
                os.posix_fadvise(descriptor, self._flushing, 0, os.POSIX_FADV_DONTNEED)
        self._flushing = size


@contextmanager
def replacing(path: Path, part: Path, *, sync: bool = True) -> Iterator[Path]:
    """Yield `part` for the block to write, and then rename it to `path`. If that fails, delete it.

    So a reader finds all of the old content or all of the new, even if this process is killed.
    Without `sync`, a power cut may leave neither.
    """
    try:
        yield part
        if sync:
            sync_file(part)
        part.replace(path)
    except BaseException:
        part.unlink(missing_ok=True)
        raise
    if sync:
        sync_directory(path.parent)


def write_atomically(path: Path, content: str | bytes, *, sync: bool = True) -> None:
    """Replace a small file by a private one, as `replacing()` does."""
    with (
        replacing(path, path.with_suffix(".new"), sync=sync) as part,
        open(part, "wb", opener=private) as file,
    ):
        file.write(content.encode() if isinstance(content, str) else content)


def sync_file(path: Path) -> None:
    """Make the content of a file durable. No connection of this process may have it open."""
    _sync(path, os.O_RDONLY)


def sync_directory(directory: Path) -> None:
    """Make the creation and renaming of files in `folder` durable."""
    _sync(directory, os.O_RDONLY | os.O_DIRECTORY)


def sync_database(path: Path) -> None:
    """Make all that is committed to the database so far durable, even while others commit more.

    It is enough to sync SQLite's write-ahead log, since a checkpoint syncs what it moves into the
    database file. That file must not be opened here: closing it would release SQLite's locks on it.
    """
    # SQLite keeps its write-ahead log beside the real file, not beside a symbolic link.
    path = path.resolve()
    _sync(path.with_name(path.name + "-wal"), os.O_RDWR)
    sync_directory(path.parent)


def _sync(path: Path, flags: int) -> None:
    descriptor = os.open(path, flags)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
