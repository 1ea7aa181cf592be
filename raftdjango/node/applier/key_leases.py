"""Allocates auto-increment primary keys so that no two transactions receive the same key.

The system table `raftdjango_key` stores the first unleased key of each table. A new key is never
lower than that value, and is higher than both the table's existing keys and SQLite's AUTOINCREMENT
counter.
"""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING

from raftdjango.formats.entries import ApplyResult, ApplyResultKind, KeyLease
from raftdjango.formats.entries.chosen_keys import NO_KEYS_LEFT
from raftdjango.formats.sql.quoting import quote
from raftdjango.formats.sql.schema import fetch_all, objects
from raftdjango.formats.sql.values import INTEGER_MAX
from raftdjango.formats.system_tables.schema import KEY
from raftdjango.node.applier.errors import Rejected, operational_error

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Iterable, Iterator

    from raftdjango.formats.sql.schema import TableDefinition
    from raftdjango.node.applier.schema_cache import SchemaCache

_COUNTER_SQL = "max(CAST(seq AS INTEGER))"
"""SQL expression that reads a counter from `sqlite_sequence`.

Users can write to that table, so a counter may be text and a table may be listed twice.
"""


def lease(cursor: sqlite3.Cursor, schema: SchemaCache, command: KeyLease) -> ApplyResult:
    """Reserve a range of keys for a transaction in an application process."""
    table = _auto_increment_table(schema, command.table)
    first_key = _first_free_key(cursor, schema, table, command.count)
    _set_next_key(cursor, table.name, first_key + command.count)
    return ApplyResult(ApplyResultKind.APPLIED, first_key=first_key)


def choose_keys(cursor: sqlite3.Cursor, schema: SchemaCache, name: str, count: int) -> int:
    """Return the first of `count` free keys for rows that are inserted without a key."""
    table = _auto_increment_table(schema, name)
    first_key = _first_free_key(cursor, schema, table, count)
    if not table.has_autoincrement:
        # Lease the keys, because they would otherwise be reused after their rows are deleted.
        _set_next_key(cursor, table.name, first_key + count)
    return first_key


def lease_used_keys(cursor: sqlite3.Cursor, schema: SchemaCache, name: str) -> None:
    """Mark all keys up to the table's highest key as leased.

    This prevents the keys from being reused if their rows are deleted, or if a table rebuild loses
    SQLite's counter.
    """
    table = schema.table(name)
    if table is None or not table.has_rowid_key:
        return
    first_unused = min(highest_key(schema, table) + 1, INTEGER_MAX)
    if first_unused > max(next_key(cursor, table.name), 1):
        _set_next_key(cursor, table.name, first_unused)


def sync_with_tables(
    cursor: sqlite3.Cursor, schema: SchemaCache, written_tables: Iterable[str]
) -> None:
    """Update the leases after a schema change.

    Delete the leases of dropped tables. For each table in `written_tables`, mark the keys that are
    in use as leased.
    """
    for (name,) in cursor.execute(f"SELECT table_name FROM main.{KEY}").fetchall():
        if schema.table(str(name)) is None:
            _delete_lease(cursor, name)
    for name in sorted(written_tables):
        lease_used_keys(cursor, schema, name)


@contextmanager
def follow_statement(cursor: sqlite3.Cursor, schema: SchemaCache, sql: str) -> Iterator[None]:
    """Adjust the leases if the enclosed statement resets a counter, or drops or renames a table.

    A lowered counter is treated as a reset only if the statement mentions `sqlite_sequence`,
    because Django's schema editor also lowers counters when it copies rows into a rebuilt table.
    """
    lower_sql = sql.lower()
    may_reset = "sqlite_sequence" in lower_sql
    may_drop = "drop" in lower_sql
    counters = _counters_by_table(schema) if may_reset or may_drop else {}
    old_names_by_page = _tables_by_root_page(schema) if may_drop or "rename" in lower_sql else {}
    yield
    if may_reset:
        new_counters = _counters_by_table(schema)
        for name, counter in counters.items():
            if new_counters.get(name, 0) < counter:
                _delete_lease(cursor, name)
    if old_names_by_page:
        _follow_drops_and_renames(cursor, counters, old_names_by_page, _tables_by_root_page(schema))


def next_key(cursor: sqlite3.Cursor, name: str) -> int:
    """Return the table's first key that has not been leased."""
    rows = cursor.execute(
        f"SELECT next_key FROM main.{KEY} WHERE table_name = ?", (name,)
    ).fetchall()
    return int(rows[0][0]) if rows else 1


def highest_key(schema: SchemaCache, table: TableDefinition) -> int:
    """Return the table's highest key, including keys of deleted rows if it uses AUTOINCREMENT."""
    column = quote(table.columns[table.key[0]].name)
    # An INTEGER PRIMARY KEY DESC column is not an alias for the rowid, so it can also contain text
    # and floating-point values.
    ((highest,),) = fetch_all(
        schema.connection,
        f"SELECT CAST(max({column}) AS INTEGER) FROM main.{quote(table.name)}"
        f" WHERE {column} <= {INTEGER_MAX}",
    )
    counter = 0
    if schema.has_sequences:
        sql = f"SELECT {_COUNTER_SQL} FROM main.sqlite_sequence WHERE name = ?"
        ((counter,),) = fetch_all(schema.connection, sql, (table.name,))
    return max(highest or 0, counter or 0, 0)


def no_keys_left(name: str) -> Rejected:
    """Return the exception for a table whose keys have reached the maximum integer value."""
    # This text is stored in apply results. Rewording it would make nodes diverge.
    return operational_error(f"table {name} {NO_KEYS_LEFT}", name)


def _auto_increment_table(schema: SchemaCache, name: str) -> TableDefinition:
    table = schema.table(name)
    if table is None:
        # Both messages are stored in apply results. Rewording them would make nodes diverge.
        raise operational_error(f"no such table: {name}", name)
    if not table.has_rowid_key:
        raise operational_error(f"table {name} has no integer primary key", name)
    return table


def _first_free_key(
    cursor: sqlite3.Cursor, schema: SchemaCache, table: TableDefinition, count: int
) -> int:
    first_key = max(next_key(cursor, table.name), highest_key(schema, table) + 1)
    if first_key + count > INTEGER_MAX:
        raise no_keys_left(table.name)
    return first_key


def _set_next_key(cursor: sqlite3.Cursor, name: str, key: int) -> None:
    cursor.execute(
        f"INSERT OR REPLACE INTO main.{KEY} (table_name, next_key) VALUES (?, ?)", (name, key)
    )


def _delete_lease(cursor: sqlite3.Cursor, name: str) -> None:
    cursor.execute(f"DELETE FROM main.{KEY} WHERE table_name = ?", (name,))


def _follow_drops_and_renames(
    cursor: sqlite3.Cursor,
    counters: dict[str, int],
    old_names_by_page: dict[int, str],
    new_names_by_page: dict[int, str],
) -> None:
    for root_page, old_name in old_names_by_page.items():
        if old_name in new_names_by_page.values():
            continue
        new_name = new_names_by_page.get(root_page)
        key = next_key(cursor, old_name)
        # Auto-vacuum may move another table to the root page of a dropped one.
        if new_name is None or new_name in old_names_by_page.values():
            # Keep the lease of a dropped table. A rebuilt table may take over its name, and would
            # not inherit SQLite's counter.
            key = max(key, min(counters.get(old_name, 0) + 1, INTEGER_MAX))
            new_name = old_name
        else:
            _delete_lease(cursor, old_name)
        if key > next_key(cursor, new_name):
            _set_next_key(cursor, new_name, key)


def _counters_by_table(schema: SchemaCache) -> dict[str, int]:
    """Return SQLite's AUTOINCREMENT counters by table name."""
    if not schema.has_sequences:
        return {}
    sql = f"SELECT name, {_COUNTER_SQL} FROM main.sqlite_sequence GROUP BY name"
    rows = fetch_all(schema.connection, sql)
    return {str(name): counter for name, counter in rows if isinstance(counter, int)}


def _tables_by_root_page(schema: SchemaCache) -> dict[int, str]:
    """Return the table names by root page. Renaming a table does not change its root page."""
    tables = objects(schema.connection, "table")
    return {table.root_page: table.name for table in tables if table.root_page}
