"""Finds and rebuilds the indexes whose entries SQLite computes from the rows.

Computed indexes are expression indexes, partial indexes, and indexes on virtual generated columns.
SQLite assumes that an expression always has the same value for a given row, but upgrades can break
that assumption. SQLite 3.40 and 3.46 parse some decimal numbers to different floats, and Django's
SQL functions depend on the Python version and the time zone database.

An index that was built with other software versions can therefore be *stale*. Queries that use a
stale index miss rows, and updating or deleting those rows fails with `SQLITE_CORRUPT_INDEX` even
though the rows are intact. See https://sqlite.org/staleexpridx.html.

Rebuilding an index changes neither the rows nor the schema, so each node can rebuild its indexes
independently without affecting the digests that the nodes compare.
"""

from __future__ import annotations

import sqlite3
from typing import TYPE_CHECKING

from raftdjango.formats.sql.quoting import quote
from raftdjango.formats.sql.schema import fetch_all

if TYPE_CHECKING:
    from collections.abc import Iterable

# In index_xinfo, `cid` is -2 for an expression. In table_xinfo, `hidden` is 2 for a virtual
# generated column. Stored generated columns are excluded because SQLite indexes their stored value
# without recomputing it.
_COMPUTED_INDEXES_SQL = """
SELECT i.name FROM main.sqlite_master AS t, pragma_index_list(t.name, 'main') AS i
WHERE t.type = 'table' AND t.rootpage > 0 AND (i.partial OR EXISTS (
    SELECT 1 FROM pragma_index_xinfo(i.name, 'main') AS term
    WHERE term.cid = -2
    OR term.cid IN (SELECT cid FROM pragma_table_xinfo(t.name, 'main') WHERE hidden = 2)
))
ORDER BY i.name
"""
_DATA_ERROR_CODES = frozenset(
    {sqlite3.SQLITE_CONSTRAINT, sqlite3.SQLITE_ERROR, sqlite3.SQLITE_TOOBIG}
)


def computed_indexes(connection: sqlite3.Connection) -> list[str]:
    """Return the names of the indexes that can become stale after a software upgrade."""
    return [name for (name,) in fetch_all(connection, _COMPUTED_INDEXES_SQL)]


def reindex(connection: sqlite3.Connection, names: Iterable[str]) -> dict[str, str]:
    """Rebuild the named indexes, skipping any that do not exist.

    Return a mapping from each index that could not be rebuilt to SQLite's error message. Rebuilding
    fails if two rows now have the same key in a unique index, or if the index expression now fails
    for a row. In both cases the index is left unchanged. Other errors, such as I/O errors, are
    raised.
    """
    existing = fetch_all(connection, "SELECT name FROM main.sqlite_master WHERE type = 'index'")
    errors_by_index = {}
    for name in sorted({name for (name,) in existing}.intersection(names)):
        try:
            connection.execute(f"REINDEX main.{quote(name)}")
        except sqlite3.Error as error:
            if getattr(error, "sqlite_errorcode", 0) & 0xFF not in _DATA_ERROR_CODES:
                raise
            errors_by_index[name] = str(error)
    return errors_by_index


def is_index_mismatch(error: BaseException) -> bool:
    """Return whether a statement failed because an index is missing the entry for a row."""
    return getattr(error, "sqlite_errorcode", 0) == sqlite3.SQLITE_CORRUPT_INDEX
