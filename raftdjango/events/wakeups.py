"""Calls back when a commit to this machine's database may have changed a table.

One thread per process keeps a connection to the raftnode for each database that has listeners, and
the raftnode pushes the names of changed tables. The thread also polls each database: slowly while
the raftnode is pushing, and quickly while it is not, for example because it is down or does not
exist in test mode.

Both the raftnode and the poll report a table as changed when they first hear of it. This covers the
time between entering `on_table_change()` and the thread's first look at the table.
"""

from __future__ import annotations

import logging
import math
import os
import select
import socket
import threading
import time
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from django.db import connections

from raftdjango.backends.node_client.stream import ConnectionLost
from raftdjango.backends.node_client.wakeups import WakeupConnection
from raftdjango.backends.sqlite3.replication import component_overrides, test_case_write_counts
from raftdjango.conf import database_path, get_settings, group_of
from raftdjango.events.sources import local_database
from raftdjango.formats.sql.schema import fold_case
from raftdjango.formats.system_tables.changes import TableChanges
from raftdjango.formats.system_tables.schema import read_state
from raftdjango.utils.forks import fork_barrier

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Callable, Collection, Iterator

logger = logging.getLogger("raftdjango")

POLL_INTERVAL_S = 0.02
"""Interval between polls while the raftnode is not pushing changes."""
SLOW_POLL_INTERVAL_S = 1.0
"""Interval between polls while the raftnode is pushing changes."""
RECONNECT_INTERVAL_S = 1.0
LINGER_S = 1.0
"""How long a table is still tracked without listeners, so that waiting for it again is free."""

_fork_lock = fork_barrier()
"""Prevents forking during the thread's SQLite calls, after which a child cannot open the file."""


@contextmanager
def on_table_change(
    alias: str, tables: Collection[str], callback: Callable[[], None]
) -> Iterator[None]:
    """Call `callback` from a background thread after a commit may have changed one of the tables.

    No change that is committed after the block was entered is missed, so enter the block first and
    read the tables afterward. Spurious calls are possible, even just after the block has been left.
    The callback must be quick. Entering and leaving the block never wait for I/O. The tables must
    be ordinary tables, not views or virtual tables.

    A forked child can enter new blocks, but gets no calls for the blocks of its parent.
    """
    registry = _registry
    listener = _Listener(alias, frozenset(map(fold_case, tables)), callback)
    try:
        registry.add(listener)
        yield
    finally:
        registry.remove(listener)


@dataclass(frozen=True, eq=False)
class _Listener:
    alias: str
    tables: frozenset[str]
    callback: Callable[[], None]


@dataclass
class _Table:
    listeners: set[_Listener] = field(default_factory=set)
    last_left_at: float = 0.0


class _Registry:
    """The listeners of this process. Any thread may use it."""

    def __init__(self) -> None:
        # The garbage collector can leave an abandoned block while this lock is held.
        self._lock = threading.RLock()
        self._pid = os.getpid()
        self._tables: dict[tuple[str, str], _Table] = {}
        """The tracked tables, keyed by database alias and table name."""
        self.dispatcher: _Dispatcher | None = None

    def add(self, listener: _Listener) -> None:
        with self._lock:
            table_count = len(self._tables)
            for name in listener.tables:
                self._tables.setdefault((listener.alias, name), _Table()).listeners.add(listener)
            if self.dispatcher is None:
                self._start_dispatcher()
            elif len(self._tables) > table_count:
                self.dispatcher.interrupt()

    def _start_dispatcher(self) -> None:
        dispatcher = _Dispatcher(self)
        self.dispatcher = dispatcher
        try:
            threading.Thread(target=dispatcher.run, name="raftdjango-wakeups", daemon=True).start()
        except RuntimeError:
            self.dispatcher = None
            dispatcher.close()
            raise

    def remove(self, listener: _Listener) -> None:
        if os.getpid() != self._pid:
            return  # A thread of the parent may have held the lock when this process was forked.
        with self._lock:
            for name in listener.tables:
                if table := self._tables.get((listener.alias, name)):
                    table.listeners.discard(listener)
                    table.last_left_at = time.monotonic()

    def tables_to_track(self) -> dict[str, set[str]]:
        """Return the tables of each database. If there are none, the dispatcher must exit."""
        unused_since = time.monotonic() - LINGER_S
        tables_by_alias: dict[str, set[str]] = {}
        with self._lock:
            for (alias, name), table in list(self._tables.items()):
                if table.listeners or table.last_left_at > unused_since:
                    tables_by_alias.setdefault(alias, set()).add(name)
                else:
                    del self._tables[alias, name]
            if not tables_by_alias:
                self.dispatcher = None
        return tables_by_alias

    def has_listeners(self, alias: str) -> bool:
        with self._lock:
            return any(table.listeners for key, table in self._tables.items() if key[0] == alias)

    def notify(self, alias: str, names: Collection[str]) -> None:
        """Call each listener of these tables once."""
        listeners: set[_Listener] = set()
        with self._lock:
            for name in names:
                if table := self._tables.get((alias, name)):
                    listeners |= table.listeners
        for listener in listeners:
            try:
                listener.callback()
            except Exception:
                logger.exception("A callback for changes to the database %r failed.", alias)


class _Database:
    """Learns of the changes to one database. Only the dispatcher's thread may use it."""

    def __init__(self, alias: str) -> None:
        self._alias = alias
        self._poller = TablePoller(alias)
        self._tables: frozenset[str] = frozenset()
        self._polled_at = -math.inf
        self._connect_at = -math.inf
        self.connection: WakeupConnection | None = None

    @property
    def next_poll_at(self) -> float:
        is_pushed = self.connection is not None and self.connection.is_pushing
        return self._polled_at + (SLOW_POLL_INTERVAL_S if is_pushed else POLL_INTERVAL_S)

    def track(self, tables: frozenset[str], *, has_listeners: bool) -> set[str]:
        """Request changes from the raftnode, and poll if a poll is due. Return changed tables."""
        now = time.monotonic()
        try:
            if self.connection is None and now >= self._connect_at:
                self._connect_at = now + RECONNECT_INTERVAL_S
                self.connection = _connect(self._alias)
            if self.connection is not None:
                self.connection.wait_for(tables)
        except (ConnectionLost, OSError):
            self.disconnect()
        if tables == self._tables and now < self.next_poll_at:
            return set()
        self._polled_at = now
        if not has_listeners:
            return set()  # Leave the file alone, because a test run may be about to delete it.
        self._tables = tables
        with _fork_lock:
            return self._poller.poll(tables)

    def receive(self) -> set[str]:
        """Return the changed tables that the raftnode has reported."""
        assert self.connection is not None
        try:
            return self.connection.receive()
        except ConnectionLost:
            self.disconnect()
            return set()  # The next poll finds any changes that were not reported.

    def disconnect(self) -> None:
        if self.connection is not None:
            self.connection.close()
            self.connection = None


def _connect(alias: str) -> WakeupConnection | None:
    """Connect to the raftnode, or return None for a test database, which has no raftnode."""
    if alias in component_overrides:
        return None
    group = group_of(alias)
    return WakeupConnection(get_settings().socket_path(group), group, database_path(alias))


class _Dispatcher:
    """The work of the background thread, which exits when no table is tracked any longer."""

    def __init__(self, registry: _Registry) -> None:
        self._registry = registry
        self._databases: dict[str, _Database] = {}
        self._is_closed = False
        self._reader, self._writer = socket.socketpair()
        self._reader.setblocking(False)  # noqa: FBT003
        self._writer.setblocking(False)  # noqa: FBT003

    def interrupt(self) -> None:
        """Make the thread look at the registry again. Any thread may call this."""
        with suppress(OSError):  # If the buffer is full, the thread will wake up anyway.
            self._writer.send(b".")

    def close(self) -> None:
        """Close all sockets, and make `run()` return."""
        self._is_closed = True
        for database in list(self._databases.values()):
            database.disconnect()
        self._reader.close()
        self._writer.close()

    def run(self) -> None:
        while not self._is_closed and (tables_by_alias := self._registry.tables_to_track()):
            try:
                self._track(tables_by_alias)
                self._wait()
            except Exception:
                if not self._is_closed:
                    logger.exception("Could not wait for changes to the database.")
                    time.sleep(RECONNECT_INTERVAL_S)
        self.close()
        with _fork_lock:
            connections.close_all()

    def _track(self, tables_by_alias: dict[str, set[str]]) -> None:
        for alias in self._databases.keys() - tables_by_alias.keys():
            self._databases.pop(alias).disconnect()
            with _fork_lock:
                connections[alias].close()
        for alias, tables in tables_by_alias.items():
            if alias not in self._databases:
                self._databases[alias] = _Database(alias)
            changed_tables = self._databases[alias].track(
                frozenset(tables), has_listeners=self._registry.has_listeners(alias)
            )
            self._registry.notify(alias, changed_tables)

    def _wait(self) -> None:
        """Wait for a response, an interruption or the next poll, and handle any responses."""
        alias_by_descriptor = {
            database.connection.fileno(): alias
            for alias, database in self._databases.items()
            if database.connection is not None
        }
        next_poll_at = min(database.next_poll_at for database in self._databases.values())
        timeout_s = max(0.0, min(next_poll_at - time.monotonic(), LINGER_S))
        for descriptor in _readable([self._reader.fileno(), *alias_by_descriptor], timeout_s):
            if descriptor in alias_by_descriptor:
                alias = alias_by_descriptor[descriptor]
                self._registry.notify(alias, self._databases[alias].receive())
            else:
                with suppress(BlockingIOError):
                    self._reader.recv(4096)


def _readable(descriptors: list[int], timeout_s: float) -> list[int]:
    # Prefer `poll`, because Python's `select` fails for file descriptors of 1024 and above. `poll`
    # is unavailable under eventlet.
    if not hasattr(select, "poll"):
        return select.select(descriptors, [], [], timeout_s)[0]
    poll = select.poll()
    for descriptor in descriptors:
        poll.register(descriptor, select.POLLIN)
    return [descriptor for descriptor, _ in poll.poll(math.ceil(1000 * timeout_s))]


_registry = _Registry()


def _after_fork_in_child() -> None:
    """Discard the parent's listeners and sockets. Under gevent, this also ends the dispatcher."""
    global _registry
    if _registry.dispatcher is not None:
        _registry.dispatcher.close()
    _registry = _Registry()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork_in_child)


class TablePoller:
    """Compares the state of a database's tables with their state at the previous poll."""

    def __init__(self, alias: str) -> None:
        self._alias = alias
        self._data_version: object = None
        self._schema_version: object = None
        self._index_by_table: dict[str, int] = {}

    def poll(self, tables: frozenset[str]) -> set[str]:
        """Return the tables that may have changed, including any that were not polled before."""
        try:
            with local_database(self._alias) as database:
                return self._compare(database, tables)
        except Exception:
            # Report all tables, so that the waiters encounter the error in their own reads.
            self._data_version = None
            self._schema_version = None
            return set(tables)

    def _compare(self, database: sqlite3.Connection, tables: frozenset[str]) -> set[str]:
        # The connection is replaced when the file is. The writes of a `TestCase` are never
        # committed, so this connection can only learn that there were some.
        origin = (database, test_case_write_counts[self._alias])
        data_version = (origin, database.execute("PRAGMA data_version").fetchall())
        if data_version == self._data_version and tables == self._index_by_table.keys():
            return set()
        self._data_version = data_version
        self._check_schema(database, origin)
        previous = self._index_by_table
        self._index_by_table = self._read_indexes(database, tables)
        return {table for table in tables if self._index_by_table[table] != previous.get(table)}

    def _check_schema(self, database: sqlite3.Connection, origin: object) -> None:
        """Forget all indexes after a schema change, a restore or the installation of a snapshot."""
        state = read_state(database, any_format_version=True)
        schema_version = (
            origin,
            database.execute("PRAGMA schema_version").fetchall(),
            state and state.schema_version,
        )
        if schema_version != self._schema_version:
            self._schema_version = schema_version
            self._index_by_table = {}

    def _read_indexes(self, database: sqlite3.Connection, tables: frozenset[str]) -> dict[str, int]:
        """Return the index of the last entry that may have changed each table."""
        cursor = database.cursor()
        cursor.row_factory = None
        changes = TableChanges(cursor)
        index_by_table = {table: changes.last(table) for table in tables}
        cursor.close()
        return index_by_table
