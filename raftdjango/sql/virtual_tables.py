"""Virtual tables, such as those of full-text search, and the tables in which they keep their data.

Every node fills its own.  Their rows are equal on all nodes.  The layout of an index is not: SQLite writes it
at a savepoint or COMMIT, and entries may share a COMMIT on one node and not on another.
"""

from __future__ import annotations

import re
import sqlite3
from contextlib import suppress

MODULES = frozenset({"fts3", "fts4", "fts4aux", "fts5", "fts5vocab"})
"""Those that make of the same statements the same table on every node."""
_SQL = re.compile(r"CREATE\s+VIRTUAL\s+TABLE\b", re.IGNORECASE)
_CONTENT = frozenset({"content", "config"})
_LAYOUT = frozenset({"data", "idx", "docsize", "segments", "segdir", "stat"})


def virtual_tables(connection: sqlite3.Connection, schema: str = "main") -> frozenset[str]:
    """Their names."""
    cursor = connection.cursor()
    cursor.row_factory = None
    found = cursor.execute(
        f"SELECT name, sql FROM {schema}.sqlite_master WHERE type = 'table' AND rootpage = 0"
    )
    return frozenset(str(name) for name, sql in found.fetchall() if _SQL.match(str(sql)))


def shadow_tables(virtual: frozenset[str], *, layout_only: bool = False) -> frozenset[str]:
    """Names of the tables that belong to virtual ones, as far as there are any."""
    ends = _LAYOUT if layout_only else _LAYOUT | _CONTENT
    return frozenset(f"{name}_{end}" for name in virtual for end in ends)


def rebuild_indexes(connection: sqlite3.Connection) -> None:
    """Make the indexes of full-text tables anew from what is indexed, where that is kept."""
    for name in sorted(virtual_tables(connection)):
        quoted = '"' + name.replace('"', '""') + '"'
        with suppress(sqlite3.OperationalError):  # It keeps none, or is no full-text table.
            connection.execute(f"INSERT INTO main.{quoted} ({quoted}) VALUES ('rebuild')")
