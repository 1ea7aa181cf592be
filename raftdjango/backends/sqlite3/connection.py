"""A `sqlite3` connection that is thread-safe and cannot be used to bypass replication.

The write lock's watchdog rolls back transactions from its own thread. SQLite allows this, but it
could deadlock in Python: one thread holds SQLite's connection mutex and needs the GIL to call the
authorizer, while the other thread holds the GIL and waits for the mutex. To prevent this, every
method that may invoke the authorizer or needs that mutex first acquires the connection's lock.

The connection also rejects the `sqlite3` methods that could write without going through the guard
and the journal. `tests/raftdjango/backends/sqlite3/test_connection.py` lists every method and
explains why it is safe.
"""

from __future__ import annotations

import sqlite3
import sys
import threading
from contextlib import contextmanager
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, Any, TypeVar, cast

from raftdjango.backends.sqlite3.last_write import LastWrite
from raftdjango.exceptions import NotReplicable
from raftdjango.formats.sql.classify import StatementKind, classify
from raftdjango.formats.sql.pinning import PINNED_FUNCTIONS
from raftdjango.formats.sql.schema import objects_of
from raftdjango.formats.sql.tokenizer import TokenKind, functions_and_collations, has_keyword

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from types import FrameType
    from typing import Never, Self

    from raftdjango.backends.sqlite3.capture.guard import Guard

T = TypeVar("T")
_TEXT_FACTORY: Any = vars(sqlite3.Connection)["text_factory"]
_ISOLATION_LEVEL: Any = vars(sqlite3.Connection)["isolation_level"]
_GET_CURSOR_LOCK = attrgetter("connection.lock")
_LEGACY_TRANSACTION_CONTROL = -1
_SAFE_CONFIG_OPTIONS = frozenset({1007, 1013, 1014})
"""SQLITE_DBCONFIG_ENABLE_QPSG, DQS_DML and DQS_DDL. Python 3.11 does not define these constants."""
STEPS_BETWEEN_CHECKS = 100_000
"""Number of SQLite instructions between calls to the `abort_if` callback, which needs the GIL."""

_TRANSACTION_CONTROL_MESSAGE = (
    "The sqlite3 module's transaction control is not supported on a replicated database. Use "
    "django.db.transaction instead."
)


def _locked(method: T, get_lock: Callable[[Any], Any] = attrgetter("lock")) -> T:
    """Wrap a `sqlite3` method so that it runs with the connection's lock held."""
    call: Any = method

    def locked(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        with get_lock(self):
            return call(self, *args, **kwargs)

    return cast("T", locked)


def _tracking_registration(method: Callable[..., None]) -> Any:
    """Wrap a `create_*` method so that it records the registered name and acquires the lock."""

    def register(self: LockedConnection, name: str, *args: Any, **kwargs: Any) -> None:
        self.registered_names.add(name.lower())
        # Django registers its own functions before the guard is installed.
        if self.guard is not None and name.lower() not in PINNED_FUNCTIONS:
            self._application_defined_names.add(name.lower())
        with self.lock:
            method(self, name, *args, **kwargs)

    return register


class LockedConnection(sqlite3.Connection):
    """A `sqlite3` connection that only one thread can use at a time."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self.lock = threading.RLock()
        self.registered_names: set[str] = set()
        """The lowercase names of all functions and collations registered from Python."""
        self._application_defined_names: set[str] = set()
        """The application-defined functions and collations, which the applier cannot use."""
        self.may_have_spilled = False
        """Whether the open transaction may have written pages to SQLite's write-ahead log."""
        self.last_write = LastWrite()
        self.get_query_hook: Callable[[], Callable[[], None] | None] = lambda: None
        """A weak reference to the function to call before the application queries directly."""
        self._extensions_enabled = False
        self.guard: Guard | None = None
        self._progress_handler: tuple[Callable[[], Any], int] | None = None
        self._should_abort: Callable[[], Any] | None = None
        self._without_factories_depth = 0
        # With `autocommit` set, `rollback()` could do nothing or begin a new transaction.
        kwargs.pop("autocommit", None)
        super().__init__(*args, **kwargs)

    # -- Row and text factories -----------------------------------------------------------------

    # The application's factories must only affect its own cursors, because change capture needs the
    # values exactly as they are stored. These attributes shadow the `sqlite3` descriptors, so that
    # assigning to them has no effect on `execute()` and `rows()`.
    row_factory: Any = None
    text_factory: Any = str

    def fetch(self, fetch: Callable[[], T]) -> T:
        """Call `fetch` with the application's text factory enabled."""
        with self.lock:
            if self.text_factory is str:
                return fetch()
            _TEXT_FACTORY.__set__(self, self.text_factory)
            try:
                return fetch()
            finally:
                _TEXT_FACTORY.__set__(self, str)

    @contextmanager
    def without_factories(self) -> Iterator[None]:
        """Disable the application's row and text factories for cursors created in this block."""
        self._without_factories_depth += 1
        try:
            yield
        finally:
            self._without_factories_depth -= 1

    def cursor(self, factory: Any = None) -> Any:
        """Return a cursor that uses the application's factories, unless they are disabled."""
        with self.lock:
            if factory is None:
                factory = LockedCursor if self._without_factories_depth else ApplicationCursor
            cursor = super().cursor(factory)
            cursor.row_factory = None if self._without_factories_depth else self.row_factory
            return cursor

    def execute(self, *args: Any) -> Any:
        """Execute a statement on a cursor that ignores the application's factories."""
        self.announce_query(args[0] if args else None, sys._getframe(1))
        with self.lock:
            return super().cursor(LockedCursor).execute(*args)

    def executemany(self, *args: Any) -> Any:
        with self.lock:
            return super().cursor(LockedCursor).executemany(*args)

    def rows(self, sql: str, parameters: Sequence[Any] = ()) -> list[Any]:
        """Execute an internal statement and return all of its rows."""
        with self.lock:
            cursor = sqlite3.Cursor(self)
            try:
                return cursor.execute(sql, parameters).fetchall()
            finally:
                cursor.close()  # A partially read query would keep its snapshot open.

    def unguarded(self, *statements: str, parameters: Sequence[Any] = ()) -> None:
        """Execute internal statements that the guard would reject in application code."""
        with self.guard or self.lock:
            for sql in statements:
                self.rows(sql, parameters)

    # -- Methods that acquire the lock ----------------------------------------------------------

    commit = _locked(sqlite3.Connection.commit)
    rollback = _locked(sqlite3.Connection.rollback)
    close = _locked(sqlite3.Connection.close)
    __exit__ = _locked(sqlite3.Connection.__exit__)
    set_trace_callback = _locked(sqlite3.Connection.set_trace_callback)
    # Recent versions of SQLite, such as 3.54, take the connection's mutex even to read these.
    in_transaction: Any = property(_locked(vars(sqlite3.Connection)["in_transaction"].__get__))
    total_changes: Any = property(_locked(vars(sqlite3.Connection)["total_changes"].__get__))
    getlimit = _locked(sqlite3.Connection.getlimit)
    create_function = _tracking_registration(sqlite3.Connection.create_function)
    create_aggregate = _tracking_registration(sqlite3.Connection.create_aggregate)
    create_window_function = _tracking_registration(sqlite3.Connection.create_window_function)
    create_collation = _tracking_registration(sqlite3.Connection.create_collation)

    def local_function_reason(self, sql: str) -> str | None:
        """Return an error message if the SQL uses an application-defined function or collation."""
        if not self._application_defined_names:
            return None
        for token, is_collation in functions_and_collations(sql):
            if token.unquoted.lower() not in self._application_defined_names:
                continue
            if is_collation:
                return (
                    f"The collation {token.unquoted} is defined by the application and is not "
                    "available to raftnodes. Use it only in queries, or store a sort key in a "
                    "column."
                )
            if token.kind is TokenKind.WORD:
                return (
                    f"The function {token.unquoted}() is defined by the application and is not "
                    "available to raftnodes. Compute the value in Python and store it in a "
                    "column."
                )
        return None

    def reject_local_functions(self, table: str) -> None:
        """Reject a table whose definition uses an application-defined function or collation."""
        if not self._application_defined_names:
            return
        for schema_object in objects_of(self, table):
            if schema_object.type not in {"table", "index"}:
                continue
            reason = self.local_function_reason(schema_object.sql or "")
            if reason is not None:
                raise NotReplicable(
                    f'The {schema_object.type} "{schema_object.name}" cannot be replicated. '
                    f"{reason}"
                )

    def overrides(self, names: frozenset[str]) -> bool:
        """Return whether any of these built-in functions or collations may have been overridden."""
        return self._extensions_enabled or not names.isdisjoint(self.registered_names)

    @property
    def is_customized(self) -> bool:
        """Whether the connection has been customized in a way that may affect query results."""
        has_like_pragma = self.guard is not None and self.guard.has_like_pragma
        has_factory = self.row_factory is not None or self.text_factory is not str
        has_functions = bool(self._application_defined_names) or self._extensions_enabled
        return has_functions or has_like_pragma or has_factory

    def enable_load_extension(self, *args: Any) -> None:
        """Enable extensions, and assume from now on that any function may be overridden."""
        self._extensions_enabled = True
        with self.lock:
            super().enable_load_extension(*args)

    def set_progress_handler(self, progress_handler: Callable[[], Any] | None, n: int) -> None:
        """Set the application's progress handler.

        SQLite supports only one handler, so the `abort_if` callback runs at the same interval.
        """
        self._progress_handler = (progress_handler, n) if progress_handler and n > 0 else None
        self.abort_if(self._should_abort)

    def abort_if(self, should_abort: Callable[[], Any] | None, frequency: int = 1) -> None:
        """Make SQLite abort a long-running statement as soon as `should_abort` returns true.

        SQLite calls the function `frequency` times in `STEPS_BETWEEN_CHECKS` instructions.

        `interrupt()` is unsuitable, because it also aborts all later statements, even ROLLBACK,
        while a query is partially read or a blob is open. FTS5 keeps a blob open until the end of
        the transaction.
        """
        with self.lock:
            self._should_abort = should_abort
            interval = max(1, STEPS_BETWEEN_CHECKS // frequency)
            handler, steps = self._progress_handler or (should_abort, interval)
            if handler and should_abort and handler is not should_abort:
                super().set_progress_handler(lambda: handler() or should_abort(), steps)
            else:
                super().set_progress_handler(handler, steps)

    # -- Methods that could bypass replication --------------------------------------------------

    def install_guard(self, guard: Guard) -> None:
        """Install `guard` as the authorizer that SQLite calls when it compiles a statement."""
        self.guard = guard
        self.isolation_level = None
        super().set_authorizer(guard)

    def announce_query(self, sql: Any, caller: FrameType) -> None:
        """Call the query hook if code outside raftdjango reads a table through a raw cursor.

        The hook may wait for the cluster, so the connection's lock must not be held.
        """
        if caller.f_globals.get("__name__", "").startswith("raftdjango."):
            return
        is_query = isinstance(sql, str) and classify(sql) is StatementKind.READ
        if is_query and has_keyword(sql, "FROM") and (hook := self.get_query_hook()):
            hook()

    def reject_write(self, sql: Any) -> None:
        """Reject writes on raw `sqlite3` cursors, because such writes cannot be replayed."""
        guard = self.guard
        if guard is None or guard.expects_changes or not isinstance(sql, str):
            return
        if classify(sql) is StatementKind.WRITE:
            raise NotReplicable(
                "A replicated database cannot be modified through a raw sqlite3 cursor. "
                "Use django.db.connection.cursor() instead."
            )

    def set_authorizer(self, *args: Any, **kwargs: Any) -> Never:
        """Raise `NotReplicable`, because SQLite's only authorizer is reserved for the guard."""
        raise NotReplicable(
            "set_authorizer() is not supported on a replicated database, because raftdjango needs "
            "its own authorizer to prevent writes from bypassing replication."
        )

    def blobopen(
        self,
        table: str,
        column: str,
        row: int,
        /,
        *,
        readonly: bool = False,
        name: str = "main",
    ) -> sqlite3.Blob:
        """Open a read-only blob. Blob writes would bypass both the triggers and the guard."""
        if not readonly:
            raise NotReplicable(
                f'Writes to the table "{table}" through blobopen() cannot be replicated. '
                "Use UPDATE to write the value, or pass readonly=True to read it."
            )
        with self.lock:
            return super().blobopen(table, column, row, readonly=True, name=name)

    def deserialize(self, *args: Any, **kwargs: Any) -> Never:
        """Raise `NotReplicable`, because the connection would switch to an in-memory database."""
        raise NotReplicable(
            "deserialize() is not supported, because it would detach this connection from the "
            "replicated database."
        )

    def setlimit(self, category: int, limit: int, /) -> int:
        """Set any SQLite limit except the trigger depth, which change capture controls."""
        if category == sqlite3.SQLITE_LIMIT_TRIGGER_DEPTH:
            raise NotReplicable(
                "The trigger depth limit cannot be changed, because raftdjango uses it to prevent "
                "writes outside of transactions."
            )
        with self.lock:
            return super().setlimit(category, limit)

    def setconfig(self, op: int, enable: bool = True, /) -> None:  # noqa: FBT001, FBT002
        """Set an option that does not affect triggers, keys or the schema (Python 3.12+)."""
        if op not in _SAFE_CONFIG_OPTIONS:
            raise NotReplicable(
                "Options that replication depends on cannot be changed with setconfig(). To "
                "disable foreign key checks, use connection.disable_constraint_checking()."
            )
        with self.lock:
            super().setconfig(op, enable)  # type: ignore[misc]

    @property
    def isolation_level(self) -> Any:
        """Always None, because the backend executes BEGIN itself."""
        return None

    @isolation_level.setter
    def isolation_level(self, level: Any) -> None:
        if level is not None:
            raise NotReplicable(_TRANSACTION_CONTROL_MESSAGE)
        if not self.in_transaction:  # Setting the attribute would commit an open transaction.
            _ISOLATION_LEVEL.__set__(self, None)

    @property
    def autocommit(self) -> int:
        """Always LEGACY_TRANSACTION_CONTROL (Python 3.12+), so that the backend controls BEGIN."""
        return _LEGACY_TRANSACTION_CONTROL

    @autocommit.setter
    def autocommit(self, value: int) -> None:
        if value != _LEGACY_TRANSACTION_CONTROL:
            raise NotReplicable(_TRANSACTION_CONTROL_MESSAGE)


class LockedCursor(sqlite3.Cursor):
    """A `sqlite3` cursor that holds its connection's lock during every call."""

    connection: LockedConnection

    def execute(self, *args: Any, **kwargs: Any) -> Self:
        self.connection.announce_query(args[0] if args else None, sys._getframe(1))
        with self.connection.lock:
            self.connection.reject_write(args[0] if args else None)
            if args and isinstance(args[0], str):
                self.connection.last_write.prepare_for(self.connection, args[0])
            return super().execute(*args, **kwargs)

    def executemany(self, *args: Any, **kwargs: Any) -> Self:
        with self.connection.lock:
            self.connection.reject_write(args[0] if args else None)
            return super().executemany(*args, **kwargs)

    executescript = _locked(sqlite3.Cursor.executescript, _GET_CURSOR_LOCK)
    fetchone = _locked(sqlite3.Cursor.fetchone, _GET_CURSOR_LOCK)
    fetchmany = _locked(sqlite3.Cursor.fetchmany, _GET_CURSOR_LOCK)
    __next__ = _locked(sqlite3.Cursor.__next__, _GET_CURSOR_LOCK)
    close = _locked(sqlite3.Cursor.close, _GET_CURSOR_LOCK)

    def fetchall(self) -> list[Any]:
        """Fetch all rows. On error, close the cursor so that it does not keep its snapshot open."""
        with self.connection.lock:
            try:
                return super().fetchall()
            except sqlite3.Error:
                self.close()
                raise


def _with_text_factory(fetch: Callable[..., Any]) -> Any:
    """Wrap a cursor method so that it runs with the application's text factory enabled."""

    def wrapper(self: LockedCursor, *args: Any, **kwargs: Any) -> Any:
        return self.connection.fetch(partial(fetch, self, *args, **kwargs))

    return wrapper


class ApplicationCursor(LockedCursor):
    """The cursor for `connection.connection.cursor()`, which uses the application's factories."""

    fetchone = _with_text_factory(LockedCursor.fetchone)
    fetchmany = _with_text_factory(LockedCursor.fetchmany)
    fetchall = _with_text_factory(LockedCursor.fetchall)
    __next__ = _with_text_factory(LockedCursor.__next__)
