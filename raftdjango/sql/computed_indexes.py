"""Finds and rebuilds the indexes whose entries SQLite computes from the rows.

These are expression indexes, partial indexes, and indexes on virtual generated columns. SQLite
assumes that an expression always has the same value for the same row. That is not true across
versions: SQLite 3.40 and 3.46 parse a few decimal numbers to different floats, and Django's SQL
functions depend on Python and on the time zone data.

An index that other software has built can therefore be *stale*. Queries that use it miss rows, and
updating or deleting those rows fails with `SQLITE_CORRUPT_INDEX`, although the rows are intact. See
https://sqlite.org/staleexpridx.html.

Rebuilding an index changes neither rows nor the schema, so each node can do it by itself without
affecting the digests that nodes compare.
"""

from __future__ import annotations

import sqlite3
from typing import TYPE_CHECKING

from raftdjango.sql.quoting import quote
from raftdjango.sql.schema import fetch_all

if TYPE_CHECKING:
    from collections.abc import Iterable

# In index_xinfo, a `cid` of -2 is an expression. In table_xinfo, a `hidden` of 2 is a virtual
# generated column. An index on a stored generated column only copies the stored value.
_COMPUTED_INDEXES = """
SELECT i.name FROM main.sqlite_master AS t, pragma_index_list(t.name, 'main') AS i
WHERE t.type = 'table' AND t.rootpage > 0 AND (i.partial OR EXISTS (
    SELECT 1 FROM pragma_index_xinfo(i.name, 'main') AS term
    WHERE term.cid = -2
    OR term.cid IN (SELECT cid FROM pragma_table_xinfo(t.name, 'main') WHERE hidden = 2)
))
ORDER BY i.name
"""
_ERRORS_OF_THE_ROWS = frozenset(
    {sqlite3.SQLITE_CONSTRAINT, sqlite3.SQLITE_ERROR, sqlite3.SQLITE_TOOBIG}
)


def computed_indexes(connection: sqlite3.Connection) -> list[str]:
    """Return the names of the indexes that an upgrade can make stale."""
    return [name for (name,) in fetch_all(connection, _COMPUTED_INDEXES)]


def reindex(connection: sqlite3.Connection, names: Iterable[str]) -> dict[str, str]:
    """Rebuild those of the named indexes that exist, and return SQLite's error for each failure.

    An index cannot be rebuilt if it is unique and two rows now have the same key, or if its
    expression now fails for a row. Such an index stays as it was. Disk errors are raised.
    """
    existing = fetch_all(connection, "SELECT name FROM main.sqlite_master WHERE type = 'index'")
    failures = {}
    for name in sorted({name for (name,) in existing}.intersection(names)):
        try:
            connection.execute(f"REINDEX main.{quote(name)}")
        except sqlite3.Error as error:
            if getattr(error, "sqlite_errorcode", 0) & 0xFF not in _ERRORS_OF_THE_ROWS:
                raise
            failures[name] = str(error)
    return failures


def is_index_mismatch(error: BaseException) -> bool:
    """Return whether a statement has failed because an index has no entry for one of the rows."""
    return getattr(error, "sqlite_errorcode", 0) == sqlite3.SQLITE_CORRUPT_INDEX
