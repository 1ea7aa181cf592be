"""What a raftnode needs of its machine besides its two folders: temporary space and descriptors.

Equal machines run out of these at the same entry, so replication would not help.
"""

from __future__ import annotations

import os
import sqlite3
from contextlib import closing, suppress
from typing import TYPE_CHECKING

from raftdjango.fileio.unix import IS_UNIX

if IS_UNIX:  # Windows has no such module, but imports this one for raftctl.
    import resource

if TYPE_CHECKING:
    from pathlib import Path

OPEN_FILES_WANTED = 65_536
OPEN_FILES_RESERVED = 128
"""Workers' connections leave so many descriptors for the log, the database and the peers."""
OPEN_FILES_RESERVED_FROM_HTTP = 64
"""HTTP connections leave fewer, since those of the peers are among them."""


def keep_temporary_files_in(directory: Path) -> None:
    """Have SQLite create the temporary files of this process in a folder that the node watches.

    An entry that changes more than 64 KiB needs such a file, and a container may have no writable
    `/tmp`. An operator's `SQLITE_TMPDIR` is respected. Call this before other threads use SQLite.
    """
    chosen = os.environ.get("SQLITE_TMPDIR")
    if chosen and os.access(chosen, os.W_OK | os.X_OK):
        return
    # SQLite has read the environment when Python imported it, so only the PRAGMA still works.
    literal = str(directory.absolute()).replace("'", "''")
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.execute(f"PRAGMA temp_store_directory = '{literal}'")


def raise_open_files_limit() -> None:
    """Raise the soft limit of open files, which systemd sets to 1,024, as far as is allowed."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = OPEN_FILES_WANTED if hard == resource.RLIM_INFINITY else min(hard, OPEN_FILES_WANTED)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        with suppress(ValueError, OSError):  # macOS allows fewer than its hard limit says.
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def is_reserved(descriptor: int, reserved: int = OPEN_FILES_RESERVED) -> bool:
    """Return whether a new connection has taken one of the descriptors that the node needs itself.

    The system hands out the lowest free number, so all below this one are in use.
    """
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return soft != resource.RLIM_INFINITY and descriptor >= soft - reserved
