"""A forked child opens connections of its own: gunicorn's `preload_app`, Celery's prefork, multiprocessing.

What SQLite remembers of a file's locks is the parent's, and so is the socket to the node.  So the child
closes all that it has inherited: then SQLite learns anew what the child has locked, and the parent's locks
stay.  That is harmless also in the midst of a transaction, since its pages never leave the connection's
memory (`PRAGMA cache_spill`).  Only what another thread was just using cannot be closed: then the child can
have no connection to that file.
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
"""By file: connections of the parent that could not be closed."""
FORKED = (
    "This process was forked while another thread was using {!r}, and SQLite cannot open that file again "
    "in it. Start it another way: multiprocessing.get_context('forkserver')."
)


def notice(wrapper: Inheritable) -> None:
    """Have a forked child begin without this wrapper's connections."""
    _wrappers.add(wrapper)


def close_inherited(raw: LockedConnection, path: str, *cursors: sqlite3.Cursor) -> None:
    """In the child: have done with a connection that the parent goes on using."""
    # Another thread may have been at it, which is not there any more to let go.
    if not raw.lock.acquire(blocking=False):
        _left.setdefault(path, []).append(raw)
        return
    try:
        for cursor in cursors:
            cursor.close()
        raw.close()
    finally:
        raw.lock.release()


def check(path: str) -> None:
    """Raise where this process can have no connection to the file."""
    if path in _left:
        raise OperationalError(FORKED.format(path))


def _after_fork() -> None:
    for wrapper in list(_wrappers):
        with suppress(ReferenceError):
            wrapper.forget_parent()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
