"""Asks SQLite what a statement would do, by having it compile the statement under EXPLAIN."""

from __future__ import annotations

import itertools
import sqlite3
from typing import TYPE_CHECKING, Any, Protocol

from raftdjango.sql.pinning import PINNED_FUNCTIONS
from raftdjango.sql.tokenizer import tokenize

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import AbstractContextManager

ANY_TABLE = ""
"""A stand-in for tables that are not known by name, as in `entries.Reads.tables`."""
_INTERNAL_PREFIXES = ("sqlite_", "raftdjango_")
_PURE_VIRTUAL_TABLES = frozenset({"json_each", "json_tree"})
"""The virtual tables whose rows depend only on their arguments."""
_DECLARATION_SQL = (
    "SELECT name, sql FROM main.sqlite_master"
    " WHERE type IN ('table', 'view') AND name = ? COLLATE NOCASE"
)
_serial_numbers = itertools.count()


class Authorizer(Protocol):
    """The authorizer that is installed on a connection."""

    observer: Callable[..., None] | None
    """A function that receives the arguments of every call of the authorizer."""

    def unlocked(self) -> AbstractContextManager[object]:
        """Return a context in which the authorizer allows every statement."""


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
        # The number defeats the driver's cache. SQLite does not compile a cached EXPLAIN again, even
        # after the schema has changed.
        with self._authorizer.unlocked():
            return self._fetch(f"EXPLAIN /* {next(_serial_numbers)} */ {sql}", parameters)

    def calls_python(self, sql: str, parameters: Any, registered: set[str]) -> bool:
        """Return whether a statement calls a Python function, in this worker or in the appliers.

        `registered` has the lower-case names of the functions that were added to the connection.
        """
        python = PINNED_FUNCTIONS | registered
        return any(
            "Func" in opcode and str(name).partition("(")[0].lower() in python
            for _, opcode, _, _, _, name, *_ in self.program(sql, parameters)
        )

    def tables_read(self, sql: str, parameters: Any) -> set[str]:
        """Return the tables that a query reads, with `ANY_TABLE` if there may be others."""
        tables: set[str] = set()
        views: set[str] = set()

        def observe(
            action: int, table: str | None, _: object, __: object, view: str | None
        ) -> None:
            if action == sqlite3.SQLITE_READ and table and table not in _PURE_VIRTUAL_TABLES:
                tables.add(table)
            if view is not None:
                views.add(view)

        self._authorizer.observer = observe
        try:
            self.program(sql, parameters)
        except (sqlite3.Error, sqlite3.Warning):
            return {ANY_TABLE}
        finally:
            self._authorizer.observer = None
        read = {
            ANY_TABLE
            if name.lower().startswith(_INTERNAL_PREFIXES) or text.startswith("CREATE VIRTUAL")
            else name
            for name, text in map(self._declaration, tables)
        }
        if any(map(_joins_by_name, [sql, *(self._declaration(view)[1] for view in views)])):
            read.add(ANY_TABLE)
        return read

    def _declaration(self, name: str) -> tuple[Any, ...]:
        """Return the name of a table or view as it was declared, and its CREATE statement."""
        return (self._fetch(_DECLARATION_SQL, (name,)) or [(ANY_TABLE, "")])[0]


def _joins_by_name(sql: str) -> bool:
    """Return whether `sql` has a join with USING or NATURAL.

    SQLite does not ask the authorizer about the columns of such a join, so it may miss a table.
    """
    upper = sql.upper()
    keywords = {keyword for keyword in ("USING", "NATURAL") if keyword in upper}
    return bool(keywords) and any(token.symbol in keywords for token in tokenize(sql))
