"""Chooses the directory for SQLite's temporary files."""

from __future__ import annotations

import os
import sqlite3
from contextlib import closing
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pathlib import Path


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
