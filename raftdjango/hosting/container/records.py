"""Store what the containers of a site tell each other, in a table of the main database.

    name                  value
    release:ID            nothing; some container has started this release
    cutover:ID            the cutover's job, with which any container can conclude it
    restore               the request of a restore that all containers pause
    last-restore          when the last restore stopped the jobs, and whether it was automatic
    drops-revoked         when a restore replaced the data, until a drop has been allowed again.
                          Only this record is also in the other databases.
    stopping:NODE         when that node's container last got its stop signal (see `linger.py`)
    restored-until        the time of the last write that an automatic restore has brought back
    omitted-by-restore    what an automatic restore has omitted because a base backup was missing
    origin                the cluster and the locations with which the data ran outside a preview
    answer:NODE:HOST      how far one container has followed that request
    busy:NODE:HOST        the last renewal of a cutover's request at which that container had tasks

The table is not a model, because it is needed before any migration has been applied.
"""

# ruff: noqa: S608 - Only constants are interpolated into the SQL.

from __future__ import annotations

import json
import sqlite3
from typing import TYPE_CHECKING, Any

from django.db import connections

from raftdjango.backends.node_client import kept_connections
from raftdjango.conf import main_alias
from raftdjango.formats.sql.integrity import may_be_corruption
from raftdjango.formats.sql.schema import has_table
from raftdjango.formats.system_tables.site_tables import (
    CONTAINER_TABLE,
    CREATE_CONTAINER_TABLE,
    has_site_tables,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

RELEASE = "release:"
CUTOVER = "cutover:"
REQUEST = "restore"
RESTORED = "last-restore"
RESTORED_UNTIL = "restored-until"
RESTORE_OMISSIONS = "omitted-by-restore"
ORIGIN = "origin"
ANSWER = "answer:"
BUSY = "busy:"
_WRITE = f"INSERT OR REPLACE INTO {CONTAINER_TABLE} (name, value) VALUES (%s, %s)"


def has_site() -> bool:
    """Return whether this machine's main database has been migrated or restored.

    A corrupt database counts, because the container must start in order to heal or repair it.
    """
    try:
        return _has_site_tables()
    except (sqlite3.Error, UnicodeDecodeError) as error:
        if may_be_corruption(error):
            return True
        raise


def _has_site_tables() -> bool:
    with kept_connections.reading(main_alias()) as database:
        return has_site_tables(database)


def read(prefix: str, alias: str | None = None) -> dict[str, Any]:
    """Return this machine's records whose names begin with `prefix`, by the rest of the name."""
    with kept_connections.reading(alias or main_alias()) as database:
        if not has_table(database, CONTAINER_TABLE):
            return {}
        sql = f"SELECT name, value FROM {CONTAINER_TABLE} WHERE name GLOB ?"
        rows = database.execute(sql, [f"{prefix}*"]).fetchall()
    return {name.removeprefix(prefix): json.loads(value) for name, value in rows}


def create_table() -> None:
    """Create the table if it is missing. Even `IF NOT EXISTS` would count as a schema change."""
    if CONTAINER_TABLE not in connections[main_alias()].introspection.table_names():
        _execute(CREATE_CONTAINER_TABLE, [])


def write(name: str, value: object = None) -> None:
    """Create or replace a record."""
    _execute(_WRITE, [name, json.dumps(value)])


def write_latest_time(prefix: str, name: str, time: float) -> None:
    """Record a time, but make it later than those of the other records that have the prefix."""
    sql = (
        f"INSERT OR REPLACE INTO {CONTAINER_TABLE} (name, value) "
        f"SELECT %s, max(CAST(%s AS REAL), coalesce(max(CAST(value AS REAL)), 0) + 0.001) "
        f"FROM {CONTAINER_TABLE} WHERE name GLOB %s"
    )
    _execute(sql, [prefix + name, repr(time), f"{prefix}*"])


def write_to_file(database: sqlite3.Connection, name: str, value: object) -> None:
    """Create or replace a record in a file that is about to become the main database."""
    database.execute(CREATE_CONTAINER_TABLE)
    database.execute(_WRITE % ("?", "?"), [name, json.dumps(value)])


def delete_from_file(database: sqlite3.Connection, name: str) -> None:
    """Delete a record from a file that is about to become the main database."""
    if has_table(database, CONTAINER_TABLE):
        database.execute(f"DELETE FROM {CONTAINER_TABLE} WHERE name = ?", [name])


def replace(name: str, old: object, new: object) -> bool:
    """Change a record if it still has the value `old`, and return whether it had."""
    sql = f"UPDATE {CONTAINER_TABLE} SET value = %s WHERE name = %s AND value = %s"
    return bool(_execute(sql, [json.dumps(new), name, json.dumps(old)]))


def delete(prefix: str, alias: str | None = None) -> None:
    """Delete the records whose names begin with `prefix`."""
    _execute(f"DELETE FROM {CONTAINER_TABLE} WHERE name GLOB %s", [f"{prefix}*"], alias)


def _execute(sql: str, parameters: Sequence[str], alias: str | None = None) -> int:
    with connections[alias or main_alias()].cursor() as cursor:
        cursor.execute(sql, parameters)
        return int(cursor.rowcount)
