"""Tells an entry's own errors, which become its verdict, from the faults of one machine.

A verdict must be the same on every node. An error that depends on the machine, such as a full disk
or a damaged or locked file, therefore never becomes one. The applier raises `EnvironmentFault`
instead, and nothing of the entry stays in the database.
"""

from __future__ import annotations

import sqlite3

from raftdjango.entries import Verdict, VerdictKind
from raftdjango.system_tables.errors import EnvironmentFault

SQL_ERRORS = (sqlite3.Error, sqlite3.Warning, UnicodeError, OverflowError)
"""The exceptions that executing a statement may raise."""
_DETERMINISTIC_CODES = frozenset(
    {
        sqlite3.SQLITE_ERROR,
        sqlite3.SQLITE_CONSTRAINT,
        sqlite3.SQLITE_MISMATCH,
        sqlite3.SQLITE_TOOBIG,
        sqlite3.SQLITE_RANGE,
        sqlite3.SQLITE_AUTH,
    }
)
_DETERMINISTIC_DRIVER_ERRORS = (
    sqlite3.ProgrammingError,
    sqlite3.InterfaceError,
    sqlite3.DataError,
    sqlite3.OperationalError,
    sqlite3.Warning,
    OverflowError,
    UnicodeError,
)


class Locked(EnvironmentFault):
    """Another process held SQLite's write lock beyond the timeout. The caller may try again."""


class OutOfOrder(EnvironmentFault):
    """The caller passed an entry that does not follow the database's applied index."""


class TransactionLost(EnvironmentFault):
    """An entry's SQL, such as INSERT OR ROLLBACK, failed and rolled back the whole transaction.

    If the entry was alone in the transaction, the applier records `verdict` in a new one.
    """

    def __init__(self, verdict: Verdict) -> None:
        super().__init__("An entry's SQL undid the whole transaction of its batch.")
        self.verdict = verdict


class Rejected(Exception):
    """Ends the current entry with this verdict, and has its changes undone."""

    def __init__(self, verdict: Verdict) -> None:
        super().__init__(verdict)
        self.verdict = verdict


def operational_error(message: str, table: str = "") -> Rejected:
    """Return the exception that gives the entry the verdict OPERATIONAL_ERROR."""
    return Rejected(Verdict(VerdictKind.OPERATIONAL_ERROR, table=table, message=message))


def is_deterministic(error: Exception) -> bool:
    """Return whether every node with the same database and entry gets this error."""
    if str(error).startswith("no such module"):
        return False  # The worker's SQLite had the module, so perhaps only this build lacks it.
    code = getattr(error, "sqlite_errorcode", None)
    if code is None:
        # Python's driver raised it, for a wrong number of parameters or a text that is not UTF-8.
        return isinstance(error, _DETERMINISTIC_DRIVER_ERRORS)
    return code & 0xFF in _DETERMINISTIC_CODES


def is_corrupt_full_text_index(error: Exception) -> bool:
    """Return whether the error says that a full-text index lacks a row that was to be removed."""
    return getattr(error, "sqlite_errorcode", 0) == sqlite3.SQLITE_CORRUPT_VTAB


def message_of(error: Exception) -> str:
    """Return the message for a verdict. The driver's own messages vary with Python's version."""
    if getattr(error, "sqlite_errorcode", None) is None:
        return "the statement or its parameters are not acceptable to SQLite"
    return str(error)


def environment_fault(error: Exception, applied_index: int) -> EnvironmentFault:
    """Return the fault with which this SQLite error stops the applier."""
    name = getattr(error, "sqlite_errorname", type(error).__name__)
    return EnvironmentFault(f"The database failed after entry {applied_index}: {error} ({name}).")
