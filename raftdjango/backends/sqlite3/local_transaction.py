"""SQLite's own transaction on the local file. A worker writes in it and always rolls it back."""

from __future__ import annotations

import sqlite3
import threading
from contextlib import contextmanager, suppress
from enum import Enum
from typing import TYPE_CHECKING, Any, NamedTuple

from django.db.backends import utils

from raftdjango.exceptions import ClusterUnavailable, NotReplicable
from raftdjango.sql.explain import Explainer

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raftdjango.backends.sqlite3.capture.table_specs import TableSpec
    from raftdjango.backends.sqlite3.capture.triggers import Capture

STATE_SQL = "SELECT schema_version, applied_index, applied_term FROM main.raftdjango_state"
_ROLLBACK = "ROLLBACK /* raftdjango */"
"""With the usual spelling, the project's ROLLBACK would come from the cache, unseen by the guard."""
NOT_SET_UP = (
    "This database has not been set up for replication yet. Its node does that: "
    "start it with manage.py raftnode."
)
SPILL, NEVER_SPILL = (f"PRAGMA main.cache_spill = -{kib}" for kib in (8 * 1024, 2**31 - 1))
"""How much of the changed pages a migration keeps in memory, after and before its first DDL."""


class LocalState(Enum):
    """Whether the local transaction is closed, reads, or holds SQLite's write lock."""

    IDLE = "no transaction"
    READING = "begun, on a snapshot"
    WRITING = "has SQLite's write lock, so the applier waits"


class Snapshot(NamedTuple):
    """Identifies a state of the database by the last entry that was applied to it."""

    schema_version: int = 0
    index: int = 0  # type: ignore[assignment]
    term: int = 0


class Interrupted(Exception):
    """The transaction has to yield during a statement, and then executes that statement again."""


class LocalTransaction:
    """Opens and rolls back SQLite's transactions on one connection, and runs statements in them."""

    def __init__(self, capture: Capture, set_up: Callable[[], None]) -> None:
        """`set_up` is called for a database that no raftnode has set up, and may start one."""
        self._set_up = set_up
        self.capture, self.connection, self.guard = capture, capture.connection, capture.guard
        self.explainer = Explainer(capture.explain, capture.guard)
        self.timeout_s = self._busy_timeout_ms() / 1000
        """The database's `OPTIONS["timeout"]`."""
        self.state = LocalState.IDLE
        self.is_migrating = False
        self._interrupting = threading.Lock()
        self._is_running = False
        self._interrupts: list[None] = []
        """Not empty once the running statement is to be aborted."""

    def _busy_timeout_ms(self) -> int:
        return int(self.connection.rows("PRAGMA busy_timeout")[0][0])

    def spec(self, name: str) -> TableSpec | None:
        """Describe a table, or return None if its rows cannot be replicated."""
        try:
            return self.capture.spec(utils.strip_quotes(name))
        except NotReplicable:
            return None

    @contextmanager
    def migrating(self) -> Iterator[None]:
        """Let the transactions inside rebuild and index tables of any size in flat memory.

        Other transactions keep all in memory, so that a forked child can close the connection.
        """
        connection = self.connection
        if connection.in_transaction or self.is_migrating:  # SQLite would refuse the change.
            yield
            return
        ((secure_delete,),) = connection.rows("PRAGMA main.secure_delete")
        self.capture.set_temp_store("FILE")
        # Overwriting a dropped table takes long, and this connection only rolls back.
        connection.unguarded("PRAGMA main.secure_delete = OFF")
        connection.unguarded(NEVER_SPILL, NEVER_SPILL.replace("main", "temp"))
        self.is_migrating = True
        try:
            yield
        finally:
            self.is_migrating = False
            with suppress(sqlite3.Error):  # The project's code may have closed the connection.
                connection.unguarded("PRAGMA cache_spill = OFF")
                connection.unguarded(f"PRAGMA main.secure_delete = {secure_delete}")
                self.capture.set_temp_store("MEMORY")

    def allow_spill(self) -> None:
        """In a migration, let SQLite move this transaction's pages to its write-ahead log."""
        if self.is_migrating and not self.connection.may_have_spilled:
            self.connection.may_have_spilled = True
            self.connection.unguarded(SPILL)

    def open_to_read(self) -> None:
        """Begin a transaction. SQLite takes its snapshot at the first read."""
        self.connection.unguarded("BEGIN")
        self.state, self.guard.transaction_open = LocalState.READING, True

    def open_to_write(self, wait_s: float) -> bool:
        """Begin with SQLite's write lock. Return False if that is not free within `wait_s`."""
        connection, capture = self.connection, self.capture
        usual_ms = self._busy_timeout_ms()
        connection.unguarded(f"PRAGMA busy_timeout = {int(1000 * wait_s)}")
        try:
            while True:
                capture.prepare_journal()
                connection.unguarded("BEGIN IMMEDIATE")
                if capture.is_current:
                    break
                self.close()  # Another connection has changed the schema.
                capture.follow_schema()
        except sqlite3.OperationalError as error:
            if error.sqlite_errorcode & 0xFF not in {sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED}:
                raise
            return False
        finally:
            connection.unguarded(f"PRAGMA busy_timeout = {usual_ms}")
        self.state, self.guard.transaction_open = LocalState.WRITING, True
        # The callback is a built-in method on purpose. Python code would run pending signal handlers,
        # and `sqlite3` drops any exception of a callback, even a KeyboardInterrupt.
        connection.abort_if(self._interrupts.__len__)
        self.guard.compiled_uncaptured_write |= not capture.foreign_keys_enabled()
        capture.allow_changes()
        return True

    def close(self) -> None:
        """Roll back. Writes are forbidden first, so that none can slip in after the rollback."""
        connection, capture = self.connection, self.capture
        with connection.lock:
            if self.state is LocalState.IDLE and not connection.in_transaction:
                return
            connection.abort_if(None)
            self._interrupts.clear()
            capture.forbid_changes()
            self.guard.transaction_open = False
            if connection.in_transaction:
                connection.unguarded(_ROLLBACK)
            if connection.may_have_spilled:
                connection.unguarded(NEVER_SPILL)
                connection.may_have_spilled = False
            capture.sync_after_rollback()
            capture.invalidate_statement_cache()
            self.state = (
                LocalState.IDLE
            )  # Only now, so that a close which is broken off is repeated.

    def snapshot(self) -> Snapshot:
        """Return the state of the database that the connection sees now."""
        found = self._state_rows()
        if not found and self.state is not LocalState.WRITING:
            # No transaction gets past this on such a file, so an open one has read nothing yet. Its
            # lock would keep the raftnode out.
            was_open = self.state is LocalState.READING
            self.close()
            self._set_up()
            if was_open:
                self.capture.follow_schema()
                self.open_to_read()
            found = self._state_rows()
        if not found:
            raise ClusterUnavailable(NOT_SET_UP)
        return Snapshot(*found[0])

    def _state_rows(self) -> list[Any]:
        try:
            return self.connection.rows(STATE_SQL)
        except sqlite3.OperationalError as error:
            if "raftdjango_state" not in str(error):
                raise
            return []

    def interrupt(self) -> None:
        """From another thread, break off a running statement that keeps the applier waiting."""
        with self._interrupting:
            if self._is_running and self.state is LocalState.WRITING:
                self._interrupts.append(None)

    @contextmanager
    def trial(self) -> Iterator[None]:
        """Ignore the error of a query that looks ahead at a write, which will report it itself.

        But after a disk error SQLite may have rolled the transaction back, and would then commit
        that write to the local file.
        """
        try:
            yield
        except sqlite3.Error:
            if not self.connection.in_transaction:
                raise

    def run(self, execute: Callable[[], Any]) -> None:
        """Execute a statement, with capture triggers on every table that it writes."""
        with self.connection.lock:
            try:
                self.guard.is_executing = True
                while missing := self._try(execute):
                    self.capture.install(missing)
            finally:
                self.guard.is_executing = False

    def _try(self, execute: Callable[[], Any]) -> str | None:
        """Execute the statement, or return a table that it would write without capture triggers."""
        guard = self.guard
        guard.reset()
        try:
            self._is_running = True
            execute()
        except sqlite3.Error as error:
            if self._interrupts:
                raise Interrupted from error
            if guard.error is not None:
                raise guard.error from error
            if guard.missing_table is None:
                raise
            if self.state is not LocalState.WRITING:
                raise NotReplicable(
                    f'Not replicable: the write of "{guard.missing_table}" was not '
                    "recognised as one in this statement."
                ) from error
            return guard.missing_table
        finally:
            self._is_running = False
            with self._interrupting:  # No interrupt may hit the backend's next statement.
                self._interrupts.clear()
        return None
