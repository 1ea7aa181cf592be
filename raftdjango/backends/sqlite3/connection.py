"""The `sqlite3` connection of a worker: safe for two threads, and unable to bypass replication.

The watchdog of the write lock rolls back from its own thread. SQLite allows that, but Python could
deadlock: one thread holds the connection's mutex and waits for the GIL to call the authorizer,
while the other holds the GIL and waits for the mutex. So every call that may reach the authorizer,
or sets a callback, takes this connection's lock first.

The class also refuses those methods of the driver that would write past the guard and the journal.
`tests/raftdjango/backends/sqlite3/test_connection.py` lists every method, and why it is safe.
"""

from __future__ import annotations

import sqlite3
import threading
from contextlib import contextmanager
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, Any, TypeVar, cast

from raftdjango.exceptions import NotReplicable
from raftdjango.sql.classify import Kind, classify
from raftdjango.sql.pinning import PINNED_FUNCTIONS
from raftdjango.sql.schema import objects_of
from raftdjango.sql.tokenizer import TokenKind, functions_and_collations

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from typing import Never, Self

    from raftdjango.backends.sqlite3.capture.guard import Guard

T = TypeVar("T")
_TEXT_FACTORY: Any = vars(sqlite3.Connection)["text_factory"]
_ISOLATION_LEVEL: Any = vars(sqlite3.Connection)["isolation_level"]
_CURSORS_LOCK = attrgetter("connection.lock")
_LEGACY_TRANSACTION_CONTROL = -1
_HARMLESS_SETTINGS = frozenset({1007, 1013, 1014})
"""SQLITE_DBCONFIG_ENABLE_QPSG, DQS_DML and DQS_DDL, which Python 3.11 has no names for."""
STEPS_BETWEEN_CHECKS = 100_000
"""How many steps SQLite runs between two checks of `abort_if`. Each check waits for the GIL."""

_ONLY_HERE = (
    "is the project's own, and raftnodes do not have it. Use it in queries, and store what it gives "
    "in a column"
)


def _locked(method: T, lock_of: Callable[[Any], Any] = attrgetter("lock")) -> T:
    """Return the driver's method behind the connection's lock."""
    call: Any = method

    def locked(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        with lock_of(self):
            return call(self, *args, **kwargs)

    return cast("T", locked)


def _registering(method: Callable[..., None]) -> Any:
    """Likewise for a method that registers a function or collation, whose name it notes."""

    def register(self: LockedConnection, name: str, *args: Any, **kwargs: Any) -> None:
        self.made_by_user.add(name.lower())
        # Django registers its own functions before the guard is installed.
        if self.guard is not None and name.lower() not in PINNED_FUNCTIONS:
            self._of_project.add(name.lower())
        with self.lock:
            method(self, name, *args, **kwargs)

    return register


class LockedConnection(sqlite3.Connection):
    """The driver's connection, which one thread at a time may use."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self.lock = threading.RLock()
        self.made_by_user: set[str] = set()
        """The lower-case names of all functions and collations that Python code has registered."""
        self._of_project: set[str] = set()
        """The names in `made_by_user` that the project has registered, and that appliers lack."""
        self.may_have_spilled = False
        """Whether the open transaction may have pages in SQLite's write-ahead log."""
        self._extensible = False
        self.guard: Guard | None = None
        self._progress: tuple[Callable[[], Any], int] | None = None
        self._is_aborting: Callable[[], Any] | None = None
        self._plain = 0
        kwargs.pop("autocommit", None)  # It could make `rollback()` do nothing, or begin anew.
        super().__init__(*args, **kwargs)

    # -- what is fetched ------------------------------------------------------------------------

    # The project's row and text factories apply to the project's cursors only. These attributes hide
    # the driver's, so `execute()` and `rows()` fetch the stored values, on which the capture depends.
    row_factory: Any = None
    text_factory: Any = str

    def fetch(self, fetch: Callable[[], T]) -> T:
        """Call `fetch` with the project's text factory in force."""
        with self.lock:
            if self.text_factory is str:
                return fetch()
            _TEXT_FACTORY.__set__(self, self.text_factory)
            try:
                return fetch()
            finally:
                _TEXT_FACTORY.__set__(self, str)

    @contextmanager
    def plain(self) -> Iterator[None]:
        """Have the cursors that are made inside ignore the project's factories."""
        self._plain += 1
        try:
            yield
        finally:
            self._plain -= 1

    def cursor(self, factory: Any = None) -> Any:
        """Return a cursor that uses the project's factories, except inside `plain()`."""
        with self.lock:
            if factory is None:
                factory = LockedCursor if self._plain else ApplicationCursor
            made = super().cursor(factory)
            made.row_factory = None if self._plain else self.row_factory
            return made

    def execute(self, *args: Any) -> Any:
        """Execute a statement on a cursor that ignores the project's factories."""
        with self.lock:
            return super().cursor(LockedCursor).execute(*args)

    def executemany(self, *args: Any) -> Any:
        with self.lock:
            return super().cursor(LockedCursor).executemany(*args)

    def rows(self, sql: str, parameters: Sequence[Any] = ()) -> list[Any]:
        """Execute one of the backend's own statements, and return all its rows."""
        with self.lock:
            cursor = sqlite3.Cursor(self)
            try:
                return cursor.execute(sql, parameters).fetchall()
            finally:
                cursor.close()  # A query left half-read would pin the snapshot.

    def unguarded(self, *statements: str, parameters: Sequence[Any] = ()) -> None:
        """Execute statements of the backend's own that the guard would refuse to the project."""
        with self.guard or self.lock:
            for sql in statements:
                self.rows(sql, parameters)

    # -- the driver's methods, behind the lock --------------------------------------------------

    commit = _locked(sqlite3.Connection.commit)
    rollback = _locked(sqlite3.Connection.rollback)
    close = _locked(sqlite3.Connection.close)
    __exit__ = _locked(sqlite3.Connection.__exit__)
    set_trace_callback = _locked(sqlite3.Connection.set_trace_callback)
    create_function = _registering(sqlite3.Connection.create_function)
    create_aggregate = _registering(sqlite3.Connection.create_aggregate)
    create_window_function = _registering(sqlite3.Connection.create_window_function)
    create_collation = _registering(sqlite3.Connection.create_collation)

    def only_here(self, sql: str) -> str | None:
        """Return why appliers cannot execute this SQL, if it uses a function that they lack."""
        for token, is_collation in functions_and_collations(sql) if self._of_project else ():
            if token.unquoted.lower() in self._of_project:
                if is_collation:
                    return f"the collation {token.unquoted} {_ONLY_HERE}"
                if token.kind is TokenKind.WORD:
                    return f"the function {token.unquoted}() {_ONLY_HERE}"
        return None

    def refuse_own_functions(self, table: str) -> None:
        """Refuse a table whose definition uses one of the project's functions or collations."""
        if self._of_project:
            for each in objects_of(self, table):
                if each.type in {"table", "index"} and (reason := self.only_here(each.sql or "")):
                    _refuse(f'in "{each.name}" {reason}')

    def overrides(self, names: frozenset[str]) -> bool:
        """Return whether a function or collation of one of these names may not be SQLite's own."""
        return self._extensible or not names.isdisjoint(self.made_by_user)

    @property
    def is_customised(self) -> bool:
        """Whether a query may give another result on this connection than on a new one."""
        has_like_pragma = self.guard is not None and self.guard.has_like_pragma
        has_factory = self.row_factory is not None or self.text_factory is not str
        return bool(self._of_project) or self._extensible or has_like_pragma or has_factory

    def enable_load_extension(self, *args: Any) -> None:
        """Allow extensions, and assume from now on that they may replace any function."""
        self._extensible = True
        with self.lock:
            super().enable_load_extension(*args)

    def set_progress_handler(self, progress_handler: Callable[[], Any] | None, n: int) -> None:
        """Set the project's handler. SQLite allows one, so `abort_if` then checks at its interval."""
        self._progress = (progress_handler, n) if progress_handler and n > 0 else None
        self.abort_if(self._is_aborting)

    def abort_if(self, is_aborting: Callable[[], Any] | None) -> None:
        """Have SQLite abort a long statement as soon as this function returns something true.

        `interrupt()` would also abort all later statements, even a ROLLBACK, for as long as a query
        is half-read or a blob is open. FTS5 keeps one open until its transaction ends.
        """
        with self.lock:
            self._is_aborting = is_aborting
            handler, steps = self._progress or (is_aborting, STEPS_BETWEEN_CHECKS)
            if handler and is_aborting and handler is not is_aborting:
                super().set_progress_handler(lambda: handler() or is_aborting(), steps)
            else:
                super().set_progress_handler(handler, steps)

    # -- what would bypass replication ----------------------------------------------------------

    def guard_by(self, guard: Guard) -> None:
        """Have SQLite ask `guard` before it compiles a statement."""
        self.guard, self.isolation_level = guard, None
        super().set_authorizer(guard)

    def refuse_changes(self, sql: Any) -> None:
        """Refuse a write on the driver's own cursors, which the history would miss in a replay."""
        guard = self.guard
        if guard is None or guard.expects_changes or not isinstance(sql, str):
            return
        if classify(sql) is Kind.WRITE:
            _refuse(
                "rows are changed through Django's cursors, not the driver's own. "
                "Use django.db.connection.cursor()"
            )

    def set_authorizer(self, *args: Any, **kwargs: Any) -> Never:
        """Refuse: SQLite allows one authorizer, and that is the guard."""
        _refuse(
            "set_authorizer() would take the place of the authorizer that keeps writes from "
            "slipping past replication"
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
        """Open a blob for reading only. A write to it would pass neither triggers nor the guard."""
        if not readonly:
            _refuse(
                f'blobopen() would write "{table}" on this machine alone. '
                "Use UPDATE, or readonly=True to read"
            )
        with self.lock:
            return super().blobopen(table, column, row, readonly=True, name=name)

    def deserialize(self, *args: Any, **kwargs: Any) -> Never:
        """Refuse: the connection would leave the replicated file for a copy in memory."""
        _refuse("deserialize() would have this connection leave the replicated database")

    def setlimit(self, category: int, limit: int, /) -> int:
        """Set any of SQLite's limits except the depth of triggers, which the capture controls."""
        if category == sqlite3.SQLITE_LIMIT_TRIGGER_DEPTH:
            _refuse("the limit of triggers' depth is what keeps changes to transactions")
        return super().setlimit(category, limit)

    def setconfig(self, op: int, enable: bool = True, /) -> None:  # noqa: FBT001, FBT002
        """Set an option (Python 3.12 and later) if it affects no triggers, keys or schema."""
        if op not in _HARMLESS_SETTINGS:
            _refuse(
                "setconfig() may not switch what replication rests on. For foreign keys there is "
                "connection.disable_constraint_checking()"
            )
        super().setconfig(op, enable)  # type: ignore[misc]

    @property
    def isolation_level(self) -> Any:
        """Always None, since the backend executes BEGIN itself."""
        return None

    @isolation_level.setter
    def isolation_level(self, level: Any) -> None:
        if level is not None:
            _refuse("transactions of the driver's own. Use django.db.transaction")
        if not self.in_transaction:  # Otherwise the driver would commit.
            _ISOLATION_LEVEL.__set__(self, None)

    @property
    def autocommit(self) -> int:
        """Always the legacy setting (Python 3.12 and later), which leaves BEGIN to the backend."""
        return _LEGACY_TRANSACTION_CONTROL

    @autocommit.setter
    def autocommit(self, value: int) -> None:
        if value != _LEGACY_TRANSACTION_CONTROL:
            _refuse("transactions of the driver's own. Use django.db.transaction")


def _refuse(reason: str) -> Never:
    raise NotReplicable(f"Not replicable: {reason}.")


class LockedCursor(sqlite3.Cursor):
    """The driver's cursor, which takes its connection's lock for every call."""

    connection: LockedConnection

    def execute(self, *args: Any, **kwargs: Any) -> Self:
        with self.connection.lock:
            self.connection.refuse_changes(args[0] if args else None)
            return super().execute(*args, **kwargs)

    def executemany(self, *args: Any, **kwargs: Any) -> Self:
        with self.connection.lock:
            self.connection.refuse_changes(args[0] if args else None)
            return super().executemany(*args, **kwargs)

    executescript = _locked(sqlite3.Cursor.executescript, _CURSORS_LOCK)
    fetchone = _locked(sqlite3.Cursor.fetchone, _CURSORS_LOCK)
    fetchmany = _locked(sqlite3.Cursor.fetchmany, _CURSORS_LOCK)
    __next__ = _locked(sqlite3.Cursor.__next__, _CURSORS_LOCK)
    close = _locked(sqlite3.Cursor.close, _CURSORS_LOCK)

    def fetchall(self) -> list[Any]:
        """Fetch all rows. After an error, close the cursor, or it would pin the snapshot."""
        with self.connection.lock:
            try:
                return super().fetchall()
            except sqlite3.Error:
                self.close()
                raise


def _with_text_factory(fetch: Callable[..., Any]) -> Any:
    """Return the cursor's method with the project's text factory in force."""
    return lambda self, *args, **kw: self.connection.fetch(partial(fetch, self, *args, **kw))


class ApplicationCursor(LockedCursor):
    """The cursor that `connection.connection.cursor()` returns. It uses the project's factories."""

    fetchone = _with_text_factory(LockedCursor.fetchone)
    fetchmany = _with_text_factory(LockedCursor.fetchmany)
    fetchall = _with_text_factory(LockedCursor.fetchall)
    __next__ = _with_text_factory(LockedCursor.__next__)
