"""Converts a copy of a cluster's database into an ordinary SQLite database.

An ordinary database has no system tables, and has its triggers as the project declared them. Django
needs one fact of the system tables, namely which automatic keys are used up, so that fact moves to
`sqlite_sequence`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.applier import open_for_editing
from raftdjango.backends.sqlite3.capture.project_triggers import restore_original_trigger
from raftdjango.ops.restore.database_mark import mark
from raftdjango.sql.computed_indexes import reindex
from raftdjango.sql.estimates import ProgressEstimator
from raftdjango.sql.integrity import find_corruption
from raftdjango.sql.quoting import quote
from raftdjango.sql.schema import has_table, objects
from raftdjango.system_tables.schema import KEY, STATE, TABLES, has_system_tables

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Callable
    from pathlib import Path

    from raftdjango.fileio.progress import Progress


class CorruptCopy(Exception):
    """A copy of a database is damaged. The message is SQLite's finding."""


def check_and_make_ordinary(path: Path, progress: Progress) -> None:
    """Make a copy ordinary and rebuild its stale indexes, or raise `CorruptCopy`."""
    stale: set[str] = set()
    with open_for_editing(path) as copy:
        with ProgressEstimator(copy, progress).counting():
            if damage := find_corruption(copy, on_stale=stale.add):
                raise CorruptCopy(damage)
        # An index that cannot be rebuilt must not prevent a backup. Nodes warn about it.
        reindex(copy, stale)
        make_ordinary(copy)


def make_ordinary(connection: sqlite3.Connection) -> None:
    """Turn a copy of a cluster's database into the database that stock Django would have made."""
    if not has_system_tables(connection):
        return
    connection.execute("BEGIN IMMEDIATE")
    if group := _group_name(connection):
        mark(connection, group)
    _raise_sequences(connection)
    rewrite_triggers(connection, restore_original_trigger)
    for name in TABLES:
        connection.execute(f"DROP TABLE IF EXISTS main.{name}")
    connection.execute("COMMIT")


def _group_name(connection: sqlite3.Connection) -> str | None:
    return connection.execute(f"SELECT max(group_name) FROM main.{STATE}").fetchone()[0]  # type: ignore[no-any-return]


def rewrite_triggers(connection: sqlite3.Connection, rewrite: Callable[[str], str]) -> None:
    """Pass the SQL of each trigger through `rewrite`, and recreate a trigger if it changes."""
    for trigger in objects(connection, "trigger"):
        if (rewritten := rewrite(trigger.sql)) != trigger.sql:
            connection.execute(f"DROP TRIGGER main.{quote(trigger.name)}")
            connection.execute(rewritten)


def _raise_sequences(connection: sqlite3.Connection) -> None:
    """Raise the AUTOINCREMENT counters past all keys that workers have reserved.

    A reserved key must not be used again even if it has no row: code may know it, or a page show
    it.
    """
    if not has_table(connection, "sqlite_sequence"):
        return
    counted = {
        table.name for table in objects(connection, "table") if table.declares("AUTOINCREMENT")
    }
    for name, next_key in connection.execute(
        f"SELECT table_name, next_key FROM main.{KEY}"
    ).fetchall():
        if name not in counted:
            continue
        changed = connection.execute(
            "UPDATE main.sqlite_sequence SET seq = max(CAST(seq AS INTEGER), ?) WHERE name = ?",
            (next_key - 1, name),
        ).rowcount
        if not changed:
            connection.execute(
                "INSERT INTO main.sqlite_sequence (name, seq) VALUES (?, ?)", (name, next_key - 1)
            )
