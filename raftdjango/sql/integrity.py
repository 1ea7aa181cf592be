"""Asks SQLite whether a database file is damaged.

Only what the disk can have caused counts. A finding that equal databases share would take all nodes
out of service at once. So a row that violates a constraint does not count, and neither does a stale
index: see `computed_indexes.py`. Backups and the files that are restored or adopted get the same
check, so a backup that has passed can be restored.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing
from typing import TYPE_CHECKING

from raftdjango.sql.computed_indexes import computed_indexes
from raftdjango.sql.quoting import quote
from raftdjango.sql.schema import names

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterator

_DAMAGE_CODES = frozenset({sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB})
_UNREADABLE_CODES = frozenset(
    {sqlite3.SQLITE_IOERR_READ, sqlite3.SQLITE_IOERR_SHORT_READ, sqlite3.SQLITE_IOERR_CORRUPTFS}
)
_OF_PAGES = "*** in database main ***"
_OF_KEYS = "row not in PRIMARY KEY order"
_ALL = 2**31 - 1


def may_be_corruption(error: BaseException | None) -> bool:
    """Return whether a damaged file gives this error or its cause. `find_corruption` makes sure."""
    while error is not None:
        code = getattr(error, "sqlite_errorcode", 0)
        if code == sqlite3.SQLITE_CORRUPT_VTAB:
            return False  # Statements alone can spoil a full-text index.
        if code & 0xFF in _DAMAGE_CODES or code in _UNREADABLE_CODES:
            return True
        if code == sqlite3.SQLITE_ERROR and str(error) == "unsupported file format":
            return True
        # The driver cannot decode SQLite's message if that quotes a damaged schema.
        if isinstance(error, UnicodeDecodeError) and b"malformed database schema" in error.object:
            return True
        error = error.__cause__
    return False


def find_corruption(
    connection: sqlite3.Connection, *, on_stale: Callable[[str], object] = lambda index: None
) -> str:
    """Read every page, compare each index with its table, and return the first damage or "".

    `on_stale` is called with the name of a computed index for each mismatch in that index.
    Afterwards the connection ignores CHECK constraints.
    """
    try:
        connection.execute("PRAGMA ignore_check_constraints = ON")
        # Each row is looked up in each index. With SQLite's 2 MB of cache that takes twice as long.
        connection.execute("PRAGMA cache_size = -65536")
        computed = set(computed_indexes(connection))
        plain = set(names(connection, "index")) - computed
        for finding in _findings(connection):
            if finding.startswith(_OF_PAGES):
                return finding.splitlines()[1]
            index = index_named_in(finding)
            if index in computed:
                on_stale(index)
            elif index in plain or finding.startswith(_OF_KEYS):
                return finding
    except (sqlite3.Error, UnicodeDecodeError) as error:
        if not may_be_corruption(error):
            raise
        return describe(error)
    return ""


def index_named_in(finding: str) -> str:
    """Return the name in a finding such as "row 7 missing from index by_name", or ""."""
    return finding.partition(" index ")[2]


def _findings(connection: sqlite3.Connection) -> Iterator[str]:
    # By default SQLite stops after 100 findings, which may all be such as do not count.
    if (yield from _run(connection, f"integrity_check({_ALL})")):
        return
    # An index needs a function that is missing here. That says nothing about the file.
    yield from _run(connection, f"quick_check({_ALL})")
    tables = "SELECT name FROM main.sqlite_master WHERE type = 'table'"
    for (table,) in connection.execute(tables).fetchall():
        yield from _run(connection, f"integrity_check({quote(table)})")


def _run(connection: sqlite3.Connection, check: str) -> Generator[str, None, bool]:
    """Yield the findings of a check, and return whether SQLite could run it."""
    try:
        with closing(connection.execute(f"PRAGMA main.{check}")) as findings:
            yield from (finding for (finding,) in findings)
    except sqlite3.OperationalError as error:
        if (
            may_be_corruption(error)
            or getattr(error, "sqlite_errorcode", 0) != sqlite3.SQLITE_ERROR
        ):
            raise
        return False
    return True


def describe(error: BaseException) -> str:
    """Return SQLite's own words for an error that `may_be_corruption` has recognised."""
    while error.__cause__ is not None:
        error = error.__cause__
    return "malformed database schema" if isinstance(error, UnicodeDecodeError) else str(error)
