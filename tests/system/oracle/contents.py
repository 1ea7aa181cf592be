"""The rows and the schema of the programs' tables, in a form that can be compared."""

from __future__ import annotations

import sqlite3
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

Contents = dict[str, Counter[str]]
IGNORING = ("oracle_event", "oracle_book_tags")
"""Tables in which ignored inserts consume keys. The cluster may leave different gaps."""
UNTOLD = (*IGNORING, "oracle_audit")
"""Tables whose keys the judge cannot reproduce, because programs don't learn every new key."""


def copy_for_judge(database: Path, to: Path) -> None:
    """Copy a node's database, and mark the keys that `yield_lock()` has reserved as used."""
    with (
        closing(sqlite3.connect(f"file:{database}?mode=ro", uri=True)) as source,
        closing(sqlite3.connect(to, isolation_level=None)) as copy,
    ):
        source.backup(copy)
        counters = copy.execute(
            "SELECT name, max(seq) FROM (SELECT name, seq FROM sqlite_sequence "
            "UNION SELECT table_name, next_key - 1 FROM raftdjango_key) "
            "WHERE name IN (SELECT name FROM sqlite_master WHERE sql GLOB '*AUTOINCREMENT*') GROUP BY name"
        ).fetchall()
        copy.execute("DELETE FROM sqlite_sequence")
        copy.executemany("INSERT INTO sqlite_sequence VALUES (?, ?)", counters)


def contents(database: sqlite3.Connection, *, all_keys: bool) -> Contents:
    keyless = IGNORING if all_keys else UNTOLD
    # Triggers are not compared as text, because the backend adds a condition to their SQL. Shadow
    # tables only reflect the storage layout.
    queries = {
        "schema": "SELECT type, name, iif(type = 'trigger', '', sql) FROM sqlite_master "
        "WHERE tbl_name GLOB 'oracle_*'",
        "oracle_text": "SELECT rowid, body FROM oracle_text",
        "oracle_stamp": "SELECT id, at IS NULL FROM oracle_stamp",
    }
    for table in ("oracle_text", "oracle_search"):
        database.execute(
            f"CREATE VIRTUAL TABLE temp.words_{table} USING fts5vocab(main, {table}, instance)"
        )
        queries[f"index of {table}"] = f"SELECT * FROM words_{table}"
    for (table,) in database.execute(
        "SELECT name FROM pragma_table_list WHERE type = 'table' AND name GLOB 'oracle_*'"
    ).fetchall():
        # A unary plus bypasses Django's converters, so the query returns the stored values.
        names = database.execute("SELECT name FROM pragma_table_xinfo(?)", [table]).fetchall()
        shown = [f'+"{name}"' for (name,) in names if name != "id" or table not in keyless]
        queries.setdefault(table, f"SELECT {', '.join(shown)} FROM {table}")
    if all_keys:
        queries["sequences"] = (
            "SELECT * FROM sqlite_sequence "
            f"WHERE name GLOB 'oracle_*' AND seq AND name NOT IN {keyless}"
        )
    found = {name: Counter(map(ascii, database.execute(sql))) for name, sql in queries.items()}
    for table in ("oracle_text", "oracle_search"):
        database.execute(f"DROP TABLE temp.words_{table}")
    return found


def differences(cluster: Contents, stock: Contents) -> Iterator[str]:
    for name in sorted(cluster.keys() | stock.keys()):
        ours, theirs = cluster.get(name, Counter()), stock.get(name, Counter())
        for where, more in (("the cluster", ours - theirs), ("stock SQLite", theirs - ours)):
            if more:
                shown = ", ".join(row[:200] for row in list(more)[:5])
                yield f"{name}: only {where} has {more.total()} rows: {shown}"
