"""Read the applied migrations and the columns of databases, without creating any database."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Any

from django.conf import settings
from django.db import DEFAULT_DB_ALIAS, connections

from raftdjango.conf import READ_ONLY_ENGINE, RESERVED_FOR, group_of, replicated_aliases
from raftdjango.consistency import linearizable
from raftdjango.shards.databases import KEYS_ALIAS, all_shards

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from .reports import Constraint, DatabaseState

TIMEOUT_S = 60.0
SUBSCRIPTIONS = "raftdjango_subscription"
"""Repeated from `formats/system_tables/`, which has another name in release 0.9."""


def migrated_aliases(listed: Iterable[str]) -> list[str]:
    """Return the databases that a deploy migrates for the given `MIGRATE` setting, in order."""
    aliases = []
    for alias in listed:
        if alias in settings.DATABASES and _holds_own_models(settings.DATABASES[alias]):
            aliases.append(alias)
        if alias == DEFAULT_DB_ALIAS and all_shards():
            aliases += [KEYS_ALIAS, *all_shards()]
    return list(dict.fromkeys(aliases))


def _holds_own_models(database: dict[str, Any]) -> bool:
    return RESERVED_FOR not in database and database.get("ENGINE") != READ_ONLY_ENGINE


def catch_up(alias: str, served_groups: Collection[str] | None) -> None:
    """Wait until the local file has all committed writes, if the cluster serves the database."""
    if alias not in replicated_aliases() or not _path(alias).exists():
        return
    if served_groups is not None and group_of(alias) not in served_groups:
        return
    connection: Any = connections[alias]
    if not connection.replication.client.status(timeout_s=TIMEOUT_S).get("being_added"):
        with linearizable(alias, timeout_s=TIMEOUT_S), connection.cursor() as cursor:
            cursor.execute("SELECT count(*) FROM sqlite_master")


def empty_state() -> DatabaseState:
    """Return the state of a database that does not exist yet."""
    return {"applied": [], "tables": {}, "tables_with_rows": [], "not_null": {}}


def read_states(aliases: Iterable[str], tables: Collection[str]) -> dict[str, DatabaseState]:
    """Return the state of each database and of the given tables. This needs no raftnode."""
    return {alias: _read_state(alias, tables) for alias in aliases}


def _path(alias: str) -> Path:
    name = str(connections[alias].settings_dict["NAME"])
    return Path(name.removeprefix("file:").partition("?")[0] if name.startswith("file:") else name)


def _read_state(alias: str, tables: Collection[str]) -> DatabaseState:
    if alias not in settings.DATABASES:
        return empty_state()
    connection = connections[alias]
    if connection.vendor != "sqlite":
        with connection.cursor() as cursor:
            names = connection.introspection.table_names(cursor, include_views=True)
            return _query(cursor, connection.ops, names, tables)
    if not _path(alias).exists():
        return empty_state()
    uri = f"{_path(alias).absolute().as_uri()}?mode=ro"
    with closing(sqlite3.connect(uri, uri=True, isolation_level=None)) as file:
        file.execute("BEGIN")
        rows = file.execute("SELECT name FROM sqlite_master WHERE type IN ('table', 'view')")
        names = [name for (name,) in rows]
        state = _query(file.cursor(), connection.ops, names, tables)
        state["not_null"] = {table: _read_not_null(file, table) for table in state["tables"]}
        state["change_tasks"] = _read_change_tasks(file) if SUBSCRIPTIONS in names else []
        return state


def _read_change_tasks(file: sqlite3.Connection) -> list[list[str]]:
    """Return the table and the task of each active subscription. Watchers have an empty name."""
    query = f"SELECT table_name, reader FROM {SUBSCRIPTIONS} WHERE until_ms AND reader != ''"  # noqa: S608
    return sorted(map(list, file.execute(query)))


def _read_not_null(file: sqlite3.Connection, table: str) -> dict[str, Constraint]:
    # This pragma omits generated columns.
    query = 'SELECT name, type, "notnull", dflt_value, pk FROM pragma_table_info(?)'
    columns: dict[str, Constraint] = {}
    for name, column_type, is_not_null, default, is_key in file.execute(query, [table]):
        is_rowid = is_key and column_type.lower() == "integer"
        if is_not_null and not is_rowid:
            columns[name.lower()] = "required" if default in (None, "NULL") else "default"
    return columns


def _query(cursor: Any, ops: Any, existing: list[str], tables: Collection[str]) -> DatabaseState:
    state = empty_state()
    names = set(map(str.lower, existing))
    if "django_migrations" in names:
        cursor.execute("SELECT app, name FROM django_migrations ORDER BY id")
        state["applied"] = [list(row) for row in cursor.fetchall()]
    for table in tables:
        if table.lower() not in names:
            continue
        quoted = ops.quote_name(table)
        cursor.execute(f"SELECT * FROM {quoted} WHERE 1 = 0")  # noqa: S608
        state["tables"][table] = [column[0].lower() for column in cursor.description]
        cursor.execute(f"SELECT 1 FROM {quoted} {ops.limit_offset_sql(0, 1)}")  # noqa: S608
        if cursor.fetchall():
            state["tables_with_rows"].append(table)
    return state
