"""Lets a service poll a database through one read-only connection.

A new connection has to parse the whole schema, which costs far more than a poll's query. Keeping
the connection is safe because of these rules:

* It has no transaction between reads, so it never prevents a checkpoint.
* Each read first checks that the database's paths still lead to the files that are open.
* Only services keep connections. A command may go on to repair the file, which needs exclusive
  access, or to copy it, which would release the locks of all connections in that process.
* The raftnode needs exclusive access to a database that it is about to download or whose
  write-ahead log it may have to repair, so no connection to such a database is kept.
* No connection survives a fork.

No lock is used, because a lock could deadlock a signal handler or a forked child. A thread that
finds the connection in use opens another one.
"""

from __future__ import annotations

import atexit
import os
import sqlite3
from contextlib import closing, contextmanager, suppress
from typing import TYPE_CHECKING

from raftdjango.backends.node_client.local_database import connect_read_only
from raftdjango.conf import database_path, get_settings, group_of
from raftdjango.formats.data_dir import layout
from raftdjango.formats.system_tables.errors import EnvironmentFault
from raftdjango.formats.system_tables.schema import read_state

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path


class _Reader:
    """A connection, and the files that it has open."""

    def __init__(self, path: Path) -> None:
        target = path.resolve()
        self._paths = (str(path), f"{target}-wal", f"{target}-shm")
        # If the files were identified after connecting, a replacement could go unnoticed.
        self._identities = self._identify()
        self.connection = connect_read_only(path, check_same_thread=False)
        self.is_kept = False

    def is_current(self) -> bool:
        """Return whether a new connection would open the same files."""
        return self._identities is not None and self._identities == self._identify()

    def _identify(self) -> list[tuple[int, int]] | None:
        try:
            return [(status.st_dev, status.st_ino) for status in map(os.stat, self._paths)]
        except OSError:
            return None


_idle_readers: dict[str, _Reader] = {}
"""The connections that are not in use, by alias."""
_is_keeping = False


def start_keeping() -> None:
    """Declare that this process is a service that polls."""
    global _is_keeping
    _is_keeping = True


def is_keeping() -> bool:
    """Return whether this process may keep connections between its polls."""
    return _is_keeping


def stop_keeping() -> None:
    """Close the connections, and use a new connection for each further read."""
    global _is_keeping
    _is_keeping = False
    close_idle()


@contextmanager
def reading(alias: str) -> Iterator[sqlite3.Connection]:
    """Yield a snapshot of this machine's database. A missing file reads as an empty database.

    No cursor may outlive the block, because an unfinished query keeps its snapshot.
    """
    reader = _take_reader(alias)
    if reader is None:
        with closing(sqlite3.connect(":memory:")) as empty:
            yield empty
        return
    try:
        reader.connection.execute("BEGIN")
        yield reader.connection
        reader.connection.rollback()
        reader.is_kept = reader.is_kept or _may_keep(alias, reader.connection)
    except BaseException:
        reader.connection.close()
        raise
    if not reader.is_kept or _idle_readers.setdefault(alias, reader) is not reader:
        reader.connection.close()
    elif not _is_keeping:  # Another thread has called `stop_keeping()` during this read.
        close_idle()


def _take_reader(alias: str) -> _Reader | None:
    if reader := _idle_readers.pop(alias, None):
        if reader.is_current():
            return reader
        reader.connection.close()
    path = database_path(alias)
    return _Reader(path) if path.exists() else None


def _may_keep(alias: str, connection: sqlite3.Connection) -> bool:
    if not _is_keeping:
        return False
    # Until this marker exists, `node/database/invalid_wal.py` may have to repair the log.
    marker = get_settings().group_dir(group_of(alias)) / layout.WAL_EMPTIED
    with suppress(OSError, sqlite3.Error, EnvironmentFault):
        if marker.exists():
            state = read_state(connection, any_format_version=True)
            return state is not None and state.applied_index > 0
    return False


def close_idle() -> None:
    """Close the connections that are not in use. The next read opens a new one."""
    with suppress(KeyError):
        while True:
            _idle_readers.popitem()[1].connection.close()


atexit.register(close_idle)
if hasattr(os, "register_at_fork"):
    # Another thread may finish a read between the first hook and the fork.
    os.register_at_fork(before=close_idle, after_in_child=close_idle)
