"""Distinguishes errors caused by an entry from faults of the local machine.

An error caused by the entry becomes the entry's apply result, which must be the same on every node.
An error that depends on the machine, such as a full disk or a corrupt or locked file, must
therefore never become an apply result. Instead, the applier rolls back the entry and raises
`EnvironmentFault`. If this happens on all nodes, they agree to reject the entry (see
`node/raft/stuck/`).
"""

from __future__ import annotations

import re
import sqlite3

from raftdjango.formats.entries import (
    REJECT_FORMAT_VERSION,
    ApplyResult,
    ApplyResultKind,
    MalformedCommand,
)
from raftdjango.formats.system_tables.errors import EnvironmentFault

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
_BUILD_SPECIFIC_MESSAGE = re.compile(
    "no such (function|collation sequence|tokenizer)|unknown (function|tokenizer|table option)"
    "|too many (SQL variables|columns|arguments|terms)|variable number must be"
    "|cannot (add|drop|rename to|rename from) rowid alias"
    '|parser stack overflow|Expression tree is too large|Recursion limit|near ".*": syntax error',
    re.DOTALL,
)
"""Matches the start of error messages that depend on SQLite's version or compile-time options."""


class Locked(EnvironmentFault):
    """Another process held SQLite's write lock for longer than the timeout. It is safe to retry."""


class OutOfOrder(EnvironmentFault):
    """The caller passed an entry that does not follow the database's applied index."""


class Rejected(Exception):
    """Aborts the current entry with the given apply result."""

    def __init__(self, result: ApplyResult) -> None:
        super().__init__(result)
        self.result = result

    @property
    def is_failed_statement(self) -> bool:
        """Whether SQLite itself aborted a statement, and may thus have rolled back its changes."""
        return getattr(self.__cause__, "sqlite_errorcode", None) is not None


class RollbackRequired(Exception):
    """An entry was rejected after it had begun to execute, so its transaction must not commit.

    After the rollback, pass this exception to `StateMachine.apply_rejected()`.
    """

    def __init__(self, index: int, result: ApplyResult, leased_table: str = "") -> None:
        super().__init__(f"Entry {index} was rejected.")
        self.index = index
        self.result = result
        self.leased_table = leased_table
        """The table in which the rejected entry keeps the key that it leased, if any."""


def operational_error(message: str, table: str = "") -> Rejected:
    """Return an exception that rejects the entry with an OPERATIONAL_ERROR result."""
    return Rejected(ApplyResult(ApplyResultKind.OPERATIONAL_ERROR, table=table, message=message))


def is_deterministic(error: Exception, format_version: int) -> bool:
    """Return whether every node would get this error for the same database and entry.

    `format_version` is the cluster's current format version.
    """
    code = getattr(error, "sqlite_errorcode", None)
    # The statement has already compiled in the application process that proposed it, so these
    # errors may be specific to this node's build of SQLite.
    if (code or 0) & 0xFF == sqlite3.SQLITE_ERROR and (
        str(error).startswith("no such module")
        or (format_version >= REJECT_FORMAT_VERSION and _BUILD_SPECIFIC_MESSAGE.match(str(error)))
    ):
        return False
    if code is None:
        # The error comes from Python's sqlite3 module, for example because of a wrong number of
        # parameters or text that is not valid UTF-8.
        return isinstance(error, _DETERMINISTIC_DRIVER_ERRORS)
    return code & 0xFF in _DETERMINISTIC_CODES


def is_corrupt_full_text_index(error: Exception) -> bool:
    """Return whether the error indicates that a full-text index is out of sync with its table."""
    return getattr(error, "sqlite_errorcode", 0) == sqlite3.SQLITE_CORRUPT_VTAB


def may_be_caused_by_entry(fault: BaseException) -> bool:
    """Return whether a fault may be due to the entry rather than to a disk or version problem.

    Only such faults cause the nodes to reject an entry automatically.
    """
    cause = fault.__cause__
    if cause is None or isinstance(cause, OSError | MalformedCommand):
        return False
    code = getattr(cause, "sqlite_errorcode", 0)
    # A corrupt file is healed before this function is called, so an index error at this point means
    # that the index cannot be rebuilt.
    is_index_error = code in {sqlite3.SQLITE_CORRUPT_VTAB, sqlite3.SQLITE_CORRUPT_INDEX}
    return is_index_error or code & 0xFF not in _STORAGE_CODES


def is_io_error(error: BaseException) -> bool:
    """Return whether the error is an I/O error.

    A COMMIT that fails with an I/O error may nevertheless have been written to disk.
    """
    return getattr(error, "sqlite_errorcode", 0) & 0xFF == sqlite3.SQLITE_IOERR


def result_message(error: Exception) -> str:
    """Return the message to store in an apply result for an SQL error.

    Messages from Python's sqlite3 module vary between Python versions, so they are replaced with a
    fixed text.
    """
    if getattr(error, "sqlite_errorcode", None) is None:
        # This text is stored in apply results. Rewording it would make nodes diverge.
        return "the statement or its parameters are not acceptable to SQLite"
    return str(error)


def environment_fault(error: Exception, applied_index: int) -> EnvironmentFault:
    """Return the `EnvironmentFault` that stops the applier because of `error`."""
    name = getattr(error, "sqlite_errorname", type(error).__name__)
    details = f"{error} ({name})" if str(error) else name
    # This message may be included in the reason of a `Reject` entry.
    return EnvironmentFault(f"The database failed after entry {applied_index}: {details}.")
