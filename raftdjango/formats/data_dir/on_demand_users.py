"""Tracks the processes that use an on-demand raftnode, so that the node never outlives them.

Developers copy and overwrite a SQLite file as soon as their command has returned. That is safe only
if the raftnode has closed the file by then. Each process therefore holds a shared lock on
`layout.ON_DEMAND_USERS`, which forked children inherit. The node stops when no process holds that
lock, and the last process waits for the node before it exits.
"""

from __future__ import annotations

import os
import time
from contextlib import suppress
from typing import TYPE_CHECKING

from raftdjango.formats.data_dir import layout
from raftdjango.formats.data_dir.on_demand_files import (
    EXIT_TIMEOUT_S,
    POLL_INTERVAL_S,
    FileLock,
    is_locked,
    read_report,
)
from raftdjango.utils.files.unix import lock_file

if TYPE_CHECKING:
    from pathlib import Path

_held_locks: list[tuple[Path, int]] = []
"""The data directory and descriptor of each lock. Concurrent threads may each add a lock."""


def register(data_dir: Path) -> None:
    """Count this process as a user. Do nothing if no node was ever started on demand."""
    if any(_is_current(data_dir, descriptor) for _, descriptor in _held_locks):
        return
    with suppress(OSError):
        descriptor = os.open(data_dir / layout.ON_DEMAND_USERS, os.O_RDONLY)
        _held_locks.append((data_dir, descriptor))
        lock_file(descriptor, shared=True, wait=True)


def leave() -> None:
    """Stop counting as a user, and wait for each node that has no other users to exit."""
    deadline = time.monotonic() + EXIT_TIMEOUT_S
    for _ in range(len(_held_locks)):  # A daemon thread may register again in the meantime.
        data_dir, descriptor = _held_locks.pop(0)
        if not _is_current(data_dir, descriptor):
            continue
        os.close(descriptor)  # An explicit unlock would also affect forked processes.
        while is_locked(data_dir / layout.ON_DEMAND) and time.monotonic() < deadline:
            # A thread of this process registers again if the stopping node rejects its write.
            if has_users(data_dir) and read_report(data_dir).phase != "stopping":
                break
            time.sleep(POLL_INTERVAL_S)


def has_users(data_dir: Path) -> bool:
    """Return whether any process is registered. If that cannot be determined, return True."""
    with suppress(OSError):
        # Callers take turns, because they would mistake each other's test locks for users.
        turn = FileLock(os.open(data_dir, os.O_RDONLY))
        try:
            lock_file(turn.descriptor, wait=True)
            if lock := FileLock.try_acquire(data_dir / layout.ON_DEMAND_USERS):
                lock.release()
                return False
        finally:
            turn.release()
    return True


def _is_current(data_dir: Path, descriptor: int) -> bool:
    """Return False if the file was deleted, or if a new daemon has closed all its descriptors."""
    try:
        return os.path.samestat(os.fstat(descriptor), (data_dir / layout.ON_DEMAND_USERS).stat())
    except OSError:
        return False
