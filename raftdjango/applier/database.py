"""The applier's own connection to the replicated database's file."""

from __future__ import annotations

import os
import sqlite3
import time
from contextlib import closing
from typing import TYPE_CHECKING

from django.db.backends.sqlite3._functions import (  # type: ignore[import-untyped]
    register as register_django_functions,
)

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

STATEMENTS_CACHED = 512
OPEN_S = 30.0
"""How long a new connection waits for the file.  The first connection after a crash has it to itself while it
recovers SQLite's write-ahead log, and so has the last one while it closes."""
WAL_KEPT_BYTES = 64 * 1024 * 1024
"""Of SQLite's write-ahead log, when it begins anew."""
COPY_STEP_PAGES = 256
"""Copied at once while others write."""
COPY_PAUSE_S = 0.01
"""Between two such steps: with pages of 4 KiB, some 60 to 80 MiB are copied in a second."""


def open_database(
    path: Path | str, *, for_applier: bool = True, timeout_s: float = 0.0
) -> sqlite3.Connection:
    """Connect as the applier does: raw values, no implicit transactions, WAL.

    With `for_applier=False` the connection can only read.  `timeout_s` is SQLite's own patience
    with the write lock; the applier has its own (see `Applier`).
    """
    connection = sqlite3.connect(
        str(path),
        timeout=max(timeout_s, OPEN_S),
        isolation_level=None,
        check_same_thread=False,
        cached_statements=STATEMENTS_CACHED,
    )
    # CHECK constraints, generated columns and expression indexes may call Django's functions.
    register_django_functions(connection)
    connection.execute("PRAGMA foreign_keys = ON")
    connection.execute("PRAGMA legacy_alter_table = OFF")
    if not for_applier:
        connection.execute("PRAGMA query_only = ON")
        return connection
    connection.execute("PRAGMA journal_mode = WAL")
    # The Raft log is what is durable: after a power cut it replays what this database lost.
    connection.execute("PRAGMA synchronous = NORMAL")
    connection.execute("PRAGMA cache_size = -16384")
    # What one large entry needed is given back.
    connection.execute(f"PRAGMA journal_size_limit = {WAL_KEPT_BYTES}")
    # A connection that has read in WAL mode keeps all others from having the file to themselves.
    connection.execute("PRAGMA schema_version").fetchall()
    connection.execute(f"PRAGMA busy_timeout = {int(timeout_s * 1000)}")
    return connection


def remove_database(path: Path) -> None:
    """Remove a database file that no process uses, and what SQLite keeps beside it."""
    for end in ("", "-journal", "-wal", "-shm"):
        path.with_name(path.name + end).unlink(missing_ok=True)


def copy_database(
    source: sqlite3.Connection,
    path: Path,
    *,
    progress: Callable[[int, int], None],
    pause_s: float = COPY_PAUSE_S,
) -> None:
    """Write what `source` shows to a new file, in steps, so that others can go on.

    Within a transaction the source stands still; otherwise each write of others begins the copy anew.
    `progress` is told how many pages of how many are copied, and may raise.
    """

    def step(status: int, remaining: int, total: int) -> None:
        progress(total - remaining, total)
        if pause_s:
            # Written out all at once, the copy would hold up the log's syncs for seconds.
            os.fsync(file.fileno())
            time.sleep(pause_s)

    with closing(sqlite3.connect(path, isolation_level=None)) as target, path.open("rb") as file:
        # An unfinished copy is worthless, so it needs no journal.
        target.execute("PRAGMA journal_mode = OFF")
        target.execute("PRAGMA synchronous = OFF")
        source.backup(target, pages=COPY_STEP_PAGES, progress=step)
