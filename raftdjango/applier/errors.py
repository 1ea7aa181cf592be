"""Tells an entry's own errors, which become its verdict, from the faults of one machine.

A verdict must be the same on every node. An error that depends on the machine, such as a full disk
or a damaged or locked file, therefore never becomes one. The applier raises `EnvironmentFault`
instead, and nothing of the entry stays in the database. If that happens on all nodes, they agree to
reject the entry: see `node/raft/stuck/`.
"""

from __future__ import annotations

import re
import sqlite3

from raftdjango.entries import REJECT_FORMAT_VERSION, ApplyResult, ApplyResultKind, MalformedCommand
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
_STORAGE_CODES = frozenset(
    {
        sqlite3.SQLITE_CANTOPEN,
        sqlite3.SQLITE_CORRUPT,
        sqlite3.SQLITE_FULL,
        sqlite3.SQLITE_IOERR,
        sqlite3.SQLITE_NOTADB,
        sqlite3.SQLITE_PERM,
        sqlite3.SQLITE_READONLY,
    }
)
_OF_THE_BUILD = re.compile(
    "no such (function|collation sequence|tokenizer)|unknown (function|tokenizer|table option)"
    "|too many (SQL variables|columns|arguments|terms)|variable number must be"
    '|parser stack overflow|Expression tree is too large|Recursion limit|near ".*": syntax error',
    re.DOTALL,
)
"""How SQLite's messages begin when its version or its compile-time options are the cause."""


class Locked(EnvironmentFault):
    """Another process held SQLite's write lock beyond the timeout. The caller may try again."""


class OutOfOrder(EnvironmentFault):
    """The caller passed an entry that does not follow the database's applied index."""


class TransactionLost(EnvironmentFault):
    """An entry's SQL, such as INSERT OR ROLLBACK, failed and rolled back the whole transaction.

    If the entry was alone in the transaction, the applier records `verdict` in a new one.
    """

    def __init__(self, verdict: ApplyResult) -> None:
        super().__init__("An entry's SQL undid the whole transaction of its batch.")
        self.verdict = verdict


class Rejected(Exception):
    """Ends the current entry with this verdict, and has its changes undone."""

    def __init__(self, verdict: ApplyResult) -> None:
        super().__init__(verdict)
        self.verdict = verdict


def operational_error(message: str, table: str = "") -> Rejected:
    """Return the exception that gives the entry the verdict OPERATIONAL_ERROR."""
    return Rejected(ApplyResult(ApplyResultKind.OPERATIONAL_ERROR, table=table, message=message))


def is_deterministic(error: Exception, level: int) -> bool:
    """Return whether every node with the same database and entry gets this error.

    `level` is the cluster's level.
    """
    code = getattr(error, "sqlite_errorcode", None)
    # The worker's SQLite has compiled the statement, so perhaps only this node's cannot.
    if (code or 0) & 0xFF == sqlite3.SQLITE_ERROR and (
        str(error).startswith("no such module")
        or (level >= REJECT_FORMAT_VERSION and _OF_THE_BUILD.match(str(error)))
    ):
        return False
    if code is None:
        # Python's driver raised it, for a wrong number of parameters or a text that is not UTF-8.
        return isinstance(error, _DETERMINISTIC_DRIVER_ERRORS)
    return code & 0xFF in _DETERMINISTIC_CODES


def is_corrupt_full_text_index(error: Exception) -> bool:
    """Return whether the error says that a full-text index lacks a row that was to be removed."""
    return getattr(error, "sqlite_errorcode", 0) == sqlite3.SQLITE_CORRUPT_VTAB


def is_of_the_entry(fault: BaseException) -> bool:
    """Return whether the entry may have caused a fault, and neither the disk nor the release has.

    Only then do the nodes reject an entry by themselves.
    """
    cause = fault.__cause__
    if cause is None or isinstance(cause, OSError | MalformedCommand):
        return False
    code = getattr(cause, "sqlite_errorcode", 0)
    # A corrupt file is healed before this is asked, so the index is one that cannot be rebuilt.
    is_of_an_index = code in {sqlite3.SQLITE_CORRUPT_VTAB, sqlite3.SQLITE_CORRUPT_INDEX}
    return is_of_an_index or code & 0xFF not in _STORAGE_CODES


def is_io_error(error: BaseException) -> bool:
    """Return whether the disk has failed. A COMMIT that fails so may still prove durable."""
    return getattr(error, "sqlite_errorcode", 0) & 0xFF == sqlite3.SQLITE_IOERR


def message_of(error: Exception) -> str:
    """Return the message for a verdict. The driver's own messages vary with Python's version."""
    if getattr(error, "sqlite_errorcode", None) is None:
        return "the statement or its parameters are not acceptable to SQLite"
    return str(error)


def environment_fault(error: Exception, applied_index: int) -> EnvironmentFault:
    """Return the fault with which this error stops the applier."""
    name = getattr(error, "sqlite_errorname", type(error).__name__)
    what = f"{error} ({name})" if str(error) else name
    return EnvironmentFault(f"The database failed after entry {applied_index}: {what}.")
