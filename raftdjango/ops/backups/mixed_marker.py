"""Marks a directory in which `backup --all` has replaced only some of an earlier backup's files.

Each file in such a directory is valid. Files from before release 0.7 do not record their runs, so
nothing else would stop a restore from combining them with the new files.
"""

from __future__ import annotations

import os
from contextlib import contextmanager
from typing import TYPE_CHECKING

from raftdjango.fileio import durable
from raftdjango.ops.backups.paths import database_backup_path
from raftdjango.ops.errors import OperationAborted

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

MARKER = "INCOMPLETE"


@contextmanager
def replacing_backups(directory: Path, aliases: Sequence[str]) -> Iterator[None]:
    """Keep `directory` marked unless the block succeeds or leaves the earlier files unchanged."""
    marker = directory / MARKER
    earlier_files = _identify_files(directory, aliases)
    needs_marker = len(aliases) > 1 and bool(earlier_files) and not _is_marked(directory)
    if needs_marker:
        try:
            durable.create_marker(marker)
        except OSError as error:
            raise OperationAborted(
                f"The backup could not be written: {error}. Choose another directory."
            ) from error
    try:
        yield
    except BaseException:
        if needs_marker and _identify_files(directory, aliases) == earlier_files:
            durable.remove(marker)
        raise
    durable.remove(marker)


def _is_marked(directory: Path) -> bool:
    return os.path.lexists(directory / MARKER)


def _identify_files(directory: Path, aliases: Sequence[str]) -> list[tuple[int, int]]:
    """Return the inode and modification time of each database's file, if the file exists."""
    paths = [database_backup_path(directory, alias) for alias in aliases]
    statuses = [path.stat() for path in filter(os.path.exists, paths)]
    return [(status.st_ino, status.st_mtime_ns) for status in statuses]
