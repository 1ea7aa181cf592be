"""Django's SQLite backend, changed so that commits go through the replicated log.

A worker's connection never commits to the file. `transaction.py` captures what a transaction has
changed, rolls it back and proposes it, and `commit()` returns once this machine has applied it.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from sqlite3 import OperationalError as DriverError
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.db import OperationalError
from django.db.backends import utils
from django.db.backends.sqlite3 import base as sqlite3
from django.utils.functional import cached_property, classproperty
from django.utils.module_loading import import_string

from raftdjango.backends.sqlite3 import forking
from raftdjango.backends.sqlite3.capture.guard import Guard
from raftdjango.backends.sqlite3.client import DatabaseClient
from raftdjango.backends.sqlite3.connection import LockedConnection
from raftdjango.backends.sqlite3.cursor import ReplicatedCursor
from raftdjango.backends.sqlite3.database_file import CorruptionReporter, DatabaseFile
from raftdjango.backends.sqlite3.features import DatabaseFeatures
from raftdjango.backends.sqlite3.iterator import ChunkedCursor, ChunkPool, SpillingCursor
from raftdjango.backends.sqlite3.operations import DatabaseOperations
from raftdjango.backends.sqlite3.replication import (
    Replication,
    catch_up,
    check_installed,
    may_keep_file_open,
    replicate,
)
from raftdjango.backends.sqlite3.reuse import HoldingCursor, Reusable, idle_connections
from raftdjango.backends.sqlite3.schema import DatabaseSchemaEditor
from raftdjango.conf import database_directory_problem
from raftdjango.sql.classify import Kind, classify


class ReplicatedDatabaseWrapperMixin:
    """Makes Django's SQLite `DatabaseWrapper`, or a subclass of it, a replicated one."""

    replication: Replication
    connection: Any
    database_file: DatabaseFile
    run_on_commit: list[Any]
    init_commands: list[str]
    """The statements of `OPTIONS["init_command"]`. Django sets this attribute."""
    _reusable: Reusable | None = None
    _may_reuse = False
    _needs_rollback = False
    _asked_to_roll_back = False
    _is_manual = False
    """Whether the project has switched autocommit off itself, rather than through `atomic()`."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self._chunk_pool = ChunkPool()
        self.replication = Replication(self)  # type: ignore[arg-type]
        super().__init__(*args, **kwargs)
        forking.notice(self)

    # -- connecting -----------------------------------------------------------------------------

    def get_connection_params(self) -> dict[str, Any]:
        """Return Django's parameters for `sqlite3.connect()`, without `OPTIONS["raft"]`."""
        params: dict[str, Any] = super().get_connection_params()  # type: ignore[misc]
        params.pop("raft", None)
        if follow_parent := getattr(self.creation, "follow_parent", None):  # type: ignore[attr-defined]
            follow_parent()
        check_installed(self.alias)  # type: ignore[attr-defined]
        if self.is_in_memory_db():  # type: ignore[attr-defined]
            raise ImproperlyConfigured(
                f"DATABASES[{self.alias!r}]['NAME'] must be a file: its node applies "  # type: ignore[attr-defined]
                "what other machines write to it."
            )
        return params

    def get_new_connection(self, conn_params: dict[str, Any]) -> Any:
        """Return a connection to the local file with capture and guard, new or as good as new."""
        catch_up(self.alias)  # type: ignore[attr-defined]
        self.database_file = DatabaseFile(os.fspath(conn_params["database"]))
        options = type(self), conn_params, self.init_commands
        self._reusable = idle_connections.take(self.alias, self.database_file, options)  # type: ignore[attr-defined]
        if self._reusable is not None:
            self.replication.attach(self._reusable.local)
            return self._reusable.lend()
        try:
            connection = self._connect(conn_params)
        except DriverError as error:
            # SQLite only says that it cannot open the file.
            path = Path(conn_params["database"]).absolute()
            missing = database_directory_problem(self.alias, path)  # type: ignore[attr-defined]
            if missing:
                raise OperationalError(missing) from error
            raise
        try:
            self.database_file.pin(connection)
            local = replicate(connection, self.alias)  # type: ignore[attr-defined]
            self.replication.attach(local)
            for pragma in self._init_pragmas():
                local.run(partial(connection.execute, pragma))
        except BaseException:
            connection.close()
            raise
        # Other commands than PRAGMAs may do something for each connection.
        commands = [command for command in self.init_commands if command.strip()]
        if may_keep_file_open(self.alias) and commands == self._init_pragmas():  # type: ignore[attr-defined]
            self._reusable = Reusable(local, self.database_file, options)
            return self._reusable.lend()
        return connection

    def _connect(self, conn_params: dict[str, Any]) -> LockedConnection:
        """Connect without the PRAGMAs of `init_command`, which must pass the guard first."""
        forking.check(conn_params["database"])
        commands, pragmas = self.init_commands, self._init_pragmas()
        self.init_commands = [command for command in commands if command not in pragmas]
        try:
            return super().get_new_connection({**conn_params, "factory": LockedConnection})  # type: ignore[misc,no-any-return]
        finally:
            self.init_commands = commands

    def _init_pragmas(self) -> list[str]:
        return [command for command in self.init_commands if classify(command) is Kind.PRAGMA]

    def create_cursor(self, name: str | None = None) -> ReplicatedCursor:
        """Return a cursor whose writes are replicated."""
        return self.replicated_cursor(HoldingCursor)

    def replicated_cursor(self, factory: type[HoldingCursor]) -> ReplicatedCursor:
        """Return a cursor of this class that executes through the connection's transaction."""
        cursor: HoldingCursor = self.replication.capture.connection.cursor(factory=factory)
        cursor.connection = self.connection
        cursor.execute_statement = self.replication.transaction.execute
        return cursor

    def chunked_cursor(self) -> Any:
        """Return a cursor for `iterator()`, which keeps few rows in memory: see `iterator.py`."""
        self.close_if_health_check_failed()
        self.ensure_connection()  # type: ignore[attr-defined]
        with self.wrap_database_errors:
            if not self.autocommit or self.connection.is_customised:  # type: ignore[attr-defined]
                cursor: Any = self.replicated_cursor(SpillingCursor)
            else:
                self.replication.freshness.before_statement()
                cursor = self._own_connection_cursor()
            return self._prepare_cursor(cursor)  # type: ignore[attr-defined]

    def _own_connection_cursor(self) -> ChunkedCursor:
        if self._chunk_pool.idle:
            connection = self._chunk_pool.idle.pop()
        else:
            self.database_file.refuse_if_lost()
            connection = self._connect(self.get_connection_params())
            connection.execute("PRAGMA query_only = ON")
            # This guard never sees a transaction begin, and so refuses every write.
            connection.guard_by(Guard({}, connection.lock))
            for pragma in self._init_pragmas():
                connection.execute(pragma)
        cursor: ChunkedCursor = connection.cursor(factory=ChunkedCursor)
        cursor.pool = self._chunk_pool
        cursor.pool.in_use.add(cursor)
        return cursor

    def close_if_unusable_or_obsolete(self) -> None:
        """Between requests, also let go of a file that was replaced."""
        with self.between_requests():
            super().close_if_unusable_or_obsolete()  # type: ignore[misc]
        self._leave_old_file()

    @contextmanager
    def between_requests(self) -> Iterator[None]:
        """Let a `close()` inside keep SQLite's connection for another request: see `reuse.py`."""
        self._may_reuse = not self.errors_occurred and not self.in_atomic_block  # type: ignore[attr-defined]
        try:
            yield
        finally:
            self._may_reuse = False

    def close_if_health_check_failed(self) -> None:
        """Before each cursor and each transaction, also let go of a file that was replaced."""
        super().close_if_health_check_failed()  # type: ignore[misc]
        self._leave_old_file()

    def _leave_old_file(self: Any) -> None:
        is_idle = self.connection is not None and self.autocommit and not self.in_atomic_block
        if is_idle and self.database_file.is_superseded():
            self.close()

    @cached_property
    def wrap_database_errors(self) -> CorruptionReporter:
        """Translate the driver's errors as Django does, and report those that show damage."""
        return CorruptionReporter(self)

    def _close(self) -> None:
        reusable, self._reusable = self._reusable, None
        self.replication.detach()
        self._chunk_pool.close()
        if not self._may_reuse or reusable is None:
            super()._close()  # type: ignore[misc]
            return
        self.connection = None  # This ends the loan, unless the project or a cursor has it too.
        with self.wrap_database_errors:
            idle_connections.give_back(self.alias, reusable)  # type: ignore[attr-defined]

    def forget_parent(self: Any) -> None:
        """In a forked child, close all that is the parent's. An open transaction is lost here."""
        connection, self.connection, self._reusable = self.connection, None, None
        self.replication.detach(in_child=True)
        path = str(self.settings_dict["NAME"])
        pool, self._chunk_pool = self._chunk_pool, ChunkPool()
        pool.close()
        for cursor in list(pool.in_use):
            forking.close_inherited(cursor.connection, path, cursor)
        self.run_on_commit = []
        if self.in_atomic_block:
            # Django does the same when a connection is closed inside `atomic()`.
            self.closed_in_transaction = self.needs_rollback = True
        if connection is not None:
            forking.close_inherited(connection, path)

    # -- transactions ---------------------------------------------------------------------------

    def _set_autocommit(self, autocommit: bool) -> None:  # noqa: FBT001 - Django's signature
        """Commit when the project switches autocommit back on, as stock SQLite does.

        The driver itself always stays in autocommit, since the backend executes BEGIN.
        """
        was_manual, self._is_manual = self._is_manual, not autocommit
        if autocommit and was_manual:
            with self.wrap_database_errors:
                self.replication.transaction.commit()
        elif autocommit and self.replication.transaction.is_open:
            self._rollback()  # A signal handler's exception has broken off the commit.

    def set_autocommit(self, autocommit: bool, *args: Any, **kwargs: Any) -> None:  # noqa: FBT001
        """Allow the BEGIN that Django executes here for `atomic()`.

        The backend recognises that statement, because some projects replace the method that
        executes it.
        """
        django = self.replication.django
        before, django.is_beginning = django.is_beginning, not autocommit
        try:
            super().set_autocommit(autocommit, *args, **kwargs)  # type: ignore[misc]
        finally:
            django.is_beginning = before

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
        """Whether Django has to roll the open `atomic()` block back.

        For an aborted transaction this is False, unless the project has called
        `set_rollback(True)`. The block then ends in a commit, which raises the error again. After a
        silent rollback, code that had caught the conflict would believe that the block was
        committed.
        """
        return self._needs_rollback and (
            self._asked_to_roll_back or not self.replication.is_aborted
        )

    @needs_rollback.setter
    def needs_rollback(self, value: bool) -> None:
        self._needs_rollback = value
        self._asked_to_roll_back = False

    def set_rollback(self, rollback: bool) -> None:  # noqa: FBT001 - Django's signature
        """Remember that the project itself has asked for the rollback: see `needs_rollback`."""
        super().set_rollback(rollback)  # type: ignore[misc]
        self._asked_to_roll_back = rollback


class DatabaseWrapper(ReplicatedDatabaseWrapperMixin, sqlite3.DatabaseWrapper):
    """The connection class of the `ENGINE` "raftdjango.backends.sqlite3"."""

    display_name = "SQLite (replicated)"
    SchemaEditorClass = DatabaseSchemaEditor
    client_class = DatabaseClient
    features_class = DatabaseFeatures
    ops_class = DatabaseOperations

    @classproperty
    def creation_class(cls) -> Any:  # noqa: N805 - Django's decorator
        """The class by which Django's test runner makes test databases, and so enters test mode."""
        return import_string("raftdjango.testing.creation.DatabaseCreation")
