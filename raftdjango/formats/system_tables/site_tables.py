"""Defines when a database is empty."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.formats.system_tables.schema import project_tables_and_views
from raftdjango.formats.system_tables.transient import existing_transient_tables

if TYPE_CHECKING:
    import sqlite3

RETIRED_TABLE = "raft_retired_release"
CUTOVER_TABLE = "raft_cutover"
CONTAINER_TABLE = "raft_container"
"""See `hosting/container/records.py`."""
CREATE_CONTAINER_TABLE = (
    f"CREATE TABLE IF NOT EXISTS {CONTAINER_TABLE} "
    "(name TEXT NOT NULL PRIMARY KEY, value TEXT NOT NULL)"
)
DROPS_REVOKED = "drops-revoked"
"""The record with which a restore revokes a container's permissions to drop data."""
HOSTING_TABLES = frozenset({RETIRED_TABLE, CUTOVER_TABLE, CONTAINER_TABLE})
"""The tables that hold no data of the site."""


def has_site_tables(connection: sqlite3.Connection) -> bool:
    """Return whether a database has any tables but those that raftdjango's own processes create."""
    tables = set(project_tables_and_views(connection)) - HOSTING_TABLES
    return bool(tables and tables.difference(existing_transient_tables(connection)))
