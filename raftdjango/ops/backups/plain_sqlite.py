"""Converts a copy of a cluster's database into an ordinary SQLite database.

An ordinary database has no system tables, and its triggers are exactly as the project declared
them. The system tables record which auto-increment primary keys have been reserved. Django still
needs this information, so the conversion moves it to `sqlite_sequence`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.backends.sqlite3.capture.project_triggers import restore_original_trigger
from raftdjango.formats.sql.computed_indexes import reindex
from raftdjango.formats.sql.estimates import ProgressEstimator
from raftdjango.formats.sql.integrity import find_corruption
from raftdjango.formats.sql.quoting import quote
from raftdjango.formats.sql.schema import has_table, objects
from raftdjango.formats.system_tables.schema import KEY, STATE, TABLES, has_system_tables
from raftdjango.node.applier import open_for_editing
from raftdjango.ops.backups.database_mark import mark

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Callable
    from pathlib import Path

    from raftdjango.utils.files.progress import ProgressCallback


class CorruptCopy(Exception):
    """Raised when a copy of a database is corrupt. The message comes from SQLite."""


def check_and_make_ordinary(path: Path, progress: ProgressCallback) -> None:
    """Check a copy's integrity, rebuild its stale indexes and convert it to an ordinary database.

    Raise `CorruptCopy` if the integrity check fails.
    """
    stale_indexes: set[str] = set()
    with open_for_editing(path) as copy:
        with ProgressEstimator(copy, progress).counting():
            if corruption := find_corruption(copy, on_stale=stale_indexes.add):
                raise CorruptCopy(corruption)
        # An index that cannot be rebuilt must not prevent a backup. The nodes already warn about
        # such indexes.
        reindex(copy, stale_indexes)
        make_ordinary(copy)


def make_ordinary(connection: sqlite3.Connection) -> None:
    """Convert a copy of a cluster's database to an ordinary SQLite database."""
    if not has_system_tables(connection):
        return
    connection.execute("BEGIN IMMEDIATE")
    if group := _group_name(connection):
        mark(connection, group)
    _advance_sequences(connection)
    rewrite_triggers(connection, restore_original_trigger)
    for name in TABLES:
        connection.execute(f"DROP TABLE IF EXISTS main.{name}")
    connection.execute("COMMIT")


def _group_name(connection: sqlite3.Connection) -> str | None:
    row = connection.execute(f"SELECT max(group_name) FROM main.{STATE}").fetchone()
    group_name: str | None = row[0]
    return group_name


def rewrite_triggers(connection: sqlite3.Connection, rewrite: Callable[[str], str]) -> None:
    """Pass the SQL of each trigger through `rewrite`, and keep the order in which they fire."""
    has_changed = False
    for trigger in objects(connection, "trigger"):
        rewritten = rewrite(trigger.sql)
        has_changed |= rewritten != trigger.sql
        if has_changed:
            connection.execute(f"DROP TRIGGER main.{quote(trigger.name)}")
            connection.execute(rewritten)


def _advance_sequences(connection: sqlite3.Connection) -> None:
    """Advance the AUTOINCREMENT counters past all keys that application processes have reserved.

    A reserved key must not be reused even if no row has that key, because application code may
    already have stored the key or displayed it on a page.
    """
    if not has_table(connection, "sqlite_sequence"):
        return
    autoincrement_tables = {
        table.name for table in objects(connection, "table") if table.declares("AUTOINCREMENT")
    }
    for name, next_key in connection.execute(
        f"SELECT table_name, next_key FROM main.{KEY}"
    ).fetchall():
        if name not in autoincrement_tables:
            continue
        updated_rows = connection.execute(
            "UPDATE main.sqlite_sequence SET seq = max(CAST(seq AS INTEGER), ?) WHERE name = ?",
            (next_key - 1, name),
        ).rowcount
        if not updated_rows:
            connection.execute(
                "INSERT INTO main.sqlite_sequence (name, seq) VALUES (?, ?)", (name, next_key - 1)
            )
