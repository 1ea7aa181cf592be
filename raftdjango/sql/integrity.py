"""Checks a database file for corruption with SQLite's integrity check.

A finding counts as corruption only if a storage fault could have caused it. A problem with the data
itself would be found on every node, and reporting it would take the whole cluster out of service.
Constraint violations and stale indexes (see `computed_indexes.py`) are therefore not corruption.

The same check is used for backups and for files that are restored or adopted, so a backup that
passed the check can also be restored.
"""

from __future__ import annotations

import re
import sqlite3
from contextlib import closing
from typing import TYPE_CHECKING

from raftdjango.sql.computed_indexes import computed_indexes
from raftdjango.sql.quoting import quote
from raftdjango.sql.schema import names

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterator

_CORRUPTION_CODES = frozenset({sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB})
_UNREADABLE_CODES = frozenset(
    {sqlite3.SQLITE_IOERR_READ, sqlite3.SQLITE_IOERR_SHORT_READ, sqlite3.SQLITE_IOERR_CORRUPTFS}
)
_PAGE_FINDING_PREFIX = "*** in database main ***"
_KEY_ORDER_FINDING_PREFIX = "row not in PRIMARY KEY order"
_IMPRECISE_VALUE_FINDING = re.compile(r"index (.+) stores an imprecise floating-point value")
"""Reported by SQLite 3.53 and newer. All other findings about an index end with its name."""
_FINDINGS_MAX = 2**31 - 1


def may_be_corruption(error: BaseException | None) -> bool:
    """Return whether an exception, or any exception in its cause chain, suggests a corrupt file.

    Use `find_corruption()` to confirm that the file is corrupt.
    """
    while error is not None:
        code = getattr(error, "sqlite_errorcode", 0)
        if code == sqlite3.SQLITE_CORRUPT_VTAB:
            # Ordinary SQL can make a full-text index inconsistent without any storage fault.
            return False
        if code & 0xFF in _CORRUPTION_CODES or code in _UNREADABLE_CODES:
            return True
        if code == sqlite3.SQLITE_ERROR and str(error) == "unsupported file format":
            return True
        # SQLite's error message may quote invalid UTF-8 from a corrupt schema, in which case the
        # driver fails to decode the message.
        if isinstance(error, UnicodeDecodeError) and b"malformed database schema" in error.object:
            return True
        error = error.__cause__
    return False


def find_corruption(
    connection: sqlite3.Connection, *, on_stale: Callable[[str], object] = lambda index: None
) -> str:
    """Run a full integrity check and return the first sign of corruption, or an empty string.

    The check reads every page and compares each index with its table. A mismatch in a computed
    index is not corruption; `on_stale` is called with the index name for each such mismatch.

    As a side effect, CHECK constraints remain disabled on the connection.
    """
    try:
        connection.execute("PRAGMA ignore_check_constraints = ON")
        # The check looks up every row in every index, which takes twice as long with SQLite's
        # default cache size of 2 MB.
        connection.execute("PRAGMA cache_size = -65536")
        computed_names = set(computed_indexes(connection))
        ordinary_names = set(names(connection, "index")) - computed_names
        for finding in _findings(connection):
            if finding.startswith(_PAGE_FINDING_PREFIX):
                return finding.splitlines()[1]
            index = index_named_in(finding)
            if index in computed_names:
                on_stale(index)
            elif index in ordinary_names or finding.startswith(_KEY_ORDER_FINDING_PREFIX):
                return finding
    except (sqlite3.Error, UnicodeDecodeError) as error:
        if not may_be_corruption(error):
            raise
        return describe_corruption(error)
    return ""


def index_named_in(finding: str) -> str:
    """Return the index name from a finding such as "row 7 missing from index by_name".

    Return an empty string if the finding does not mention an index.
    """
    if match := _IMPRECISE_VALUE_FINDING.match(finding):
        return match[1]
    return finding.partition(" index ")[2]


def _findings(connection: sqlite3.Connection) -> Iterator[str]:
    # Raise SQLite's default limit of 100 findings. Otherwise, harmless findings such as constraint
    # violations could hide real corruption.
    completed = yield from _run_check(connection, f"integrity_check({_FINDINGS_MAX})")
    if completed:
        return
    # An index uses an SQL function that this connection does not have. That is not corruption, so
    # fall back to a quick check and then run the full check on each table separately.
    yield from _run_check(connection, f"quick_check({_FINDINGS_MAX})")
    tables_sql = "SELECT name FROM main.sqlite_master WHERE type = 'table'"
    for (table,) in connection.execute(tables_sql).fetchall():
        yield from _run_check(connection, f"integrity_check({quote(table)})")


def _run_check(connection: sqlite3.Connection, check: str) -> Generator[str, None, bool]:
    """Yield the findings of a check pragma, and return whether SQLite was able to run it."""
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


def describe_corruption(error: BaseException) -> str:
    """Return SQLite's original message for an error that `may_be_corruption()` recognized."""
    while error.__cause__ is not None:
        error = error.__cause__
    return "malformed database schema" if isinstance(error, UnicodeDecodeError) else str(error)
