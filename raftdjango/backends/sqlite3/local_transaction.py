"""Manages the local SQLite transaction, which is always rolled back and never committed."""

from __future__ import annotations

import sqlite3
import threading
import time
from contextlib import contextmanager, suppress
from enum import Enum
from typing import TYPE_CHECKING, Any, NamedTuple

from django.db.backends import utils

from raftdjango.exceptions import ClusterUnavailable, NotReplicable
from raftdjango.formats.sql.explain import Explainer
from raftdjango.utils.advice import HERE, command

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raftdjango.backends.sqlite3.capture.table_specs import TableSpec
    from raftdjango.backends.sqlite3.capture.triggers import Capture
    from raftdjango.backends.sqlite3.footprint import Step

STATE_SQL = "SELECT schema_version, applied_index, applied_term FROM main.raftdjango_state"
_ROLLBACK_SQL = "ROLLBACK /* raftdjango */"
"""The backend's own ROLLBACK statement, with a comment that makes its text unique.

Otherwise, a ROLLBACK from the application would hit the statement cache and bypass the guard.
"""
NOT_SET_UP_MESSAGE = (
    "This database has not been set up for replication yet. To set it up, start the raftnode with "
    f"'{command('start', node=HERE)}'."
)
ALLOW_SPILL_SQL = f"PRAGMA main.cache_spill = -{8 * 1024}"
"""Allows dirty pages beyond 8 MiB to spill to disk once a migration has started executing DDL."""
NEVER_SPILL_SQL = f"PRAGMA main.cache_spill = -{2**31 - 1}"
"""Keeps all dirty pages in memory. Used until a migration's first DDL statement."""


class LocalState(Enum):
    """The state of the local SQLite transaction."""

    IDLE = "no transaction is open"
    READING = "reading from a snapshot"
    WRITING = "holding SQLite's write lock, which blocks the applier"


class Snapshot(NamedTuple):
    """Identifies a state of the database by the last entry that was applied to it."""

    schema_version: int = 0
    index: int = 0  # type: ignore[assignment]
    term: int = 0


class Interrupted(Exception):
    """Raised to yield the write lock during a statement. The statement is then retried."""


class LocalTransaction:
    """Begins and rolls back SQLite transactions on one connection, and runs statements in them."""

    def __init__(self, capture: Capture, set_up: Callable[[], None]) -> None:
        """Store the `set_up` callback, which starts a raftnode for an uninitialized database."""
        self._set_up = set_up
        self.capture = capture
        self.connection = capture.connection
        self.guard = capture.guard
        self.explainer = Explainer(capture.explain, capture.guard)
        self.timeout_s = self._busy_timeout_ms() / 1000
        """The database's `OPTIONS["timeout"]` setting."""
        self.state = LocalState.IDLE
        self.began_at = 0.0
        """The monotonic time at which the latest read transaction began."""
        self.is_migrating = False
        self._interrupt_lock = threading.Lock()
        self._is_running = False
        self._interrupts: list[None] = []
        """A list used as a flag. It is non-empty if the running statement should be aborted."""
        self.steps: list[Step] = []
        """The effects of the statements that the latest write transaction replicates as SQL."""

    def _busy_timeout_ms(self) -> int:
        return int(self.connection.rows("PRAGMA busy_timeout")[0][0])

    def spec(self, name: str) -> TableSpec | None:
        """Return the spec of a table, or None if its rows cannot be replicated."""
        try:
            return self.capture.spec(utils.strip_quotes(name))
        except NotReplicable:
            return None

    @contextmanager
    def migrating(self) -> Iterator[None]:
        """Allow transactions in this block to rebuild and index large tables in constant memory.

        Other transactions keep all their changes in memory, so that a forked child can safely close
        the connection.
        """
        connection = self.connection
        # SQLite does not allow these settings to be changed during a transaction.
        if connection.in_transaction or self.is_migrating:
            yield
            return
        ((secure_delete,),) = connection.rows("PRAGMA main.secure_delete")
        self.capture.set_temp_store("FILE")
        # Overwriting a dropped table is slow, and unnecessary on a connection that never commits.
        connection.unguarded("PRAGMA main.secure_delete = OFF")
        connection.unguarded(NEVER_SPILL_SQL)
        self.is_migrating = True
        try:
            yield
        finally:
            self.is_migrating = False
            with suppress(sqlite3.Error):  # The application may have closed the connection.
                connection.unguarded("PRAGMA cache_spill = OFF")
                connection.unguarded(f"PRAGMA main.secure_delete = {secure_delete}")
                self.capture.set_temp_store("MEMORY")

    def allow_spill(self) -> None:
        """During a migration, allow SQLite to spill uncommitted pages to the write-ahead log."""
        if self.is_migrating and not self.connection.may_have_spilled:
            self.connection.may_have_spilled = True
            self.connection.unguarded(ALLOW_SPILL_SQL)

    def begin_read(self) -> None:
        """Begin a read transaction. SQLite takes the snapshot at the first read."""
        self.connection.unguarded("BEGIN")
        self.began_at = time.monotonic()
        self.state = LocalState.READING
        self.guard.transaction_open = True

    def begin_write(self, timeout_s: float) -> bool:
        """Begin a write transaction. Return False if SQLite is still locked after `timeout_s`."""
        connection = self.connection
        capture = self.capture
        original_timeout_ms = self._busy_timeout_ms()
        connection.unguarded(f"PRAGMA busy_timeout = {int(1000 * timeout_s)}")
        try:
            while True:
                capture.prepare_journal()
                connection.unguarded("BEGIN IMMEDIATE")
                if capture.is_current:
                    break
                self.close()  # Another connection has changed the schema.
                capture.sync_schema()
        except sqlite3.OperationalError as error:
            if error.sqlite_errorcode & 0xFF not in {sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED}:
                raise
            return False
        finally:
            connection.unguarded(f"PRAGMA busy_timeout = {original_timeout_ms}")
        self.state = LocalState.WRITING
        self.steps = []
        connection.last_write.rewind()
        self.guard.transaction_open = True
        # The callback must be a built-in method. A Python function would run pending signal
        # handlers, and `sqlite3` swallows all exceptions from callbacks, even KeyboardInterrupt.
        connection.abort_if(self._interrupts.__len__)
        if not capture.foreign_keys_enabled():
            self.guard.compiled_uncaptured_write = True
        capture.allow_changes()
        return True

    def close(self) -> None:
        """Disable writes before rolling back, so that a later write cannot be committed locally."""
        connection = self.connection
        capture = self.capture
        with connection.lock:
            if self.state is LocalState.IDLE and not connection.in_transaction:
                return
            connection.abort_if(None)
            self._interrupts.clear()
            capture.forbid_changes()
            self.guard.transaction_open = False
            if connection.in_transaction:
                connection.unguarded(_ROLLBACK_SQL)
            if connection.may_have_spilled:
                connection.unguarded(NEVER_SPILL_SQL)
                connection.may_have_spilled = False
            capture.sync_after_rollback()
            capture.invalidate_statement_cache()
            # Set the state last, so that an interrupted cleanup is repeated by the next call.
            self.state = LocalState.IDLE

    def snapshot(self) -> Snapshot:
        """Return the state of the database that the connection currently sees."""
        rows = self._state_rows()
        if not rows and self.state is not LocalState.WRITING:
            # The database is not initialized. Close any open transaction, because its lock would
            # block the raftnode. This is safe, since no transaction can read from such a database
            # without reaching this point first.
            was_open = self.state is LocalState.READING
            self.close()
            self._set_up()
            if was_open:
                self.capture.sync_schema()
                self.begin_read()
            rows = self._state_rows()
        if not rows:
            raise ClusterUnavailable(NOT_SET_UP_MESSAGE)
        return Snapshot(*rows[0])

    def _state_rows(self) -> list[Any]:
        try:
            return self.connection.rows(STATE_SQL)
        except sqlite3.OperationalError as error:
            if "raftdjango_state" not in str(error):
                raise
            return []

    def interrupt(self) -> None:
        """Abort the running statement if it is blocking the applier. Any thread may call this."""
        with self._interrupt_lock:
            if self._is_running and self.state is LocalState.WRITING:
                self._interrupts.append(None)

    @property
    def is_interrupted(self) -> bool:
        """Whether `interrupt()` has been called during the running statement."""
        return bool(self._interrupts)

    @contextmanager
    def aborting_if(self, should_abort: Callable[[], bool], frequency: int) -> Iterator[None]:
        """Let `should_abort` decide when to abort a statement. It must check `is_interrupted`."""
        try:
            self.connection.abort_if(should_abort, frequency)
            yield
        finally:
            self.connection.abort_if(self._interrupts.__len__)

    @contextmanager
    def ignore_probe_errors(self) -> Iterator[None]:
        """Ignore errors from a query that previews a write, since the write will raise them again.

        If SQLite has rolled back the transaction, for example after a disk error, the error is
        propagated. Otherwise, the write would be committed directly to the local file.
        """
        try:
            yield
        except sqlite3.Error:
            if not self.connection.in_transaction:
                raise

    def run(self, execute: Callable[[], Any]) -> None:
        """Execute a statement, installing capture triggers on every table that it writes to."""
        with self.connection.lock:
            try:
                self.guard.is_executing = True
                while uncaptured_table := self._try_execute(execute):
                    self.capture.install(uncaptured_table)
            finally:
                self.guard.is_executing = False

    def run_query_only_pragma(self, execute: Callable[[], Any]) -> None:
        """Execute `PRAGMA query_only`, so that SQLite reports the value that the project set."""
        with self.connection.lock:
            try:
                self.connection.unguarded(f"PRAGMA query_only = {int(self.guard.is_query_only)}")
                self.run(execute)
            finally:
                self.connection.unguarded("PRAGMA query_only = OFF")

    def check_writable(self) -> None:
        """Raise SQLite's error for a write if the project has enabled `PRAGMA query_only`."""
        if self.guard.is_query_only:
            error = sqlite3.OperationalError("attempt to write a readonly database")
            error.sqlite_errorcode = sqlite3.SQLITE_READONLY
            error.sqlite_errorname = "SQLITE_READONLY"
            raise error

    def _try_execute(self, execute: Callable[[], Any]) -> str | None:
        """Execute the statement, or return the name of a table that needs capture triggers."""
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
                    "This statement cannot be replicated, because it modifies the table "
                    f'"{guard.missing_table}" but was not recognized as a write.'
                ) from error
            return guard.missing_table
        finally:
            self._is_running = False
            with self._interrupt_lock:  # A late interrupt must not abort the next statement.
                self._interrupts.clear()
        return None
