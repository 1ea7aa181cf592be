"""Keeps the SQLite connection open for reuse when Django closes it at the end of a request.

By default, and always under ASGI, each request opens a new connection. SQLite then has to parse the
whole schema and compile every statement again, and the first transaction has to create its journal
and triggers while holding the write lock. This doubles the response time of a page.

A reused connection sees data and schema changes just as a persistent connection does. A connection
is only reused if it is indistinguishable from a new connection, and if no object from the previous
request still refers to it. To check this, each request receives a `ConnectionProxy`, and every
cursor holds a reference to that proxy. The connection is reused only if the proxy has been freed
and has never exposed the underlying connection.

C extensions do not accept the proxy, so a process that does not serve requests, such as a
management command or a script, receives the real connection.
"""

from __future__ import annotations

import atexit
import weakref
from collections import deque
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from django.core.signals import request_started

from raftdjango.backends.sqlite3 import forking
from raftdjango.backends.sqlite3.cursor import ReplicatedCursor
from raftdjango.backends.sqlite3.last_write import LastWrite

if TYPE_CHECKING:
    from raftdjango.backends.sqlite3.database_file import DatabaseFile
    from raftdjango.backends.sqlite3.local_transaction import LocalTransaction

IDLE_CONNECTIONS_MAX = 8
"""Maximum number of idle connections that a process keeps for each database."""
SAFE_ATTRIBUTES = frozenset(
    {"fetch", "getlimit", "in_transaction", "is_customized", "lock", "rows", "text_factory"}
)
"""Attributes that Django and the backend use without changing state or leaving a cursor open."""


class ConnectionProxy:
    """Stands in for `connection.connection` during a request, and forwards all operations."""

    def __init__(self, reusable: ReusableConnection) -> None:
        object.__setattr__(self, "_reusable", reusable)

    def __getattribute__(self, name: str) -> Any:
        reusable = object.__getattribute__(self, "_reusable")
        value = getattr(reusable.local.connection, name)
        if name not in SAFE_ATTRIBUTES and name != "__class__":  # `isinstance()` reads `__class__`.
            reusable.is_exposed = True
        return value

    def __setattr__(self, name: str, value: Any) -> None:
        self.__getattribute__("__setattr__")(name, value)

    def __delattr__(self, name: str) -> None:
        self.__getattribute__("__delattr__")(name)

    def __enter__(self) -> Any:
        return self.__getattribute__("__enter__")()

    def __exit__(self, *exc_info: object) -> Any:
        return self.__getattribute__("__exit__")(*exc_info)


# The `sqlite3` module rejects the proxy with "must be sqlite3.Connection, not <class name>". Use
# the class name to add advice to that message.
ConnectionProxy.__name__ = "a proxy: pass its cursor().connection"


class ProxyCursor(ReplicatedCursor):
    """A cursor whose `connection` attribute can be set to the proxy, to hide the real connection.

    The attribute also keeps the proxy alive for as long as the cursor exists.
    """

    connection: Any = None


class ReusableConnection:
    """A connection that may be reused, together with a record of its initial state."""

    def __init__(self, local: LocalTransaction, file: DatabaseFile, options: object) -> None:
        """The `options` argument contains all settings that were used to open the connection."""
        self.local = local
        self._options = options
        self.is_exposed = False
        """Whether the raw `sqlite3` connection has been exposed to the application.

        If so, the application may have changed its settings or left cursors or blobs open.
        """
        identities = file.identities()
        self._file_identities = identities if None not in identities and file.is_current() else None
        # PRAGMAs from `init_command` do not prevent reuse, because they are part of `options`.
        local.guard.has_set_pragma = False

    def lend(self) -> Any:
        """Return the object that Django uses as its connection until it calls `close()`."""
        if not idle_connections.serves_requests:
            self.is_exposed = True
            return self.local.connection
        proxy = ConnectionProxy(self)
        self._proxy = weakref.ref(proxy)
        return proxy

    def reset(self) -> bool:
        """Clear the state left by the last request. Return False if reuse is not possible."""
        local = self.local
        is_referenced = self.is_exposed or self._proxy() is not None
        if is_referenced or local.connection.in_transaction or local.guard.has_set_pragma:
            return False
        local.connection.last_write = LastWrite()
        return True

    def matches(self, file: DatabaseFile, options: object) -> bool:
        """Return whether a new connection would use the same options and open the same files."""
        return self._options == options and self._file_identities == file.identities()


class IdleConnections:
    """A pool of idle connections, keyed by alias.

    The pool uses no lock, because a lock could deadlock a signal handler or a forked child.
    """

    def __init__(self) -> None:
        self._idle_by_alias: dict[str, deque[ReusableConnection]] = {}
        self.serves_requests = False

    def on_request_started(self, **kwargs: object) -> None:
        self.serves_requests = True

    def checkin(self, alias: str, reusable: ReusableConnection) -> None:
        """Return a connection to the pool. Close it if the pool is full or the reset fails."""
        # Task workers close their connections between tasks, but never send `request_started`.
        self.serves_requests = True
        idle = self._idle_by_alias.setdefault(alias, deque())
        if len(idle) < IDLE_CONNECTIONS_MAX and reusable.reset():
            idle.append(reusable)
        else:
            reusable.local.connection.close()

    def checkout(
        self, alias: str, file: DatabaseFile, options: object
    ) -> ReusableConnection | None:
        """Remove and return the most recently used matching connection, if there is one."""
        with suppress(LookupError):
            while True:
                reusable = self._idle_by_alias[alias].pop()
                if reusable.matches(file, options):
                    return reusable
                reusable.local.connection.close()
        return None

    def close(self) -> None:
        """Close all idle connections."""
        for idle in list(self._idle_by_alias.values()):
            with suppress(IndexError):
                while True:
                    idle.pop().local.connection.close()

    def after_fork(self) -> None:
        """Close the inherited idle connections. This is safe because no thread was using them."""
        self.close()


idle_connections = IdleConnections()
forking.register(idle_connections)
request_started.connect(idle_connections.on_request_started)
atexit.register(idle_connections.close)
