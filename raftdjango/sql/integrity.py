"""Asks SQLite whether a database file is damaged.

In a node's database, only what the disk can have caused counts. A finding that equal databases have
alike, such as a row that violates a constraint, would take all nodes out of service at once.
"""

from __future__ import annotations

import re
import sqlite3

_DAMAGE_CODES = frozenset({sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB})
_UNREADABLE_CODES = frozenset(
    {sqlite3.SQLITE_IOERR_READ, sqlite3.SQLITE_IOERR_SHORT_READ, sqlite3.SQLITE_IOERR_CORRUPTFS}
)
_OF_PAGES = "*** in database main ***"
_OF_AN_INDEX = re.compile(r" index (.+)", re.DOTALL)
_CHANGING_FUNCTION = re.compile(r"\bdjango_(date|time)\w*\s*\(|\bregexp\b", re.IGNORECASE)
"""The functions whose results an upgrade of time zones or of Python may change."""


def may_be_damage(error: BaseException | None) -> bool:
    """Return whether a damaged file gives this error or its cause. `find_damage` makes sure."""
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


def find_damage(connection: sqlite3.Connection, *, from_outside: bool = False) -> str:
    """Read every page, compare each index with its table, and return the first damage or "".

    In a file `from_outside` the cluster, every finding and every error counts, except a violated
    CHECK or NOT NULL constraint, but indexes are not compared. Afterwards the connection ignores
    CHECK constraints.
    """
    check = "quick_check" if from_outside else "integrity_check"
    try:
        connection.execute("PRAGMA ignore_check_constraints = ON")
        findings = connection.execute(f"PRAGMA main.{check}").fetchall()
        for (finding,) in findings:
            if from_outside and finding != "ok" and "NULL value in" not in finding:
                return str(finding)
            if finding.startswith(_OF_PAGES):
                return str(finding.splitlines()[1])
            if (index := _OF_AN_INDEX.search(finding)) and _is_stable(connection, index[1]):
                return str(finding)
    except (sqlite3.Error, UnicodeDecodeError) as error:
        if from_outside or may_be_damage(error):
            return describe(error)
        if getattr(error, "sqlite_errorcode", None) != sqlite3.SQLITE_ERROR:
            raise
        # A function or a module is missing here, which says nothing about the file.
    return ""


def describe(error: BaseException) -> str:
    """Return SQLite's own words for an error that `may_be_damage` has recognised."""
    while error.__cause__ is not None:
        error = error.__cause__
    return "malformed database schema" if isinstance(error, UnicodeDecodeError) else str(error)


def _is_stable(connection: sqlite3.Connection, index: str) -> bool:
    """Return whether this index exists, and nothing but damage can make it differ from its rows."""
    definitions = connection.execute(
        "SELECT ifnull(i.sql, '') || t.sql FROM main.sqlite_master i JOIN main.sqlite_master t"
        " ON t.name = i.tbl_name AND t.type = 'table' WHERE i.type = 'index' AND i.name = ?",
        (index,),
    ).fetchall()
    return any(not _CHANGING_FUNCTION.search(sql) for (sql,) in definitions)
