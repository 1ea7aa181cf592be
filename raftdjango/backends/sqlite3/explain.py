"""Asks SQLite what a statement would do, by having it compile the statement for an EXPLAIN."""

from __future__ import annotations

import itertools
import re
import sqlite3
from typing import TYPE_CHECKING, Any

from raftdjango.backends.sqlite3.capture.guard import PRODUCT_PREFIX
from raftdjango.sql.pinning import PINNED_FUNCTIONS

if TYPE_CHECKING:
    from raftdjango.backends.sqlite3.capture.triggers import Capture

ANY_TABLE = ""
"""As `Reads.tables` has it."""
_JOINS_BY_NAME = re.compile(r"\b(?:USING|NATURAL)\b", re.IGNORECASE)
"""The authorizer is not asked about the columns of such joins, so it may never hear of a table."""
_PURE = frozenset({"json_each", "json_tree"})
"""Virtual tables that look at nothing but their arguments."""
_DECLARATION = "SELECT name, sql FROM main.sqlite_master WHERE type IN ('table', 'view') AND name = ? COLLATE NOCASE"
_numbers = itertools.count()


def program(capture: Capture, sql: str, parameters: Any = ()) -> list[tuple[Any, ...]]:
    """The statement's instructions, with those of its triggers and foreign keys: (address, opcode, p1, ... p4)."""
    with capture.guard.unlocked():
        # A text from the driver's cache would not be compiled again, even after a change of the schema.
        return capture.connection.rows(f"EXPLAIN /* {next(_numbers)} */ {sql}", parameters)


def calls_python(capture: Capture, sql: str, parameters: Any) -> bool:
    """Whether the statement calls a function that is written in Python, here or in the appliers."""
    python = capture.connection.made_by_user | PINNED_FUNCTIONS
    return any(
        "Func" in opcode and str(name).partition("(")[0].lower() in python
        for _, opcode, _, _, _, name, *_ in program(capture, sql, parameters)
    )


def tables_read(capture: Capture, sql: str, parameters: Any) -> set[str]:
    """The tables that a query reads; `ANY_TABLE` stands for those of which SQLite does not tell."""
    named: set[str] = set()
    views: set[str] = set()

    def observe(action: int, table: str | None, _: object, __: object, view: str | None) -> None:
        if action == sqlite3.SQLITE_READ and table and table not in _PURE:
            named.add(table)
        if view is not None:
            views.add(view)

    capture.guard.observer = observe
    try:
        program(capture, sql, parameters)
    except (sqlite3.Error, sqlite3.Warning):
        return {ANY_TABLE}
    finally:
        capture.guard.observer = None
    declared = {
        name: (capture.connection.rows(_DECLARATION, (name,)) or [(ANY_TABLE, "")])[0]
        for name in named | views
    }
    read = {
        ANY_TABLE
        if name.lower().startswith(("sqlite_", PRODUCT_PREFIX)) or text.startswith("CREATE VIRTUAL")
        else name
        for name, text in map(declared.__getitem__, named)
    }
    if any(map(_JOINS_BY_NAME.search, [sql, *(declared[view][1] for view in views)])):
        read.add(ANY_TABLE)
    return read
