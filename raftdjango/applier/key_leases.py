"""Hands out automatic primary keys so that no two transactions get the same one.

For each table, the system table `raftdjango_key` holds the first key that has not been leased. A
new key lies above that, above every existing key, and above SQLite's AUTOINCREMENT counter.
"""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING

from raftdjango.applier.errors import Rejected, operational_error
from raftdjango.entries import ApplyResult, ApplyResultKind, KeyLease
from raftdjango.entries.chosen_keys import NO_KEYS_LEFT
from raftdjango.sql.quoting import quote
from raftdjango.sql.schema import fetch_all, objects
from raftdjango.sql.values import INTEGER_MAX
from raftdjango.system_tables.schema import KEY

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Iterable, Iterator

    from raftdjango.applier.schema_cache import SchemaCache
    from raftdjango.sql.schema import TableDefinition

_COUNTER = "max(CAST(seq AS INTEGER))"
"""Reads a counter of `sqlite_sequence`, where users may store a text or list a table twice."""


def lease(cursor: sqlite3.Cursor, schema: SchemaCache, command: KeyLease) -> ApplyResult:
    """Reserve a range of keys for a worker's transaction."""
    table = _table_with_automatic_key(schema, command.table)
    first = _first_free_key(cursor, schema, table, command.count)
    _set_next_key(cursor, table.name, first + command.count)
    return ApplyResult(ApplyResultKind.APPLIED, first_key=first)


def choose_keys(cursor: sqlite3.Cursor, schema: SchemaCache, name: str, count: int) -> int:
    """Return the first of `count` free keys for rows that are inserted without a key."""
    table = _table_with_automatic_key(schema, name)
    first = _first_free_key(cursor, schema, table, count)
    if not table.has_autoincrement:
        # Without a lease, the keys would be used again once their rows are deleted.
        _set_next_key(cursor, table.name, first + count)
    return first


def lease_used_keys(cursor: sqlite3.Cursor, schema: SchemaCache, name: str) -> None:
    """Record all keys up to the table's highest as leased.

    They then stay taken if their rows are deleted, or if a rebuild loses SQLite's counter.
    """
    table = schema.table(name)
    if table is None or not table.has_automatic_key:
        return
    first_unused = min(highest_key(schema, table) + 1, INTEGER_MAX)
    if first_unused > max(next_key(cursor, table.name), 1):
        _set_next_key(cursor, table.name, first_unused)


def sync_with_tables(cursor: sqlite3.Cursor, schema: SchemaCache, written: Iterable[str]) -> None:
    """After a schema change, forget dropped tables and lease the keys in the `written` ones."""
    for (name,) in cursor.execute(f"SELECT table_name FROM main.{KEY}").fetchall():
        if schema.table(str(name)) is None:
            _forget_table(cursor, name)
    for name in sorted(written):
        lease_used_keys(cursor, schema, name)


@contextmanager
def follow_statement(cursor: sqlite3.Cursor, schema: SchemaCache, sql: str) -> Iterator[None]:
    """Adjust the leases if the enclosed statement resets a counter, or drops or renames a table.

    A lowered counter is a reset only if the statement names `sqlite_sequence`. Django's schema
    editor also lowers counters, when it copies the remaining rows into a new table.
    """
    text = sql.lower()
    resets, drops = "sqlite_sequence" in text, "drop" in text
    counters = _counters(schema) if resets or drops else {}
    tables = _tables_by_root_page(schema) if drops or "rename" in text else {}
    yield
    if resets:
        new_counters = _counters(schema)
        for name, counter in counters.items():
            if new_counters.get(name, 0) < counter:
                _forget_table(cursor, name)
    if tables:
        _follow_drops_and_renames(cursor, counters, tables, _tables_by_root_page(schema))


def next_key(cursor: sqlite3.Cursor, name: str) -> int:
    """Return the table's first key that has not been leased."""
    found = cursor.execute(
        f"SELECT next_key FROM main.{KEY} WHERE table_name = ?", (name,)
    ).fetchall()
    return int(found[0][0]) if found else 1


def highest_key(schema: SchemaCache, table: TableDefinition) -> int:
    """Return the highest key that the table has or, with AUTOINCREMENT, has ever had."""
    column = quote(table.columns[table.key[0]].name)
    # A column that is INTEGER PRIMARY KEY DESC is not the rowid, and accepts texts and fractions.
    ((highest,),) = fetch_all(
        schema.connection,
        f"SELECT CAST(max({column}) AS INTEGER) FROM main.{quote(table.name)}"
        f" WHERE {column} <= {INTEGER_MAX}",
    )
    counter = 0
    if schema.has_sequences:
        sql = f"SELECT {_COUNTER} FROM main.sqlite_sequence WHERE name = ?"
        ((counter,),) = fetch_all(schema.connection, sql, (table.name,))
    return max(highest or 0, counter or 0, 0)


def no_keys_left(name: str) -> Rejected:
    """Return the rejection for a table whose keys have reached the largest integer."""
    return operational_error(f"table {name} {NO_KEYS_LEFT}", name)


def _table_with_automatic_key(schema: SchemaCache, name: str) -> TableDefinition:
    table = schema.table(name)
    if table is None:
        raise operational_error(f"no such table: {name}", name)
    if not table.has_automatic_key:
        raise operational_error(f"table {name} has no integer primary key", name)
    return table


def _first_free_key(
    cursor: sqlite3.Cursor, schema: SchemaCache, table: TableDefinition, count: int
) -> int:
    first = max(next_key(cursor, table.name), highest_key(schema, table) + 1)
    if first + count > INTEGER_MAX:
        raise no_keys_left(table.name)
    return first


def _set_next_key(cursor: sqlite3.Cursor, name: str, key: int) -> None:
    cursor.execute(
        f"INSERT OR REPLACE INTO main.{KEY} (table_name, next_key) VALUES (?, ?)", (name, key)
    )


def _forget_table(cursor: sqlite3.Cursor, name: str) -> None:
    cursor.execute(f"DELETE FROM main.{KEY} WHERE table_name = ?", (name,))


def _follow_drops_and_renames(
    cursor: sqlite3.Cursor, counters: dict[str, int], before: dict[int, str], after: dict[int, str]
) -> None:
    for root_page, old_name in before.items():
        if old_name in after.values():
            continue
        new_name = after.get(root_page)
        key = next_key(cursor, old_name)
        # Auto-vacuum may move another table to the root page of a dropped one.
        if new_name is None or new_name in before.values():
            # The lease outlives the drop, because a rebuilt table may take over the name, and it
            # would not have SQLite's counter.
            key = max(key, min(counters.get(old_name, 0) + 1, INTEGER_MAX))
            new_name = old_name
        else:
            _forget_table(cursor, old_name)
        if key > next_key(cursor, new_name):
            _set_next_key(cursor, new_name, key)


def _counters(schema: SchemaCache) -> dict[str, int]:
    """Return SQLite's AUTOINCREMENT counters by table name."""
    if not schema.has_sequences:
        return {}
    sql = f"SELECT name, {_COUNTER} FROM main.sqlite_sequence GROUP BY name"
    rows = fetch_all(schema.connection, sql)
    return {str(name): counter for name, counter in rows if isinstance(counter, int)}


def _tables_by_root_page(schema: SchemaCache) -> dict[int, str]:
    """Return the table names by root page, which a table keeps when it is renamed."""
    tables = objects(schema.connection, "table")
    return {table.root_page: table.name for table in tables if table.root_page}
