"""Allows only one raftnode to use a database file, even among nodes with different `DATA_DIR`s.

The lock is taken on a file `.NAME.lock` beside the real database, and that file names its holder.
The database itself cannot be locked: healing replaces that file, and closing a descriptor of it
would release SQLite's locks. The leading dot protects the lock file if somebody deletes `NAME*`.

Two hard links to one database therefore count as two files. Rejecting every file with a second
link would also stop a node whose file is merely linked into a file system snapshot.
"""

from __future__ import annotations

import json
import os
import time
from contextlib import suppress
from typing import TYPE_CHECKING

from raftdjango.data_dir.errors import StartupError
from raftdjango.data_dir.on_demand_files import POLL_S, FileLock, is_locked

if TYPE_CHECKING:
    from pathlib import Path


class DatabaseTaken(StartupError):
    """Another node, or a command of one, uses a database file."""


class DatabaseLock:
    """The lock on one database file. Its file exists only while it is held, or after a crash."""

    def __init__(self, database: Path, node_id: str, data_dir: Path) -> None:
        """Take the lock, or raise `DatabaseTaken`."""
        self._path = lock_path(database)
        while not self._take():
            if is_locked(self._path):
                raise _taken(database, _holder(database))
            time.sleep(POLL_S)  # Another process was only looking.
        holder = {"node": node_id, "process": os.getpid(), "dir": str(data_dir)}
        with suppress(OSError):  # On a full disk the holder has no name.
            os.ftruncate(self._lock.descriptor, 0)
            os.pwrite(self._lock.descriptor, json.dumps(holder).encode(), 0)

    def release(self) -> None:
        """Release the lock."""
        with suppress(OSError):
            if self._is_in_place():
                self._path.unlink()
        self._lock.release()

    def _take(self) -> bool:
        if (lock := FileLock.take(self._path)) is None:
            return False
        self._lock = lock
        # The last holder may have deleted the file after it was opened here.
        if not (is_taken := self._is_in_place()):
            lock.release()
        return is_taken

    def _is_in_place(self) -> bool:
        try:
            return os.path.samestat(os.fstat(self._lock.descriptor), self._path.stat())
        except FileNotFoundError:
            return False


def lock_path(database: Path) -> Path:
    """Return the file whose lock stands for the database."""
    database = database.resolve()
    return database.with_name(f".{database.name}.lock")


def check_not_taken(database: Path, data_dir: Path) -> None:
    """Raise `DatabaseTaken` if a node of another `DATA_DIR` has the lock. This writes nothing.

    It comes before the checks of the file's content, whose advice would harm that node.
    """
    with suppress(OSError):  # `check_rights` has the words for it.
        holder = _holder(database)
        if holder and holder.get("dir") != str(data_dir) and is_locked(lock_path(database)):
            raise _taken(database, _holder(database))


def _holder(database: Path) -> dict[str, object]:
    try:
        return dict(json.loads(lock_path(database).read_bytes()))
    except (OSError, ValueError, TypeError):
        return {}


def _taken(database: Path, holder: dict[str, object]) -> DatabaseTaken:
    real = database.resolve()
    name = f"{database}, which is {real}" if real != database else database
    who = f" (process {holder.get('process')}, DATA_DIR {holder.get('dir')})" if holder else ""
    return DatabaseTaken(
        f"{holder.get('node', 'Another raftnode')} is using this file: {name}{who}. Leave it "
        "where it is. Each node needs a file of its own for each database: give this one another "
        "NAME in DATABASES, in a folder of its own."
    )
