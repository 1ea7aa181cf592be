"""Makes `last_insert_rowid()` and `changes()` return the same values as on plain SQLite.

SQLite's own values describe the last write on the connection. That is not always the application's
last write, because blind writes never run on the connection, and because the backend writes to
tables of its own. `LastWrite` therefore remembers the application's values, and gives them back to
SQLite before a statement that depends on them.
"""

from __future__ import annotations

import sqlite3
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Protocol

from raftdjango.exceptions import NotReplicable
from raftdjango.formats.sql.tokenizer import tokenize

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

UNKNOWN = -(2**63)
"""Stands for a rowid or a row count that only the appliers have seen."""
CREATE_TABLE_SQL = (
    "CREATE TEMP TABLE IF NOT EXISTS raftdjango_last_write (id INTEGER PRIMARY KEY, slot UNIQUE)"
)
_RESTORE_SQL = (
    "WITH RECURSIVE counter (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM counter LIMIT ?2)"
    " REPLACE INTO temp.raftdjango_last_write SELECT ?1, 0 FROM counter"
)
"""Writes the rowid ?1 as many as ?2 times. Python's driver has no other way to set the values."""
_FUNCTIONS = frozenset({"changes", "last_insert_rowid", "total_changes"})


class Connection(Protocol):
    """The methods of `LockedConnection` that `LastWrite` uses."""

    def rows(self, sql: str) -> list[Any]: ...

    def unguarded(self, *statements: str, parameters: Sequence[Any] = ()) -> None: ...


class LastWrite:
    """The rowid and the row count of the application's last write on one connection."""

    def __init__(self, initial_value: int = 0) -> None:
        self.rowid = initial_value
        self.changes = initial_value
        self._before_transaction = initial_value, initial_value

    def begin_transaction(self) -> None:
        """Remember the current values for `rewind()`."""
        self._before_transaction = self.rowid, self.changes

    def rewind(self) -> None:
        """Return to the values from before the transaction, whose writes are about to run."""
        self.rowid, self.changes = self._before_transaction

    def record_failure(self, *, is_insert: bool) -> None:
        """Record a write that has failed at an unknown point."""
        self.changes = UNKNOWN
        if is_insert:
            self.rowid = UNKNOWN

    def run_write(
        self, connection: Connection, execute: Callable[[], None], *, is_insert: bool
    ) -> None:
        """Call `execute` to run a write of the application, and record its values."""
        # An INSERT that adds no row leaves the rowid unchanged, so it must be correct beforehand.
        if is_insert and connection.rows("SELECT last_insert_rowid()") != [(self.rowid,)]:
            connection.unguarded(_RESTORE_SQL, parameters=(self.rowid, 1))
        try:
            execute()
        except sqlite3.IntegrityError:
            self._record(connection, is_insert=is_insert)
            raise
        except sqlite3.Error as error:
            # The guard denies a statement before it runs, usually to have it executed again.
            if getattr(error, "sqlite_errorcode", None) != sqlite3.SQLITE_AUTH:
                self.record_failure(is_insert=is_insert)
            raise
        self._record(connection, is_insert=is_insert)

    def _record(self, connection: Connection, *, is_insert: bool) -> None:
        ((rowid, self.changes),) = connection.rows("SELECT last_insert_rowid(), changes()")
        if is_insert:
            self.rowid = rowid

    def prepare_for(self, connection: Connection, sql: str) -> None:
        """If the statement reads the values, give them to SQLite or raise `NotReplicable`."""
        if functions := called_functions(sql):
            self._check_known(functions)
            connection.unguarded(CREATE_TABLE_SQL)
            connection.unguarded(_RESTORE_SQL, parameters=(self.rowid, 1))
            if "changes" in functions:
                connection.unguarded(_RESTORE_SQL, parameters=(self.rowid, self.changes))

    def _check_known(self, functions: frozenset[str]) -> None:
        if "total_changes" in functions:
            raise NotReplicable(
                "total_changes() is not supported on a replicated database, because it would "
                "count raftdjango's own writes. Add up the values of cursor.rowcount instead."
            )
        for name, value in (("last_insert_rowid", self.rowid), ("changes", self.changes)):
            if name in functions and value == UNKNOWN:
                raise NotReplicable(
                    f"The value of {name}() is unknown, because the last write failed or did not "
                    "run on this connection. Run the write and this statement in one atomic() "
                    "block."
                )


def called_functions(sql: str) -> frozenset[str]:
    """Return the functions that a statement calls to learn about the last write."""
    text = sql.lower()
    return _find_calls(sql) if "changes" in text or "last_insert_rowid" in text else frozenset()


@lru_cache(maxsize=256)
def _find_calls(sql: str) -> frozenset[str]:
    tokens = list(tokenize(sql))
    # The empty parentheses distinguish a call from a table that has the same name.
    return _FUNCTIONS.intersection(
        name.unquoted.lower()
        for name, opening, closing in zip(tokens, tokens[1:], tokens[2:], strict=False)
        if (opening.symbol, closing.symbol) == ("(", ")")
    )
