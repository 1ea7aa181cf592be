"""The SQLite authorizer for an application process's connection.

SQLite calls the authorizer, or guard, while it compiles a statement. The guard rejects SQL that
would bypass replication. If the statement would write to a table that has no capture triggers, even
through a cascade, the guard reports that table so that the caller can install the triggers and
retry.

Statements in the driver's cache are not recompiled, so they bypass the guard.
`Capture.forbid_changes()` and `Capture.invalidate_statement_cache()` close that gap.
"""

from __future__ import annotations

import sqlite3
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from raftdjango.backends.sqlite3.capture import pragmas
from raftdjango.backends.sqlite3.capture.project_triggers import ProjectTriggers
from raftdjango.exceptions import NotReplicable
from raftdjango.formats.sql.virtual_tables import DETERMINISTIC_MODULES
from raftdjango.formats.system_tables.schema import PREFIX
from raftdjango.formats.system_tables.statistics import analyzes_own_table

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping
    from contextlib import AbstractContextManager
    from typing import Self

    from raftdjango.formats.entries import Table

JOURNAL = "raftdjango_journal"
CHANGED_ROWS = "raftdjango_changed_rows"
"""The trigger that lists the rows of a large statement, and the prefix of its temporary tables."""

_READ_ACTIONS = frozenset(
    {sqlite3.SQLITE_READ, sqlite3.SQLITE_SELECT, sqlite3.SQLITE_FUNCTION, sqlite3.SQLITE_RECURSIVE}
)
_CATALOG_TABLES = frozenset(
    {"sqlite_master", "sqlite_schema", "sqlite_temp_master", "sqlite_temp_schema"}
)
_WRITE_ACTIONS = frozenset({sqlite3.SQLITE_INSERT, sqlite3.SQLITE_UPDATE, sqlite3.SQLITE_DELETE})
_SCHEMA_ACTIONS = {
    sqlite3.SQLITE_CREATE_INDEX,
    sqlite3.SQLITE_CREATE_TABLE,
    sqlite3.SQLITE_CREATE_TRIGGER,
    sqlite3.SQLITE_CREATE_VIEW,
    sqlite3.SQLITE_CREATE_VTABLE,
    sqlite3.SQLITE_DROP_INDEX,
    sqlite3.SQLITE_DROP_TABLE,
    sqlite3.SQLITE_DROP_TRIGGER,
    sqlite3.SQLITE_DROP_VIEW,
    sqlite3.SQLITE_DROP_VTABLE,
    sqlite3.SQLITE_ALTER_TABLE,
    sqlite3.SQLITE_REINDEX,
    sqlite3.SQLITE_ANALYZE,
}
_MAINTENANCE_ACTIONS = {sqlite3.SQLITE_REINDEX, sqlite3.SQLITE_ANALYZE}
"""Actions that are allowed even on raftdjango's system tables.

REINDEX and ANALYZE do not modify rows, and they process every table when given no argument.
"""
_UNSUPPORTED_ACTION_MESSAGES = {
    sqlite3.SQLITE_ATTACH: (
        "ATTACH and VACUUM are not supported on a replicated database, because they would affect "
        "only this machine's database file."
    ),
    sqlite3.SQLITE_DETACH: (
        "DETACH is not supported on a replicated database, because it would affect only this "
        "machine's connection."
    ),
    sqlite3.SQLITE_CREATE_TEMP_TABLE: (
        "Temporary tables are not supported on a replicated database, because they would be lost "
        "at the end of the transaction. Use a database that is not replicated."
    ),
}
_UNSUPPORTED_DEFAULT_MESSAGE = "This operation is not supported on a replicated database."


class WritesVirtualTable(NotReplicable):
    """The statement writes to a virtual table, so it must be replicated as SQL."""


class Guard:
    """The authorizer callback, which also records information about the last statement."""

    def __init__(
        self, captured_tables: Mapping[str, Table], lock: AbstractContextManager[Any]
    ) -> None:
        self._captured_tables = captured_tables
        self._lock = lock
        self._disabled_depth = 0
        self._as_statement_depth = 0
        self.is_executing = False
        """Whether a Django cursor is currently executing a statement that may change rows."""
        self.is_explaining = False
        """Whether the current statement is an EXPLAIN, which never runs the write it describes."""
        self.skips_capture = False
        """Whether replicable tables may be written to even if they have no capture triggers."""
        self.replicable_tables: set[str] = set()
        """The tables that were verified to be replicable while `skips_capture` was set."""
        self.transaction_open = False
        """Whether the backend has an open transaction. Savepoints and writes need a transaction."""
        self.compiled_uncaptured_write = False
        """Whether the statement cache may contain a write that fires no capture trigger."""
        self.missing_table: str | None = None
        """The table that the last statement tried to write to, if it has no capture triggers."""
        self.error: NotReplicable | None = None
        """The error to raise if the guard rejected the last statement."""
        self.created_tables: list[str] = []
        """The tables created by the last statement."""
        self.project = ProjectTriggers()
        """The project's triggers and virtual tables, as of the last write."""
        self.foreign_keys_may_be_off = True
        """Whether foreign key enforcement may have been disabled since it was last checked."""
        self.has_set_pragma = False
        """Whether the project has changed a PRAGMA setting since this flag was last cleared."""
        self.is_query_only = False
        """Whether the project has enabled `PRAGMA query_only`.

        SQLite's own flag stays off, because it would also forbid the journal and any replay.
        """
        self.has_like_pragma = False
        """Whether the project has executed `PRAGMA case_sensitive_like`."""
        self.wants_recursion = False
        """Whether the project has explicitly enabled `PRAGMA recursive_triggers`."""
        self.is_recursive = True
        """Whether `PRAGMA recursive_triggers` is currently enabled."""
        self.replace_clause: str | None = None
        """The conflict clause of the current write, if replaced rows cannot be captured.

        The value is " OR REPLACE" if the statement itself specifies REPLACE, and "" if REPLACE is
        specified only in a table definition. It is None for all other writes.
        """
        self.observer: Callable[..., None] | None = None
        """An optional callback that receives the arguments of every authorizer call."""

    @property
    def expects_changes(self) -> bool:
        """Whether it is safe to pass a write to SQLite.

        This is the case if the backend expects the write, or if no transaction is open, so that the
        write is certain to fail.
        """
        return self.is_executing or self._disabled_depth > 0 or not self.transaction_open

    def disabled(self) -> Self:
        """Return a reentrant context manager that disables all checks for internal statements.

        The guard acts as its own context manager to minimize overhead on this hot path.
        """
        return self

    def __enter__(self) -> None:
        self._lock.__enter__()  # The watchdog thread uses this context manager too.
        self._disabled_depth += 1

    def __exit__(self, *error: object) -> None:
        self._disabled_depth -= 1
        self._lock.__exit__(None, None, None)

    @contextmanager
    def as_statement(self) -> Iterator[None]:
        """Allow DDL and uncaptured writes, for a statement that is replicated as SQL."""
        self.compiled_uncaptured_write = True
        self._as_statement_depth += 1
        try:
            yield
        finally:
            self._as_statement_depth -= 1

    @contextmanager
    def uncaptured(self) -> Iterator[None]:
        """Allow writes without capture triggers, if the caller records or discards the changes."""
        self.compiled_uncaptured_write = True
        self.skips_capture = True
        try:
            yield
        finally:
            self.skips_capture = False

    def reset(self) -> None:
        """Clear the information recorded about the last statement."""
        self.is_explaining = False
        self.missing_table = None
        self.error = None
        self.created_tables.clear()

    def __call__(
        self,
        action: int,
        first: str | None,
        second: str | None,
        database: str | None,
        trigger: str | None,
    ) -> int:
        """Allow, ignore or deny an action. See `sqlite3_set_authorizer()` for the arguments."""
        # complexity: 11, because the exemptions must be checked in order before any denial.
        if self.observer is not None:
            self.observer(action, first, second, database, trigger)
        if action in _READ_ACTIONS or self._disabled_depth:
            return sqlite3.SQLITE_OK
        # Many pragmas take effect when they are compiled, even under EXPLAIN.
        if self.is_explaining and action != sqlite3.SQLITE_PRAGMA:
            return sqlite3.SQLITE_OK
        if action in _WRITE_ACTIONS:
            table = first or ""
            if second == "ROWID" and database == "main":
                return self._authorize_rowid_update(table)
            return self._authorize_write(table, database, trigger)
        return self._authorize_other_action(action, first or "", second)

    def _authorize_other_action(self, action: int, first: str, second: str | None) -> int:
        """Authorize an action that neither reads nor writes rows."""
        if action == sqlite3.SQLITE_SAVEPOINT and self.transaction_open:
            return sqlite3.SQLITE_OK
        if action == sqlite3.SQLITE_PRAGMA:
            return self._authorize_pragma(first.lower(), second)
        if action in _SCHEMA_ACTIONS and self._as_statement_depth:
            return self._authorize_schema_change(action, first, second or "")
        if action in {sqlite3.SQLITE_TRANSACTION, sqlite3.SQLITE_SAVEPOINT}:
            return self._deny(
                f"{first} cannot be executed as raw SQL, because it would bypass replication. "
                "Use django.db.transaction instead."
            )
        return self._deny(_UNSUPPORTED_ACTION_MESSAGES.get(action, _UNSUPPORTED_DEFAULT_MESSAGE))

    def _authorize_schema_change(self, action: int, name: str, second: str) -> int:
        if analyzes_own_table(action, name):
            return sqlite3.SQLITE_IGNORE
        if name.lower().startswith(PREFIX) and action not in _MAINTENANCE_ACTIONS:
            return self._deny(f'The name "{name}" is reserved for internal use by raftdjango.')
        if action == sqlite3.SQLITE_CREATE_TRIGGER and second.lower().startswith(PREFIX):
            return self._deny(
                f'Cannot create a trigger on the table "{second}", which is reserved for internal '
                "use by raftdjango."
            )
        if action == sqlite3.SQLITE_CREATE_VTABLE and second.lower() not in DETERMINISTIC_MODULES:
            return self._deny(
                f'The virtual table "{name}" cannot be replicated, because the module "{second}" '
                "may behave differently on each node. Create the table in a database that is not "
                "replicated."
            )
        if action == sqlite3.SQLITE_CREATE_TABLE and not name.startswith("sqlite_"):
            self.created_tables.append(name)
        return sqlite3.SQLITE_OK

    def _authorize_rowid_update(self, table: str) -> int:
        """Authorize an update of "ROWID", which may be the hidden rowid or an ordinary column."""
        if table not in self._captured_tables or "ROWID" in self._captured_tables[table].columns:
            return self._authorize_write(table, "main", None)
        return self._deny(
            f'The rowid of the table "{table}" cannot be updated, because it is not the primary '
            "key and may differ between machines. Update the primary key instead."
        )

    def _authorize_write(self, table: str, database: str | None, trigger: str | None) -> int:
        if table in _CATALOG_TABLES:
            # SQLite also reports a catalog write when a table-valued function is used. Allowing it
            # is safe, because DDL is authorized separately and direct writes to the catalog
            # require PRAGMA writable_schema.
            return sqlite3.SQLITE_OK
        if database == "temp":
            # Only triggers may write to temporary tables, and only to record changed rows.
            if trigger is not None and (table == JOURNAL or trigger == CHANGED_ROWS):
                return sqlite3.SQLITE_OK
            return self._deny("Writes to temporary tables cannot be replicated.")
        if table.lower().startswith(PREFIX):
            return self._deny(
                f'The table "{table}" is reserved for internal use by raftdjango. Only the '
                "raftnode may write to it."
            )
        if not self.transaction_open:
            return self._deny(
                f'Cannot write to the table "{table}" outside a replicated transaction.'
            )
        if self._as_statement_depth or table in self._captured_tables:
            return sqlite3.SQLITE_OK
        return self._authorize_uncaptured_write(table, trigger)

    def _authorize_uncaptured_write(self, table: str, trigger: str | None) -> int:
        """Authorize a write to a table that has no capture triggers."""
        if self.skips_capture and table in self.replicable_tables:
            return sqlite3.SQLITE_OK
        if table in self.project.uncaptured:
            return self._authorize_view_or_virtual_write(table, trigger)
        if table == "sqlite_sequence":
            return self._deny(
                "This statement writes to sqlite_sequence in a way that cannot be replicated. To "
                "reset a sequence, use a separate statement that begins with UPDATE "
                "sqlite_sequence, DELETE FROM sqlite_sequence or INSERT INTO sqlite_sequence."
            )
        if table.startswith("sqlite_"):
            return self._deny(f'Writes to SQLite\'s internal table "{table}" cannot be replicated.')
        self.missing_table = table
        return sqlite3.SQLITE_DENY

    def _authorize_view_or_virtual_write(self, table: str, trigger: str | None) -> int:
        """Authorize a write to a view, a virtual table or a shadow table.

        A write to a view is captured in the underlying tables. A write to a virtual table must be
        executed on every node, either by a trigger or by a statement that is replicated as SQL.
        """
        if table not in self.project.virtual or trigger in self.project.unconditional_triggers:
            return sqlite3.SQLITE_OK
        if trigger is not None:
            return self._deny(
                f'The trigger "{trigger}" writes to the virtual table "{table}", which was created '
                "after the trigger. Drop the trigger and create it again."
            )
        if self.skips_capture:
            return sqlite3.SQLITE_OK
        self.error = WritesVirtualTable(
            f'This statement cannot be replicated, because its write to the virtual table "{table}"'
            " was not recognized."
        )
        return sqlite3.SQLITE_DENY

    def _authorize_pragma(self, name: str, argument: str | None) -> int:
        if name == "query_only" and argument is not None:
            self.is_query_only = pragmas.enables_query_only(argument)
            self.has_set_pragma = True
            return sqlite3.SQLITE_IGNORE
        if pragmas.is_allowed(name, argument):
            self._record_pragma(name, argument)
            return sqlite3.SQLITE_OK
        if pragmas.is_ignored(name):
            return sqlite3.SQLITE_IGNORE
        return self._deny(
            f"PRAGMA {name} cannot be set on a replicated database, because the change would "
            "affect only this machine."
        )

    def _record_pragma(self, name: str, argument: str | None) -> None:
        # SQLite recompiles these pragmas on every execution, so the guard sees them even when they
        # come from the driver's statement cache.
        if name == "foreign_keys" and argument is not None:
            self.foreign_keys_may_be_off = True
        if pragmas.is_setting(name, argument):
            self.has_set_pragma = True
        if name == "case_sensitive_like":
            self.has_like_pragma = True
        if name == "recursive_triggers" and argument is not None:
            self.wants_recursion = True
            self.is_recursive = True

    def _deny(self, message: str) -> int:
        self.error = NotReplicable(message)
        return sqlite3.SQLITE_DENY
