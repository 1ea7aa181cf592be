"""Uses EXPLAIN to determine what a statement would do without executing it."""

from __future__ import annotations

import itertools
import sqlite3
from typing import TYPE_CHECKING, Any, Protocol

from raftdjango.formats.sql.pinning import PINNED_FUNCTIONS
from raftdjango.formats.sql.tokenizer import tokenize

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import AbstractContextManager

ANY_TABLE = ""
"""Wildcard meaning that a query may read any table. `entries.Reads.tables` uses the same value."""
_INTERNAL_PREFIXES = ("sqlite_", "raftdjango_")
_PURE_VIRTUAL_TABLES = frozenset({"json_each", "json_tree"})
"""Virtual tables whose rows depend only on their arguments."""
_WRITE_RESULT_FUNCTIONS = frozenset({"changes", "last_insert_rowid", "total_changes"})
"""Functions that report the effect of earlier writes, which may have depended on any table."""
_DECLARATION_SQL = (
    "SELECT name, sql FROM main.sqlite_master"
    " WHERE type IN ('table', 'view') AND name = ? COLLATE NOCASE"
)
_serial_numbers = itertools.count()


class Authorizer(Protocol):
    """The interface that `Explainer` requires of a connection's authorizer."""

    observer: Callable[..., None] | None
    """Optional callback that receives the arguments of every authorizer call."""

    def disabled(self) -> AbstractContextManager[object]:
        """Return a context manager within which the authorizer allows every statement."""


class Explainer:
    """Compiles statements on one connection without executing them.

    `fetch(sql, parameters)` must execute a query on that connection and return its rows.
    """

    def __init__(
        self, fetch: Callable[[str, Any], list[tuple[Any, ...]]], authorizer: Authorizer
    ) -> None:
        self._fetch = fetch
        self._authorizer = authorizer

    def program(self, sql: str, parameters: Any = ()) -> list[tuple[Any, ...]]:
        """Return the bytecode of a statement, including that of its triggers and foreign keys.

        Each instruction begins with (address, opcode, p1, p2, p3, p4).
        """
        # Make the SQL unique to bypass the driver's statement cache. SQLite does not recompile a
        # cached EXPLAIN statement, even after a schema change.
        with self._authorizer.disabled():
            return self._fetch(f"EXPLAIN /* {next(_serial_numbers)} */ {sql}", parameters)

    def calls_python(self, sql: str, parameters: Any, registered: set[str]) -> bool:
        """Return whether a statement calls a Python function, either locally or in the applier.

        `registered` contains the lowercased names of the functions registered on the connection.
        """
        python_functions = PINNED_FUNCTIONS | registered
        return any(
            "Func" in opcode and str(name).partition("(")[0].lower() in python_functions
            for _, opcode, _, _, _, name, *_ in self.program(sql, parameters)
        )

    def target(self, sql: str, parameters: Any) -> tuple[str, list[str]]:
        """Return the table that an UPDATE or DELETE names, and the columns that it assigns.

        The name is empty if the statement does not compile.
        """
        writes: list[tuple[str, str | None]] = []

        def observe(action: int, table: str, column: str | None, *_: object) -> None:
            if action in {sqlite3.SQLITE_UPDATE, sqlite3.SQLITE_DELETE}:
                writes.append((table, column))

        if not self._compile(sql, parameters, observe):
            return "", []
        # A table-valued function is reported as a write to the catalog.
        target = next((table for table, _ in writes if not table.startswith("sqlite_")), "")
        columns = [column for table, column in writes if column and table == target]
        return target, list(dict.fromkeys(columns))

    def _compile(self, sql: str, parameters: Any, observe: Callable[..., None]) -> bool:
        """Pass a statement's authorizer calls to `observe`. Return whether it compiles."""
        self._authorizer.observer = observe
        try:
            self.program(sql, parameters)
        except (sqlite3.Error, sqlite3.Warning):
            return False
        finally:
            self._authorizer.observer = None
        return True

    def tables_read(self, sql: str, parameters: Any) -> set[str]:
        """Return the tables that a query reads, plus `ANY_TABLE` if the set may be incomplete."""
        tables: set[str] = set()
        views: set[str] = set()

        def observe(
            action: int, table: str | None, name: str | None, _: object, view: str | None
        ) -> None:
            if action == sqlite3.SQLITE_READ and table and table not in _PURE_VIRTUAL_TABLES:
                tables.add(table)
            if action == sqlite3.SQLITE_FUNCTION and name in _WRITE_RESULT_FUNCTIONS:
                tables.add(ANY_TABLE)
            if view is not None:
                views.add(view)

        if not self._compile(sql, parameters, observe):
            return {ANY_TABLE}
        table_names = {self._tracked_name(table) for table in tables}
        statements = [sql, *(self._declaration(view)[1] for view in views)]
        if any(map(_joins_by_name, statements)):
            table_names.add(ANY_TABLE)
        return table_names

    def _tracked_name(self, table: str) -> str:
        """Return a table's declared name, or `ANY_TABLE` for internal and virtual tables."""
        name, create_sql = self._declaration(table)
        if name.lower().startswith(_INTERNAL_PREFIXES) or create_sql.startswith("CREATE VIRTUAL"):
            return ANY_TABLE
        return name

    def _declaration(self, name: str) -> tuple[str, str]:
        """Return the declared name and the CREATE statement of a table or view."""
        rows = self._fetch(_DECLARATION_SQL, (name,))
        return rows[0] if rows else (ANY_TABLE, "")


def _joins_by_name(sql: str) -> bool:
    """Return whether `sql` contains a NATURAL join or a join with a USING clause.

    SQLite does not call the authorizer for the join columns of such a join, so the authorizer may
    not see every table that the query reads.
    """
    upper = sql.upper()
    keywords = {keyword for keyword in ("USING", "NATURAL") if keyword in upper}
    return bool(keywords) and any(token.symbol in keywords for token in tokenize(sql))
