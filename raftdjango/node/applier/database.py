"""Opens, copies and removes a replicated database's file."""

from __future__ import annotations

import sqlite3
from contextlib import closing, contextmanager
from typing import TYPE_CHECKING

from django.db.backends.sqlite3 import base as django_sqlite3

from raftdjango.formats.sql.pinning import Pinning
from raftdjango.node.applier.regexp import regexp
from raftdjango.utils.files import unsynced
from raftdjango.utils.files.durable import IncrementalFlusher
from raftdjango.utils.files.modes import create_private
from raftdjango.utils.files.sqlite_wal import leave_wal_mode, limit_wal_size

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from raftdjango.utils.files.progress import ProgressCallback

CACHED_STATEMENTS_MAX = 512
CACHE_KIB = 16 * 1024
"""Size of the applier's page cache. A larger transaction writes pages to the log before COMMIT."""
OPEN_TIMEOUT_S = 30.0
"""Busy timeout that applies while a connection is being opened.

SQLite locks the file while it recovers the write-ahead log after a crash, and while it closes the
last connection to the database.
"""
VALUE_BYTES_MAX = 1_000_000_000
"""Maximum size of a value or row.

This is SQLite's default. Some builds allow more, so the limit is set explicitly to get the same
apply results on all nodes.
"""
COPY_STEP_PAGES = 256
"""Number of pages that SQLite's backup API copies in one step."""


def open_database(
    path: Path | str, *, for_applier: bool = True, timeout_s: float = 0.0
) -> sqlite3.Connection:
    """Return a connection in WAL mode, without converters or implicit transactions.

    With `for_applier=False`, the connection is read-only. `timeout_s` is SQLite's busy timeout. The
    applier leaves it at 0 because `SqliteWriteLock` does its own waiting.
    """
    if path != ":memory:":
        create_private(path)
    connection = sqlite3.connect(
        str(path),
        timeout=max(timeout_s, OPEN_TIMEOUT_S),
        isolation_level=None,
        check_same_thread=False,
        cached_statements=CACHED_STATEMENTS_MAX,
    )
    try:
        _configure(connection, for_applier=for_applier, timeout_s=timeout_s)
    except BaseException:
        connection.close()
        raise
    return connection


def _configure(connection: sqlite3.Connection, *, for_applier: bool, timeout_s: float) -> None:
    register_functions(connection)
    # Triggers whose rows are replicated must not fire, even in a copy that is being edited.
    Pinning(connection).override_strftime()
    connection.execute("PRAGMA foreign_keys = ON")
    connection.execute("PRAGMA legacy_alter_table = OFF")
    limit_wal_size(connection)
    if not for_applier:
        connection.execute("PRAGMA query_only = ON")
        return
    connection.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, VALUE_BYTES_MAX)
    connection.execute("PRAGMA journal_mode = WAL")
    # Commits need not be synced to disk. After a power failure, any lost transactions are reapplied
    # from the Raft log, which is durable.
    connection.execute("PRAGMA synchronous = NORMAL")
    # Overwrite deleted rows with zeros. Only some builds of SQLite do that by default.
    connection.execute("PRAGMA secure_delete = ON").fetchall()
    connection.execute(f"PRAGMA cache_size = -{CACHE_KIB}")
    # Perform an initial read, which prevents other connections from locking the file exclusively.
    connection.execute("PRAGMA schema_version").fetchall()
    connection.execute(f"PRAGMA busy_timeout = {int(timeout_s * 1000)}")


def register_functions(connection: sqlite3.Connection) -> None:
    """Register Django's SQL functions, which constraints, generated columns and indexes may use."""
    django_sqlite3.register_functions(connection)  # type: ignore[attr-defined]
    connection.create_function("regexp", 2, regexp, deterministic=True)


def open_snapshot(path: Path | str) -> sqlite3.Connection:
    """Return a read-only connection that sees a fixed snapshot until it is closed."""
    connection = open_database(path, for_applier=False)
    try:
        _begin_reading(connection)
    except BaseException:
        connection.close()
        raise
    return connection


def _begin_reading(connection: sqlite3.Connection) -> None:
    if not connection.in_transaction:
        connection.execute("BEGIN")
    # SQLite acquires the snapshot at the transaction's first read, not at BEGIN.
    connection.execute("PRAGMA main.schema_version").fetchall()


@contextmanager
def open_for_editing(path: Path) -> Iterator[sqlite3.Connection]:
    """Yield a writable connection to a copy of the database, with foreign key checks off.

    WAL mode is disabled so that the copy is a single file, without a separate `-wal` file.
    """
    with closing(open_database(path, for_applier=False)) as copy:
        copy.execute("PRAGMA query_only = OFF")
        leave_wal_mode(copy, path)
        copy.execute("PRAGMA foreign_keys = OFF")
        yield copy


def remove_database(path: Path) -> None:
    """Delete a database and its journal files without syncing. No process may have it open."""
    for suffix in ("", "-journal", "-wal", "-shm"):
        unsynced.remove(path.with_name(path.name + suffix))


def copy_database(source: sqlite3.Connection, path: Path, *, progress: ProgressCallback) -> None:
    """Copy the database of `source` to a new file, in steps, without blocking writers.

    The copy contains the snapshot of the transaction that is open on `source`. If there is no
    transaction, this function begins one and leaves it open, because SQLite would otherwise restart
    the copy after every write by another connection. Progress is reported in pages.
    """

    def after_step(status: int, remaining: int, total: int) -> None:
        progress(total - remaining, total)
        flusher.flush(file.fileno())

    flusher = IncrementalFlusher()
    _begin_reading(source)
    create_private(path)
    with closing(sqlite3.connect(path, isolation_level=None)) as target, path.open("rb") as file:
        # The copy needs no journal file, because an incomplete copy is never used. SQLite ignores
        # OFF in defensive mode, and MEMORY costs nothing, because new pages are not journaled.
        target.execute("PRAGMA journal_mode = MEMORY")
        target.execute("PRAGMA synchronous = OFF")
        source.backup(target, pages=COPY_STEP_PAGES, progress=after_step)
