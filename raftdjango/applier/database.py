"""Opens, copies and removes a replicated database's file."""

from __future__ import annotations

import sqlite3
from contextlib import closing, contextmanager
from typing import TYPE_CHECKING

from django.db.backends.sqlite3 import base as django_sqlite3

from raftdjango.applier.regexp import regexp
from raftdjango.fileio.durable import Pacer
from raftdjango.fileio.modes import create_private

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from raftdjango.fileio.progress import Progress

STATEMENTS_CACHED = 512
OPEN_S = 30.0
"""How long a new connection waits for the file.

The first connection after a crash locks the file while it recovers SQLite's write-ahead log, and
the last connection locks it while it closes.
"""
WAL_KEPT_BYTES = 64 * 1024 * 1024
"""The size to which SQLite truncates its write-ahead log when it restarts it."""
VALUE_BYTES_MAX = 1_000_000_000
"""SQLite's default limit for a value or row. Some builds allow more, but verdicts must not differ."""
COPY_STEP_PAGES = 256
"""The number of pages that SQLite copies in one step."""


def open_database(
    path: Path | str, *, for_applier: bool = True, timeout_s: float = 0.0
) -> sqlite3.Connection:
    """Return a connection in WAL mode, without converters or implicit transactions.

    With `for_applier=False` the connection is read-only. `timeout_s` is SQLite's busy timeout. The
    applier leaves it at 0 and waits in `SqliteWriteLock`.
    """
    if path != ":memory:":
        create_private(path)
    connection = sqlite3.connect(
        str(path),
        timeout=max(timeout_s, OPEN_S),
        isolation_level=None,
        check_same_thread=False,
        cached_statements=STATEMENTS_CACHED,
    )
    register_functions(connection)
    connection.execute("PRAGMA foreign_keys = ON")
    connection.execute("PRAGMA legacy_alter_table = OFF")
    if not for_applier:
        connection.execute("PRAGMA query_only = ON")
        return connection
    connection.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, VALUE_BYTES_MAX)
    connection.execute("PRAGMA journal_mode = WAL")
    # The Raft log is durable, and after a power cut it restores what the database has lost.
    connection.execute("PRAGMA synchronous = NORMAL")
    connection.execute("PRAGMA cache_size = -16384")
    # Give back the disk space that one large entry needed.
    connection.execute(f"PRAGMA journal_size_limit = {WAL_KEPT_BYTES}")
    # After this first read, no other connection can lock the file exclusively.
    connection.execute("PRAGMA schema_version").fetchall()
    connection.execute(f"PRAGMA busy_timeout = {int(timeout_s * 1000)}")
    return connection


def register_functions(connection: sqlite3.Connection) -> None:
    """Add Django's functions, which CHECK constraints, generated columns and indexes may call."""
    django_sqlite3.register_functions(connection)  # type: ignore[attr-defined]
    connection.create_function("regexp", 2, regexp, deterministic=True)


def open_snapshot(path: Path | str) -> sqlite3.Connection:
    """Return a read-only connection that shows the database as it is now, until it is closed."""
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
    # BEGIN alone holds nothing. The first read decides what the transaction shows.
    connection.execute("PRAGMA main.schema_version").fetchall()


@contextmanager
def editing_copy(path: Path) -> Iterator[sqlite3.Connection]:
    """Yield a connection that may change a copy, and does not enforce its foreign keys.

    WAL mode is switched off, so that the copy is one file without a `-wal` beside it.
    """
    with closing(open_database(path, for_applier=False)) as copy:
        copy.execute("PRAGMA query_only = OFF")
        copy.execute("PRAGMA journal_mode = DELETE")
        copy.execute("PRAGMA foreign_keys = OFF")
        yield copy


def remove_database(path: Path) -> None:
    """Delete a database file that no process has open, with SQLite's files beside it."""
    for end in ("", "-journal", "-wal", "-shm"):
        path.with_name(path.name + end).unlink(missing_ok=True)


def copy_database(source: sqlite3.Connection, path: Path, *, progress: Progress) -> None:
    """Copy the database of `source` to a new file, in steps, so that writers can go on.

    The copy shows what the transaction of `source` shows. If there is none, one is begun and left
    open, since every write of another connection would restart the copy. `progress` counts pages.
    """

    def step(status: int, remaining: int, total: int) -> None:
        progress(total - remaining, total)
        pacer.keep_up(file.fileno())

    pacer = Pacer()
    _begin_reading(source)
    create_private(path)
    with closing(sqlite3.connect(path, isolation_level=None)) as target, path.open("rb") as file:
        # An unfinished copy is worthless, so it needs no journal.
        target.execute("PRAGMA journal_mode = OFF")
        target.execute("PRAGMA synchronous = OFF")
        source.backup(target, pages=COPY_STEP_PAGES, progress=step)
