"""Ensures that only one raftnode uses a database file, even if the nodes' `DATA_DIR`s differ.

The lock is held on a separate file, `.NAME.lock`, which is next to the database and identifies the
lock holder. Symbolic links are resolved first. The database file itself cannot be locked, because
healing replaces the file and because closing any of its descriptors would release SQLite's locks.
The leading dot keeps the lock file from being deleted by a command such as `rm NAME*`.

Two hard links to the same database are therefore treated as different files. Rejecting all files
with multiple links is not an option, because that would also stop a node whose database is merely
linked into a file system snapshot.
"""

from __future__ import annotations

import json
import os
import time
from contextlib import suppress
from typing import TYPE_CHECKING

from raftdjango.formats.data_dir.errors import StartupError
from raftdjango.formats.data_dir.on_demand_files import POLL_INTERVAL_S, FileLock, is_locked
from raftdjango.utils.files import unsynced

if TYPE_CHECKING:
    from pathlib import Path


class DatabaseInUse(StartupError):
    """Raised when a database file is locked by another node's raftnode or management command."""


class DatabaseLock:
    """An exclusive lock on a database file.

    The lock file is deleted on release, so it exists only while the lock is held or after a crash.
    """

    def __init__(self, database: Path, node_id: str, data_dir: Path) -> None:
        """Acquire the lock, or raise `DatabaseInUse`."""
        self._path = lock_path(database)
        while not self._try_acquire():
            if is_locked(self._path):
                raise _in_use_error(database, _read_holder(database))
            # The conflict was transient. For example, another process was testing the lock.
            time.sleep(POLL_INTERVAL_S)
        holder = {"node": node_id, "process": os.getpid(), "dir": str(data_dir)}
        with suppress(OSError):  # If the disk is full, the lock still works without these details.
            os.ftruncate(self._lock.descriptor, 0)
            os.pwrite(self._lock.descriptor, json.dumps(holder).encode(), 0)

    def release(self) -> None:
        """Release the lock."""
        with suppress(OSError):
            if self._holds_current_file():
                unsynced.remove(self._path)
        self._lock.release()

    def _try_acquire(self) -> bool:
        lock = FileLock.try_acquire(self._path)
        if lock is None:
            return False
        self._lock = lock
        # The previous holder may have deleted the lock file after this process opened it.
        if not self._holds_current_file():
            lock.release()
            return False
        return True

    def _holds_current_file(self) -> bool:
        """Return whether the lock path still refers to the file that this object has locked."""
        try:
            return os.path.samestat(os.fstat(self._lock.descriptor), self._path.stat())
        except FileNotFoundError:
            return False


def lock_path(database: Path) -> Path:
    """Return the path of a database's lock file."""
    database = database.resolve()
    return database.with_name(f".{database.name}.lock")


def check_not_in_use(database: Path, data_dir: Path) -> None:
    """Raise `DatabaseInUse` if a node with a different `DATA_DIR` has locked the database.

    This check does not write anything. Run it before the checks of the database's contents. Those
    checks suggest repairs that would harm another node if that node is using the file.
    """
    with suppress(OSError):  # The startup permission check reports these errors more helpfully.
        holder = _read_holder(database)
        if holder and holder.get("dir") != str(data_dir) and is_locked(lock_path(database)):
            raise _in_use_error(database, _read_holder(database))


def _read_holder(database: Path) -> dict[str, object]:
    try:
        return dict(json.loads(lock_path(database).read_bytes()))
    except (OSError, ValueError, TypeError):
        return {}


def _in_use_error(database: Path, holder: dict[str, object]) -> DatabaseInUse:
    real_path = database.resolve()
    path = f"{database} (resolved to {real_path})" if real_path != database else database
    owner = holder.get("node", "another raftnode")
    details = f" (process {holder.get('process')}, DATA_DIR {holder.get('dir')})" if holder else ""
    return DatabaseInUse(
        f"The database file {path} is in use by {owner}{details}. Do not move or delete it. Each "
        "node needs its own file for each database, so change this node's NAME in DATABASES to a "
        "path in a separate directory."
    )
