"""A subclass of Django's SQLite backend that commits through the replicated log.

A connection in an application process never commits to the database file. Instead, `transaction.py`
captures a transaction's changes, rolls them back and proposes them to the cluster. `commit()`
returns once this machine has applied the resulting entry.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from sqlite3 import DatabaseError as SQLiteDatabaseError
from sqlite3 import OperationalError as SQLiteOperationalError
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.db import OperationalError
from django.db.backends import utils
from django.db.backends.sqlite3 import base as sqlite3
from django.utils.functional import cached_property, classproperty
from django.utils.module_loading import import_string

from raftdjango.backends.sqlite3 import forking, tracing
from raftdjango.backends.sqlite3.capture.guard import Guard
from raftdjango.backends.sqlite3.client import DatabaseClient
from raftdjango.backends.sqlite3.connection import LockedConnection
from raftdjango.backends.sqlite3.cursor import ReplicatedCursor
from raftdjango.backends.sqlite3.database_file import CorruptionReporter, DatabaseFile
from raftdjango.backends.sqlite3.features import DatabaseFeatures
from raftdjango.backends.sqlite3.iterator import (
    ChunkedCursor,
    IteratorConnectionPool,
    SpillingCursor,
)
from raftdjango.backends.sqlite3.operations import DatabaseOperations
from raftdjango.backends.sqlite3.replication import (
    Replication,
    catch_up,
    check_installed,
    may_keep_file_open,
    replicate,
    unguarded_aliases,
)
from raftdjango.backends.sqlite3.reuse import ProxyCursor, ReusableConnection, idle_connections
from raftdjango.backends.sqlite3.schema import DatabaseSchemaEditor
from raftdjango.backends.sqlite3.transaction_state import Phase
from raftdjango.conf import database_directory_problem
from raftdjango.formats.sql.classify import StatementKind, classify


class _EnsureConnection:
    """Selects `ensure_connection()`, which test runners patch in order to forbid connections.

    An override that called `super()` would recurse forever in code that first saves the bound
    method, and then patches Django's method with a wrapper around it.
    """

    def __get__(self, wrapper: Any, owner: Any = None) -> Any:
        if wrapper is not None and wrapper.alias in unguarded_aliases:
            return wrapper._ensure_unguarded_connection
        inherited: Any = super(ReplicatedDatabaseWrapperMixin, wrapper or owner)
        return inherited.ensure_connection


class ReplicatedDatabaseWrapperMixin:
    """Adds replication to Django's SQLite `DatabaseWrapper` or to a subclass of it."""

    replication_class = Replication
    replication: Replication
    connection: Any
    database_file: DatabaseFile
    run_on_commit: list[Any]
    init_commands: list[str]
    """The statements in `OPTIONS["init_command"]`. Django sets this attribute."""
    _reusable: ReusableConnection | None = None
    _may_reuse = False
    _needs_rollback = False
    _rollback_requested = False
    _is_manual_commit = False
    """Whether the application has disabled autocommit explicitly rather than with `atomic()`."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self._iterator_pool = IteratorConnectionPool()
        self.replication = self.replication_class(self)  # type: ignore[arg-type]
        super().__init__(*args, **kwargs)
        forking.register(self)

    # -- Connecting -----------------------------------------------------------------------------

    ensure_connection = _EnsureConnection()

    def _ensure_unguarded_connection(self: Any) -> None:
        if self.connection is None:
            with self.wrap_database_errors:
                self.connect()

    def get_connection_params(self) -> dict[str, Any]:
        """Return Django's parameters for `sqlite3.connect()`, without `OPTIONS["raft"]`."""
        before_connecting = getattr(self.creation, "before_connecting", None)  # type: ignore[attr-defined]
        if before_connecting:
            before_connecting()
        params: dict[str, Any] = super().get_connection_params()  # type: ignore[misc]
        params.pop("raft", None)
        check_installed(self.alias)  # type: ignore[attr-defined]
        if self.is_in_memory_db():  # type: ignore[attr-defined]
            raise ImproperlyConfigured(
                f"DATABASES[{self.alias!r}]['NAME'] must be a file. In-memory databases are "  # type: ignore[attr-defined]
                "not supported, because the raftnode cannot apply replicated writes to them."
            )
        return params

    def get_new_connection(self, conn_params: dict[str, Any]) -> Any:
        """Return a new or reused connection to the local file, set up for replication."""
        catch_up(self.replication.django.alias)
        while True:
            self.database_file = DatabaseFile(os.fspath(conn_params["database"]))
            try:
                return self._open_database_file(conn_params)
            except SQLiteDatabaseError:
                # A raftnode invalidates the old file when it installs its first snapshot.
                if self.database_file.is_current():
                    raise

    def _open_database_file(self, conn_params: dict[str, Any]) -> Any:
        options = type(self), conn_params, self.init_commands
        self._reusable = idle_connections.checkout(self.alias, self.database_file, options)  # type: ignore[attr-defined]
        if self._reusable is not None:
            self.replication.attach(self._reusable.local)
            return self._reusable.lend()
        connection = self._connect_or_explain(conn_params)
        try:
            self.database_file.pin(connection)
            local = replicate(connection, self.replication.django.alias)
            self.replication.attach(local)
            for pragma in self._init_pragmas():
                local.run(partial(connection.execute, pragma))
        except BaseException:
            connection.close()
            raise
        # Only reuse the connection if all init commands are PRAGMAs. Other statements may have side
        # effects that the application expects on every new connection.
        commands = [command for command in self.init_commands if command.strip()]
        if may_keep_file_open(self.replication.django.alias) and commands == self._init_pragmas():
            self._reusable = ReusableConnection(local, self.database_file, options)
            return self._reusable.lend()
        return connection

    def _connect_or_explain(self, conn_params: dict[str, Any]) -> LockedConnection:
        """Connect, replacing SQLite's generic error with a more specific message if possible."""
        try:
            return self._connect(conn_params)
        except SQLiteOperationalError as error:
            path = Path(conn_params["database"]).absolute()
            problem = database_directory_problem(self.alias, path)  # type: ignore[attr-defined]
            if problem:
                raise OperationalError(problem) from error
            raise

    def _connect(self, conn_params: dict[str, Any]) -> LockedConnection:
        """Connect without running the `init_command` PRAGMAs, which the guard must check first."""
        forking.check_can_open(conn_params["database"])
        commands = self.init_commands
        pragmas = self._init_pragmas()
        self.init_commands = [command for command in commands if command not in pragmas]
        opened: list[LockedConnection] = []

        def open_connection(*args: Any, **kwargs: Any) -> LockedConnection:
            opened.append(LockedConnection(*args, **kwargs))
            return opened[0]

        try:
            return super().get_new_connection({**conn_params, "factory": open_connection})  # type: ignore[misc,no-any-return]
        except BaseException:
            # Django leaves the connection open if its first query fails, as on a corrupt file.
            for connection in opened:
                connection.close()
            raise
        finally:
            self.init_commands = commands

    def _init_pragmas(self) -> list[str]:
        return [
            command for command in self.init_commands if classify(command) is StatementKind.PRAGMA
        ]

    def create_cursor(self, name: str | None = None) -> ReplicatedCursor:
        """Return a cursor whose writes are replicated."""
        return self.replicated_cursor(ProxyCursor)

    def replicated_cursor(self, factory: type[ProxyCursor]) -> ReplicatedCursor:
        """Return a cursor of the given class that executes statements through `Transaction`."""
        cursor: ProxyCursor = self.replication.capture.connection.cursor(factory=factory)
        cursor.connection = self.connection
        cursor.execute_statement = self.replication.transaction.execute
        return cursor

    @property
    def queries_logged(self) -> bool:
        """Whether Django logs queries. It never logs raftdjango's polling (see `tracing.py`)."""
        return bool(super().queries_logged) and tracing.is_traced()  # type: ignore[misc]

    def make_cursor(self, cursor: Any) -> Any:
        """Wrap a cursor whose queries are not logged."""
        if tracing.is_traced():
            return super().make_cursor(cursor)  # type: ignore[misc]
        return tracing.UntracedCursorWrapper(cursor, self)

    def chunked_cursor(self) -> Any:
        """Return a memory-efficient cursor for `QuerySet.iterator()`. See `iterator.py`."""
        self.close_if_health_check_failed()
        self.ensure_connection()
        with self.wrap_database_errors:
            if not self.autocommit or self.connection.is_customized:  # type: ignore[attr-defined]
                cursor: Any = self.replicated_cursor(SpillingCursor)
            else:
                self.replication.transaction.before_direct_query()
                cursor = self._dedicated_connection_cursor()
            return self._prepare_cursor(cursor)  # type: ignore[attr-defined]

    def _dedicated_connection_cursor(self) -> ChunkedCursor:
        if self._iterator_pool.idle:
            connection = self._iterator_pool.idle.pop()
        else:
            self.database_file.raise_if_lost()
            connection = self._connect(self.get_connection_params())
            connection.execute("PRAGMA query_only = ON")
            # This connection never opens a transaction, so the guard rejects every write.
            connection.install_guard(Guard({}, connection.lock))
            for pragma in self._init_pragmas():
                connection.execute(pragma)
        cursor: ChunkedCursor = connection.cursor(factory=ChunkedCursor)
        cursor.alias = self.replication.django.alias
        cursor.proposer = self.replication.proposer
        cursor.database = self.replication.django.path
        cursor.pool = self._iterator_pool
        cursor.pool.in_use.add(cursor)
        return cursor

    def close_if_unusable_or_obsolete(self) -> None:
        """Extend Django's check to close the connection if the database file has been replaced."""
        with self.between_requests():
            super().close_if_unusable_or_obsolete()  # type: ignore[misc]
        self._close_if_file_replaced()

    @contextmanager
    def between_requests(self) -> Iterator[None]:
        """Allow `close()` to keep the SQLite connection for a later request. See `reuse.py`."""
        self._may_reuse = not self.errors_occurred and not self.in_atomic_block  # type: ignore[attr-defined]
        try:
            yield
        finally:
            self._may_reuse = False

    def close_if_health_check_failed(self) -> None:
        """Extend Django's health check to close the connection if the file has been replaced.

        Django calls this method before it creates a cursor or begins a transaction.
        """
        super().close_if_health_check_failed()  # type: ignore[misc]
        self._close_if_file_replaced()

    def _close_if_file_replaced(self: Any) -> None:
        is_idle = self.connection is not None and self.autocommit and not self.in_atomic_block
        if is_idle and self.database_file.is_superseded():
            self.close()

    @cached_property
    def wrap_database_errors(self) -> CorruptionReporter:
        """Translate `sqlite3` errors as Django does, and report any sign of corruption."""
        return CorruptionReporter(self)

    def _close(self) -> None:
        reusable = self._reusable
        self._reusable = None
        self.replication.detach()
        self._iterator_pool.close()
        if not self._may_reuse or reusable is None:
            super()._close()  # type: ignore[misc]
            return
        # Drop the reference so that the proxy is freed, unless other objects still refer to it.
        self.connection = None
        with self.wrap_database_errors:
            idle_connections.checkin(self.alias, reusable)  # type: ignore[attr-defined]

    def after_fork(self: Any) -> None:
        """In a forked child, close the inherited connections and discard any open transaction."""
        connection = self.connection
        self.connection = None
        self._reusable = None
        self.replication.detach(in_child=True)
        path = str(self.settings_dict["NAME"])
        pool = self._iterator_pool
        self._iterator_pool = IteratorConnectionPool()
        pool.close()
        for cursor in list(pool.in_use):
            forking.close_inherited(cursor.connection, path, cursor)
        self.run_on_commit = []
        if self.in_atomic_block:
            # Django sets the same flags when a connection is closed inside `atomic()`.
            self.closed_in_transaction = True
            self.needs_rollback = True
        if connection is not None:
            forking.close_inherited(connection, path)

    # -- Transactions ---------------------------------------------------------------------------

    def _set_autocommit(self, autocommit: bool) -> None:  # noqa: FBT001 - Django's signature
        """Commit when the application re-enables autocommit, as the stock SQLite backend does.

        The `sqlite3` connection always stays in autocommit mode, because this backend executes
        BEGIN itself.
        """
        was_manual_commit = self._is_manual_commit
        self._is_manual_commit = not autocommit
        if autocommit and was_manual_commit:
            with self.wrap_database_errors:
                self.replication.transaction.commit()
        elif autocommit and self.replication.transaction.state.phase is not Phase.IDLE:
            self._rollback()  # An exception from a signal handler interrupted the commit.

    def set_autocommit(self, autocommit: bool, *args: Any, **kwargs: Any) -> None:  # noqa: FBT001
        """Allow the BEGIN statement that Django executes from this method for `atomic()`.

        The backend intercepts BEGIN instead of overriding `_start_transaction_under_autocommit()`,
        because some projects monkey-patch that method.
        """
        django = self.replication.django
        was_beginning = django.is_beginning
        django.is_beginning = not autocommit
        try:
            super().set_autocommit(autocommit, *args, **kwargs)  # type: ignore[misc]
        finally:
            django.is_beginning = was_beginning

    def _commit(self) -> None:
        if self.connection is not None:
            with utils.debug_transaction(self, "COMMIT"), self.wrap_database_errors:
                self.replication.transaction.commit()

    def _rollback(self) -> None:
        if self.connection is not None:
            with utils.debug_transaction(self, "ROLLBACK"), self.wrap_database_errors:
                self.replication.transaction.roll_back()

    @property
    def needs_rollback(self) -> bool:
        """Whether Django must roll back the current `atomic()` block.

        This is False for an aborted transaction, unless the application has called
        `set_rollback(True)`. Django then tries to commit the block, which raises the error again.
        If the block were rolled back silently, code that had caught the conflict would wrongly
        assume that the transaction had been committed.
        """
        return self._needs_rollback and (
            self._rollback_requested or not self.replication.is_aborted
        )

    @needs_rollback.setter
    def needs_rollback(self, value: bool) -> None:
        self._needs_rollback = value
        self._rollback_requested = False

    def set_rollback(self, rollback: bool) -> None:  # noqa: FBT001 - Django's signature
        """Record that the application explicitly requested a rollback. See `needs_rollback`."""
        super().set_rollback(rollback)  # type: ignore[misc]
        self._rollback_requested = rollback


class DatabaseWrapper(ReplicatedDatabaseWrapperMixin, sqlite3.DatabaseWrapper):
    """The database wrapper for the "raftdjango.backends.sqlite3" engine."""

    display_name = "SQLite (replicated)"
    SchemaEditorClass = DatabaseSchemaEditor
    client_class = DatabaseClient
    features_class = DatabaseFeatures
    ops_class = DatabaseOperations

    @classproperty
    def creation_class(cls) -> Any:  # noqa: N805 - Django's decorator
        """The class that creates test databases for Django's test runner and enables test mode."""
        return import_string("raftdjango.testing.creation.DatabaseCreation")
