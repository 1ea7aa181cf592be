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

from raftdjango.formats.sql.computed_indexes import computed_indexes
from raftdjango.formats.sql.quoting import quote
from raftdjango.formats.sql.schema import names
from raftdjango.utils.memory import available_memory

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

CACHE_BYTES_MIN = 64 * 1024 * 1024
CACHE_BYTES_MAX = 512 * 1024 * 1024
CACHE_MEMORY_FRACTION = 1 / 8
"""The share of the available memory that a check may use. Several checks can run at once."""
INDEX_ENTRY_BYTES = 24
"""The typical size of an entry, between that of a foreign key and that of a timestamp."""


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
        connection.execute(f"PRAGMA cache_size = -{_cache_bytes(connection) // 1024}")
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


def _cache_bytes(connection: sqlite3.Connection) -> int:
    """Return a cache size that holds the indexes of any one table, if there is enough memory.

    The check looks up every row in each index of its table, which takes twice as long if those
    indexes exceed the cache. The file's size would be a poor guide: SQLite fills any cache that it
    is given, although a database of uploads has tiny indexes.
    """
    tables_sql = """
        SELECT t.name, count(*) FROM main.sqlite_master AS t, pragma_index_list(t.name, 'main')
        WHERE t.type = 'table' AND t.rootpage GROUP BY t.name
    """
    entries = 0
    try:
        for table, indexes in connection.execute(tables_sql).fetchall():
            ((rows,),) = connection.execute(f"SELECT count(*) FROM main.{quote(table)}").fetchall()
            entries = max(entries, rows * indexes)
    except sqlite3.Error as error:
        # Leave other errors to the check, which describes corruption in more detail.
        if getattr(error, "sqlite_errorcode", 0) == sqlite3.SQLITE_INTERRUPT:
            raise
    affordable = int(available_memory() * CACHE_MEMORY_FRACTION)
    return max(CACHE_BYTES_MIN, min(entries * INDEX_ENTRY_BYTES, affordable, CACHE_BYTES_MAX))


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


def corruption_clause(finding: str) -> str:
    """Return the reason that a node gives when a finding has taken it out of service."""
    return f"its database is damaged ({finding})"
