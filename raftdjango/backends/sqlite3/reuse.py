"""Keeps SQLite's connection for the next request when Django closes it after a request.

By default, and always under ASGI, each request gets a new connection. SQLite then parses the whole
schema and compiles every statement again, and a transaction creates its journal and its triggers
while it has the write lock. That doubles the time of a page.

A kept connection follows the data and the schema as a persistent one does. It is kept only if the
next request could not tell it from a new one, and nothing of the last request can still reach it.
So a request gets a `Loan`, to which its cursors refer too. The connection is kept if the loan has
ceased to exist, and has never given out a part of it. C code does not take a loan, so a process
that serves no requests, such as a command or a script, gets the connection itself.
"""

from __future__ import annotations

import atexit
import sqlite3
import weakref
from collections import deque
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from django.core.signals import request_started

from raftdjango.backends.sqlite3 import forking
from raftdjango.backends.sqlite3.cursor import ReplicatedCursor

if TYPE_CHECKING:
    from raftdjango.backends.sqlite3.database_file import DatabaseFile
    from raftdjango.backends.sqlite3.local_transaction import LocalTransaction

IDLE_MAX = 8
"""The most idle connections that a process keeps for each database."""
HARMLESS = frozenset(
    {"fetch", "getlimit", "in_transaction", "is_customised", "lock", "rows", "text_factory"}
)
"""What Django and the backend read of a connection. It changes nothing, and opens no cursor."""


class Loan:
    """`connection.connection` during one request. It passes everything on to the driver's."""

    def __init__(self, reusable: Reusable) -> None:
        object.__setattr__(self, "_reusable", reusable)

    def __getattribute__(self, name: str) -> Any:
        reusable = object.__getattribute__(self, "_reusable")
        found = getattr(reusable.local.connection, name)
        if name not in HARMLESS and name != "__class__":  # for `isinstance()`
            reusable.is_exposed = True
        return found

    def __setattr__(self, name: str, value: Any) -> None:
        self.__getattribute__("__setattr__")(name, value)

    def __delattr__(self, name: str) -> None:
        self.__getattribute__("__delattr__")(name)

    def __enter__(self) -> Any:
        return self.__getattribute__("__enter__")()

    def __exit__(self, *error: object) -> Any:
        return self.__getattribute__("__exit__")(*error)


# The driver refuses a loan with "must be sqlite3.Connection, not" and this name.
Loan.__name__ = "a proxy: pass its cursor().connection"


class HoldingCursor(ReplicatedCursor):
    """A cursor whose `connection` can be set, so that it holds the loan and gives only that out."""

    connection: Any = None


class Reusable:
    """A connection with its capture, and what it was like when it was new."""

    def __init__(self, local: LocalTransaction, file: DatabaseFile, options: object) -> None:
        """`options` is all that the connection was made from."""
        self.local, self._options = local, options
        self.is_exposed = False
        """Whether the driver's own API was used, which sets things and makes cursors and blobs."""
        files = file.identities()
        self._files = files if None not in files and file.is_here() else None
        self._changes = local.connection.total_changes
        local.guard.has_set_pragma = False  # Those of `init_command` are among the options.

    def lend(self) -> Any:
        """Return what stands for the connection until Django closes it."""
        if not idle_connections.serves_requests:
            self.is_exposed = True
            return self.local.connection
        loan = Loan(self)
        self._loan = weakref.ref(loan)
        return loan

    def make_as_new(self) -> bool:
        """Clear what a request has left behind. Return False if the connection must be closed."""
        local = self.local
        is_held = self.is_exposed or self._loan() is not None
        if is_held or local.connection.in_transaction or local.guard.has_set_pragma:
            return False
        if local.connection.total_changes != self._changes:
            try:
                local.capture.reset_last_write()
            except sqlite3.Error:
                return False
            self._changes = local.connection.total_changes
        return True

    def stands_for(self, file: DatabaseFile, options: object) -> bool:
        """Return whether a new connection would have the same options and open the same files."""
        return self._options == options and self._files == file.identities()


class IdleConnections:
    """The idle connections by alias. A lock could deadlock a signal handler or a forked child."""

    def __init__(self) -> None:
        self._idle: dict[str, deque[Reusable]] = {}
        self.serves_requests = False

    def note_request(self, **kwargs: object) -> None:
        self.serves_requests = True

    def give_back(self, alias: str, reusable: Reusable) -> None:
        """Keep a connection, or close it if enough are idle or it is not as new."""
        self.note_request()  # Workers of tasks send no signal, and only close their connections.
        idle = self._idle.setdefault(alias, deque())
        if len(idle) < IDLE_MAX and reusable.make_as_new():
            idle.append(reusable)
        else:
            reusable.local.connection.close()

    def take(self, alias: str, file: DatabaseFile, options: object) -> Reusable | None:
        """Return the newest connection that is as good as a new one, if there is one."""
        with suppress(LookupError):
            while not (reusable := self._idle[alias].pop()).stands_for(file, options):
                reusable.local.connection.close()
            return reusable
        return None

    def close(self) -> None:
        """Close all idle connections. A forked child does too: no thread was using them."""
        for idle in list(self._idle.values()):
            with suppress(IndexError):
                while True:
                    idle.pop().local.connection.close()

    forget_parent = close


idle_connections = IdleConnections()
forking.notice(idle_connections)
request_started.connect(idle_connections.note_request)
atexit.register(idle_connections.close)
