"""Ensures that a forked child, such as a gunicorn or Celery worker, opens its own connections.

The child inherits the parent's socket to the raftnode, as well as SQLite's in-memory record of the
parent's file locks. The child therefore closes every inherited connection, so that SQLite discards
that record. The parent's locks are not affected. This is safe even during a transaction, because
uncommitted pages stay in memory (see `PRAGMA cache_spill`).

A connection cannot be closed if another thread was using it at the time of the fork, or if a
running migration may have spilled dirty pages to disk. In those cases, the child cannot open that
database file at all.
"""

from __future__ import annotations

import os
import sqlite3
import weakref
from contextlib import suppress
from typing import TYPE_CHECKING, Protocol

from django.db import OperationalError

if TYPE_CHECKING:
    from raftdjango.backends.sqlite3.connection import LockedConnection


class ConnectionOwner(Protocol):
    """An object with open connections that a forked child must not use."""

    def after_fork(self) -> None:
        """Close the inherited connections. This method is called in the child process."""


_owners: weakref.WeakSet[ConnectionOwner] = weakref.WeakSet()
_unclosed_connections_by_path: dict[str, list[LockedConnection]] = {}
"""The inherited connections that could not be closed, keyed by database path."""


def register(owner: ConnectionOwner) -> None:
    """Arrange for `owner.after_fork()` to be called in every child process forked from now on."""
    _owners.add(owner)


def close_inherited(connection: LockedConnection, path: str, *cursors: sqlite3.Cursor) -> None:
    """Close a connection that was inherited from the parent process, if it is safe to do so."""
    # Rolling back spilled pages would remove them from the WAL index, which the parent shares.
    # Also, if a thread held the lock at the time of the fork, the lock will never be released,
    # because that thread does not exist in the child.
    if connection.may_have_spilled or not connection.lock.acquire(blocking=False):
        _unclosed_connections_by_path.setdefault(path, []).append(connection)
        return
    try:
        for cursor in cursors:
            cursor.close()
        connection.close()
    finally:
        connection.lock.release()


def check_can_open(path: str) -> None:
    """Raise `OperationalError` if an inherited connection to this file could not be closed."""
    if path in _unclosed_connections_by_path:
        raise OperationalError(
            f"SQLite cannot open {path!r} in this process, because the process was forked while "
            "another thread was using the database or a migration was altering its tables. Use a "
            "different start method, such as multiprocessing.get_context('forkserver')."
        )


def _after_fork() -> None:
    for owner in list(_owners):
        with suppress(ReferenceError):
            owner.after_fork()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
