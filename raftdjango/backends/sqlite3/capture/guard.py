"""The SQLite authorizer of a worker's connection, which sees each statement as it is compiled.

The guard refuses SQL that would bypass replication. It also reports each table that a statement
would write without capture triggers, cascades included, so that the caller can install them.

A statement from the driver's cache is not compiled again, so the guard does not see it.
`Capture.forbid_changes()` and `Capture.forget_statements()` stop such statements.
"""

from __future__ import annotations

import sqlite3
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from raftdjango.backends.sqlite3.capture import pragmas
from raftdjango.backends.sqlite3.capture.project_triggers import ProjectTriggers
from raftdjango.exceptions import NotReplicable
from raftdjango.sql.virtual_tables import MODULES
from raftdjango.system_tables.schema import PREFIX
from raftdjango.system_tables.statistics import analyzes_own_table

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping
    from contextlib import AbstractContextManager
    from typing import Self

    from raftdjango.entries import Table

JOURNAL = "raftdjango_journal"

_READS = frozenset(
    {sqlite3.SQLITE_READ, sqlite3.SQLITE_SELECT, sqlite3.SQLITE_FUNCTION, sqlite3.SQLITE_RECURSIVE}
)
_CATALOGUES = frozenset(
    {"sqlite_master", "sqlite_schema", "sqlite_temp_master", "sqlite_temp_schema"}
)
_ROWS = frozenset({sqlite3.SQLITE_INSERT, sqlite3.SQLITE_UPDATE, sqlite3.SQLITE_DELETE})
_SCHEMA = {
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
_MAINTENANCE = {sqlite3.SQLITE_REINDEX, sqlite3.SQLITE_ANALYZE}
"""These change no rows, and without a name they cover every table, even the system tables."""
_REFUSED = {
    sqlite3.SQLITE_ATTACH: "ATTACH and VACUUM work on this machine's file alone",
    sqlite3.SQLITE_DETACH: "DETACH works on this machine's connection alone",
    sqlite3.SQLITE_CREATE_TEMP_TABLE: (
        "a temporary table does not outlive the transaction that replicates; use a database "
        "that is not replicated"
    ),
}


class WritesVirtualTable(NotReplicable):
    """The statement writes a virtual table, so it must be replicated as a statement."""


class Guard:
    """The authorizer callback, with the state that it decides by and its findings."""

    def __init__(self, captured: Mapping[str, Table], lock: AbstractContextManager[Any]) -> None:
        self._captured = captured
        self._lock = lock
        self._unlocked = 0
        self._statements = 0
        self.is_executing = False
        """Whether a statement of Django's cursors is running, which may change rows."""
        self.keeps_rows = False
        """Whether the write needs no capture triggers. Its tables must still be replicable."""
        self.replicable: set[str] = set()
        """The tables that were found replicable while `keeps_rows` was set."""
        self.transaction_open = False
        """Whether the backend has a transaction open, which allows savepoints and writes."""
        self.compiled_uncaptured_write = False
        """Whether a write was compiled that no capture trigger would stop if it ran again."""
        self.missing: str | None = None
        """A table without capture triggers that the last statement wanted to write."""
        self.refusal: NotReplicable | None = None
        """The error for the last statement, if the guard refused it."""
        self.created: list[str] = []
        """The tables that the last statement creates."""
        self.project = ProjectTriggers()
        """The project's triggers and virtual tables, as of the last write."""
        self.may_lack_foreign_keys = True
        """Whether foreign keys may have been switched off since this was set to False."""
        self.has_set_pragma = False
        """Whether the project has set anything by a PRAGMA since this was set to False."""
        self.has_like_pragma = False
        """Whether the project has executed `PRAGMA case_sensitive_like`."""
        self.wants_recursion = False
        """Whether the project has switched `PRAGMA recursive_triggers` on."""
        self.is_recursive = True
        """Whether `PRAGMA recursive_triggers` is on now."""
        self.replace_clause: str | None = None
        """The conflict clause of a write whose replaced rows the capture triggers cannot see.

        It is " OR REPLACE", or "" if only a table declares REPLACE. For other writes it is None.
        """
        self.observer: Callable[..., None] | None = None
        """A function that receives the arguments of every call of the authorizer."""

    @property
    def expects_changes(self) -> bool:
        """Whether rows may be changed now, or the guard will refuse the change anyway."""
        return self.is_executing or self._unlocked > 0 or not self.transaction_open

    def unlocked(self) -> Self:
        """Return a context manager that allows everything, for the backend's own statements.

        It can be nested. The guard is its own context manager to save time on this hot path.
        """
        return self

    def __enter__(self) -> None:
        self._lock.__enter__()  # The watchdog's thread also enters here.
        self._unlocked += 1

    def __exit__(self, *error: object) -> None:
        self._unlocked -= 1
        self._lock.__exit__(None, None, None)

    @contextmanager
    def as_statement(self) -> Iterator[None]:
        """Enclose a statement that every node executes. It may be DDL, and is not captured."""
        self.compiled_uncaptured_write = True
        self._statements += 1
        try:
            yield
        finally:
            self._statements -= 1

    @contextmanager
    def uncaptured(self) -> Iterator[None]:
        """Enclose a write that is not captured, because its rows stay in the local transaction."""
        self.compiled_uncaptured_write = self.keeps_rows = True
        try:
            yield
        finally:
            self.keeps_rows = False

    def forget(self) -> None:
        """Clear the findings about the last statement."""
        self.missing = None
        self.refusal = None
        self.created.clear()

    def __call__(
        self,
        action: int,
        first: str | None,
        second: str | None,
        database: str | None,
        trigger: str | None,
    ) -> int:
        """Allow, ignore or deny an action. `sqlite3_set_authorizer()` documents the arguments."""
        if self.observer is not None:
            self.observer(action, first, second, database, trigger)
        if action in _READS or self._unlocked:
            return sqlite3.SQLITE_OK
        if action in _ROWS:
            if second == "ROWID" and database == "main":
                return self._rowid(first or "")
            return self._rows(first or "", database, trigger)
        if action == sqlite3.SQLITE_SAVEPOINT and self.transaction_open:
            return sqlite3.SQLITE_OK
        if action == sqlite3.SQLITE_PRAGMA:
            return self._pragma((first or "").lower(), second)
        if action in _SCHEMA and self._statements:
            return self._schema(action, first or "", second or "")
        if action in {sqlite3.SQLITE_TRANSACTION, sqlite3.SQLITE_SAVEPOINT}:
            return self._refuse(
                f"{first} in SQL would go around replication; use django.db.transaction"
            )
        return self._refuse(_REFUSED.get(action, "this connection may not do that"))

    def _schema(self, action: int, name: str, second: str) -> int:
        if analyzes_own_table(action, name):
            return sqlite3.SQLITE_IGNORE
        if name.lower().startswith(PREFIX) and action not in _MAINTENANCE:
            return self._refuse(f"{name} belongs to raftdjango itself")
        if action == sqlite3.SQLITE_CREATE_TRIGGER and second.lower().startswith(PREFIX):
            return self._refuse(f"{second} belongs to raftdjango itself")
        if action == sqlite3.SQLITE_CREATE_VTABLE and second.lower() not in MODULES:
            return self._refuse(
                f'the virtual table "{name}" of the module "{second}" may not be '
                "the same on every node. Keep it in a database that is not replicated"
            )
        if action == sqlite3.SQLITE_CREATE_TABLE and not name.startswith("sqlite_"):
            self.created.append(name)
        return sqlite3.SQLITE_OK

    def _rowid(self, table: str) -> int:
        """Decide an update of "ROWID", which is the hidden rowid or a column of that name."""
        if table not in self._captured or "ROWID" in self._captured[table].columns:
            return self._rows(table, "main", None)
        return self._refuse(
            f'the rowid of "{table}" is not its primary key, and each machine has its own. '
            "Change the key instead"
        )

    def _rows(self, table: str, database: str | None, trigger: str | None) -> int:
        if table in _CATALOGUES:
            # SQLite also reports this for table-valued functions. Allowing it is safe: DDL has its
            # own actions, and a direct write needs PRAGMA writable_schema.
            return sqlite3.SQLITE_OK
        if database == "temp":
            # Only the capture triggers may write a temporary table.
            if table == JOURNAL and trigger is not None:
                return sqlite3.SQLITE_OK
            return self._refuse("temporary tables are not replicated")
        if table.lower().startswith(PREFIX):
            return self._refuse(f"{table} belongs to raftdjango itself and is written by its node")
        if not self.transaction_open:
            return self._refuse(f"{table} would be written outside a replicated transaction")
        kept = self.replicable if self.keeps_rows else ()
        if self._statements or table in self._captured or table in kept:
            return sqlite3.SQLITE_OK
        if table in self.project.uncaptured:
            return self._uncaptured(table, trigger)
        if table == "sqlite_sequence":
            return self._refuse(
                "sqlite_sequence is written together with something else; to reset a sequence, "
                "begin the statement with UPDATE, DELETE FROM or INSERT INTO sqlite_sequence"
            )
        if table.startswith("sqlite_"):
            return self._refuse(f"{table} is SQLite's own")
        self.missing = table
        return sqlite3.SQLITE_DENY

    def _uncaptured(self, table: str, trigger: str | None) -> int:
        """Decide a write to a view, a virtual table or a shadow table.

        The tables behind a view are captured. A virtual table must be written on every node, by a
        trigger or by a replicated statement.
        """
        if table not in self.project.virtual or trigger in self.project.unconditional:
            return sqlite3.SQLITE_OK
        if trigger is not None:
            return self._refuse(
                f'the trigger "{trigger}" writes "{table}", which was made '
                "after it. Make the trigger anew"
            )
        if self.keeps_rows:
            return sqlite3.SQLITE_OK
        self.refusal = WritesVirtualTable(
            f'Not replicable: the write of "{table}" was not recognised as one in this statement.'
        )
        return sqlite3.SQLITE_DENY

    def _pragma(self, name: str, argument: str | None) -> int:
        if pragmas.is_allowed(name, argument):
            # SQLite recompiles these pragmas each time, so the driver's cache cannot hide one.
            self.may_lack_foreign_keys |= name == "foreign_keys" and argument is not None
            self.has_set_pragma |= pragmas.is_setting(name, argument)
            self.has_like_pragma |= name == "case_sensitive_like"
            if name == "recursive_triggers" and argument is not None:
                self.wants_recursion = self.is_recursive = True
            return sqlite3.SQLITE_OK
        if pragmas.is_ignored(name):
            return sqlite3.SQLITE_IGNORE
        return self._refuse(f"PRAGMA {name} would change this machine's database alone")

    def _refuse(self, reason: str) -> int:
        self.refusal = NotReplicable(f"Not replicable: {reason}.")
        return sqlite3.SQLITE_DENY
