"""Between a cluster's database and an ordinary one: what has to go, and what has to be changed.

An ordinary database has none of the product's tables.  What they alone know and Django needs goes with the
data: how far the keys were used.
"""

from __future__ import annotations

import sqlite3
from typing import TYPE_CHECKING

from raftdjango.backends.sqlite3.capture.project_triggers import as_declared
from raftdjango.sql.pinning import has_word
from raftdjango.system_tables.schema import KEY, TABLES, has_table, has_tables, quote

if TYPE_CHECKING:
    from collections.abc import Callable


def make_ordinary(connection: sqlite3.Connection) -> None:
    """Turn a copy of a cluster's database into what stock Django would have made of it."""
    if not has_tables(connection):
        return
    connection.execute("BEGIN IMMEDIATE")
    _raise_sequences(connection)
    rewrite_triggers(connection, as_declared)
    for name in TABLES:
        connection.execute(f"DROP TABLE IF EXISTS main.{name}")
    connection.execute("COMMIT")


def rewrite_triggers(connection: sqlite3.Connection, rewrite: Callable[[str], str]) -> None:
    """Make those triggers anew of which `rewrite` makes something else."""
    for name, sql in connection.execute(
        "SELECT name, sql FROM main.sqlite_master WHERE type = 'trigger' ORDER BY rowid"
    ).fetchall():
        if (rewritten := rewrite(sql)) != sql:
            connection.execute(f"DROP TRIGGER main.{quote(name)}")
            connection.execute(rewritten)


def _raise_sequences(connection: sqlite3.Connection) -> None:
    """No key that was set aside is given again: code may know it, or a page show it."""
    if not has_table(connection, "sqlite_sequence"):
        return
    for name, following, sql in connection.execute(
        f"SELECT table_name, next_key, sql FROM main.{KEY} JOIN main.sqlite_master"
        " ON type = 'table' AND name = table_name"
    ).fetchall():
        if not has_word(sql, "autoincrement"):
            continue
        changed = connection.execute(
            "UPDATE main.sqlite_sequence SET seq = max(CAST(seq AS INTEGER), ?) WHERE name = ?",
            (following - 1, name),
        ).rowcount
        if not changed:
            connection.execute(
                "INSERT INTO main.sqlite_sequence (name, seq) VALUES (?, ?)", (name, following - 1)
            )


def damage(connection: sqlite3.Connection) -> str:
    """What SQLite finds wrong with the file; empty: nothing.  Rows that break a rule are no damage."""
    connection.execute("PRAGMA ignore_check_constraints = ON")
    try:
        found = [str(text) for (text,) in connection.execute("PRAGMA main.quick_check")]
    except sqlite3.DatabaseError as error:
        return str(error)
    finally:
        connection.execute("PRAGMA ignore_check_constraints = OFF")
    return next((text for text in found if text != "ok" and "NULL value in" not in text), "")
