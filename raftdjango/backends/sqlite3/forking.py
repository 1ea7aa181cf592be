"""Has a forked child, as of gunicorn or Celery, open its own connections.

The child inherits the parent's socket to the raftnode, and SQLite's record of the parent's file
locks. So it closes every inherited connection: SQLite then starts a new record, and the parent
keeps its locks. This is safe even inside a transaction, whose pages never leave memory (`PRAGMA
cache_spill`). A connection cannot be closed if another thread was using it at the fork, or if it is
in a migration whose pages do leave memory. Then the child cannot open that file at all.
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


class Inheritable(Protocol):
    """Something with open connections that a forked child must not use."""

    def forget_parent(self) -> None:
        """Close these connections in the child."""


_wrappers: weakref.WeakSet[Inheritable] = weakref.WeakSet()
_left: dict[str, list[LockedConnection]] = {}
"""The inherited connections that could not be closed, by database file."""
FORKED = (
    "This process was forked while another thread was using {!r} or a migration was changing its "
    "tables, and SQLite cannot open that file again in it. "
    "Start it another way: multiprocessing.get_context('forkserver')."
)


def notice(wrapper: Inheritable) -> None:
    """Call the wrapper's `forget_parent` in every child that is forked from now on."""
    _wrappers.add(wrapper)


def close_inherited(raw: LockedConnection, path: str, *cursors: sqlite3.Cursor) -> None:
    """In the child, close a connection that the parent goes on using."""
    # A thread that held the lock at the fork does not exist in the child, and will never release
    # it. A rollback of spilled pages would remove them from the index that the parent shares.
    if raw.may_have_spilled or not raw.lock.acquire(blocking=False):
        _left.setdefault(path, []).append(raw)
        return
    try:
        for cursor in cursors:
            cursor.close()
        raw.close()
    finally:
        raw.lock.release()


def check(path: str) -> None:
    """Raise an error if this process cannot open the file because of how it was forked."""
    if path in _left:
        raise OperationalError(FORKED.format(path))


def _after_fork() -> None:
    for wrapper in list(_wrappers):
        with suppress(ReferenceError):
            wrapper.forget_parent()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
