"""The scratch directory that the backup and restore commands share."""

from __future__ import annotations

from contextlib import ExitStack, contextmanager, suppress
from typing import TYPE_CHECKING

from raftdjango.conf import database_path, replicated_aliases
from raftdjango.ops.backups.full_disk import reporting_full_disk
from raftdjango.utils.files.scratch import locked_directory, remove_leftovers
from raftdjango.utils.files.temporary import temporary_directory

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path


@contextmanager
def scratch_directory() -> Iterator[Path]:
    """Yield a private temporary directory for large files, by default on the data disk.

    Code that writes there must use `checking_space()` or `check_space()` to leave room for the
    databases. If this process is killed, the next call deletes the directory.
    """
    remove_leftovers()
    # Most operations need two copies at once, such as a backup and the download that verifies it.
    parent = temporary_directory(2 * _largest_database_bytes())
    with ExitStack() as cleanup:
        with reporting_full_disk(parent):
            directory = cleanup.enter_context(locked_directory(parent))
        yield directory


def _largest_database_bytes() -> int:
    largest = 0
    for alias in replicated_aliases():
        with suppress(OSError):
            largest = max(largest, database_path(alias).stat().st_size)
    return largest
