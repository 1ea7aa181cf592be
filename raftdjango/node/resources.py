"""Manages the raftnode's temporary disk space and file descriptors.

Identically configured machines would all run out of these resources while applying the same entry,
so replication offers no protection against a shortage.
"""

from __future__ import annotations

import os
import sqlite3
from contextlib import closing, suppress
from typing import TYPE_CHECKING

from raftdjango.fileio.unix import IS_UNIX

if IS_UNIX:  # raftctl also imports this file on Windows, which has no `resource` module.
    import resource

if TYPE_CHECKING:
    from pathlib import Path

OPEN_FILES_TARGET = 65_536
OPEN_FILES_RESERVED = 128
"""Number of file descriptors that are reserved for the log, the database and the peers, and that
application connections must not use.
"""
OPEN_FILES_RESERVED_FROM_HTTP = 64
"""Number of file descriptors that HTTP connections must not use. This reserve is smaller because
peers also connect over HTTP.
"""


def set_sqlite_temp_directory(directory: Path) -> None:
    """Make SQLite create its temporary files in a directory whose free space the node monitors.

    An entry that changes more than 64 KiB needs a temporary file, and a container may not have a
    writable `/tmp`. A usable `SQLITE_TMPDIR` takes precedence. Call this function before other
    threads use SQLite.
    """
    configured = os.environ.get("SQLITE_TMPDIR")
    if configured and os.access(configured, os.W_OK | os.X_OK):
        return
    # Use the PRAGMA, because SQLite reads `SQLITE_TMPDIR` only once, when `sqlite3` is imported.
    literal = str(directory.absolute()).replace("'", "''")
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.execute(f"PRAGMA temp_store_directory = '{literal}'")


def raise_open_files_limit() -> None:
    """Raise the soft limit on open files, which is only 1,024 by default under systemd."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    target = OPEN_FILES_TARGET if hard == resource.RLIM_INFINITY else min(hard, OPEN_FILES_TARGET)
    if soft != resource.RLIM_INFINITY and soft < target:
        with suppress(ValueError, OSError):  # On macOS, the real maximum is below the hard limit.
            resource.setrlimit(resource.RLIMIT_NOFILE, (target, hard))


def is_descriptor_reserved(descriptor: int, reserved: int = OPEN_FILES_RESERVED) -> bool:
    """Return whether a new connection uses a file descriptor that is reserved for the node.

    The operating system always allocates the lowest free descriptor, so all lower descriptors are
    in use.
    """
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return soft != resource.RLIM_INFINITY and descriptor >= soft - reserved
