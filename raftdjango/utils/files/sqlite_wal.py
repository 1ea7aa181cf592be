"""Limits a write-ahead log, and makes it harmless if SQLite keeps it, as Apple's build does.

Most builds delete the `-wal` and `-shm` files when the last connection closes or leaves WAL mode.
With `SQLITE_FCNTL_PERSIST_WAL`, which Python cannot turn off, both files stay. If the `-wal` file
still had its pages, SQLite would apply them to any database that later had the same name.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.utils.files import unsynced

if TYPE_CHECKING:
    import sqlite3
    from pathlib import Path

WAL_SIZE_LIMIT_BYTES = 64 * 1024 * 1024
"""Size to which SQLite truncates the write-ahead log when the log is restarted."""
_HEADER_BYTES = 32
_SALTS = slice(16, 24)


def limit_wal_size(connection: sqlite3.Connection) -> None:
    """Make SQLite shrink a large write-ahead log, and empty a log that it keeps after closing."""
    connection.execute(f"PRAGMA journal_size_limit = {WAL_SIZE_LIMIT_BYTES}").fetchall()


def size_with_wal(database: Path) -> int:
    """Return the bytes in a database's file and its write-ahead log.

    Until its first checkpoint, a new database has all of its tables in the log. A log beyond the
    size limit is about to be truncated, so the excess is not counted.
    """
    database = database.resolve()
    try:
        wal_bytes = database.with_name(f"{database.name}-wal").stat().st_size
    except FileNotFoundError:
        wal_bytes = 0
    return database.stat().st_size + min(wal_bytes, WAL_SIZE_LIMIT_BYTES)


def read_wal_salts(wal: Path) -> bytes | None:
    """Return the bytes that change whenever SQLite restarts a log, or None if the log is empty.

    See https://sqlite.org/fileformat2.html#walformat. Closing the file releases none of this
    process's locks, because SQLite holds no locks on it.
    """
    with wal.open("rb", buffering=0) as file:
        return file.read(_HEADER_BYTES)[_SALTS] or None


def leave_wal_mode(connection: sqlite3.Connection, path: Path) -> None:
    """Turn the database at `path` into a single file. No other process may use the database.

    Unlike closing the connection, this raises an error if SQLite cannot checkpoint the entire log.
    """
    limit_wal_size(connection)
    if connection.execute("PRAGMA journal_mode = DELETE").fetchall() == [("delete",)]:
        for suffix in ("-wal", "-shm"):
            unsynced.remove(path.with_name(path.name + suffix))
