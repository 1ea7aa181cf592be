"""Cleans up after a transactional test, with a fraction of the cost of Django's `flush`.

That command empties every table, and recreates the content types and permissions of all apps. A
replicated `DROP TABLE` is expensive too, because verify mode compares the whole database after it.
Both took longer than most tests, so this module writes to the test database directly.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing, contextmanager
from itertools import compress
from typing import TYPE_CHECKING
from unittest import mock

import pytest
from django.apps import apps
from django.db import DEFAULT_DB_ALIAS, connections
from django.test import TransactionTestCase

from raftdjango.formats.sql import schema
from raftdjango.formats.sql.quoting import quote
from raftdjango.formats.system_tables.schema import KEY
from raftdjango.formats.system_tables.transient import existing_transient_tables
from raftdjango.storage.tables import CHUNK_TABLE, FILE_TABLE, UNUSED_TABLE
from raftdjango.testing.cluster import InProcessCluster

if TYPE_CHECKING:
    from collections.abc import Iterator

Rows = dict[str, list[tuple[object, ...]]]

RESTORED_TABLES = ("django_content_type", "auth_permission")
"""The tables that the receivers of `post_migrate` fill."""


@contextmanager
def _unreplicated(alias: str) -> Iterator[sqlite3.Connection]:
    """Yield a connection to a test database, in a transaction that bypasses the log."""
    wrapper = connections[alias]
    path = str(wrapper.settings_dict["NAME"])
    is_replicated = InProcessCluster.is_registered(path)
    if is_replicated:
        InProcessCluster.of(path).catch_up()
    with closing(sqlite3.connect(path, uri=True)) as database, database:
        database.execute("PRAGMA synchronous = OFF")
        database.execute("BEGIN IMMEDIATE")
        schema_version = database.execute("PRAGMA schema_version").fetchone()
        yield database
        has_new_schema = database.execute("PRAGMA schema_version").fetchone() != schema_version
        has_changed = has_new_schema or database.total_changes > 0
    if is_replicated and has_changed:
        InProcessCluster.of(path).notify_connections()


def create_tables(*statements: str, using: str = DEFAULT_DB_ALIAS) -> None:
    """Execute these CREATE statements outside the log."""
    with _unreplicated(using) as database:
        for sql in statements:
            database.execute(sql)


def drop_tables(*names: str, using: str = DEFAULT_DB_ALIAS) -> None:
    """Drop those of these tables that exist."""
    with _unreplicated(using) as database:
        for name in names:
            database.execute(f"DROP TABLE IF EXISTS {quote(name)}")


@contextmanager
def dropping_new_objects(using: str = DEFAULT_DB_ALIAS) -> Iterator[None]:
    """Drop the tables, views, indexes and triggers that the block has created."""
    connections[using].ensure_connection()
    old_names = set(schema.names(connections[using].connection))
    try:
        yield
    finally:
        with _unreplicated(using) as database:
            # A virtual table precedes its shadow tables, and drops them itself.
            for found in schema.objects(database):
                if found.name not in old_names and not found.name.startswith("sqlite_"):
                    database.execute(f"DROP {found.type} IF EXISTS {quote(found.name)}")


def _read_restored_tables(database: sqlite3.Connection) -> Rows:
    return {
        table: database.execute(f"SELECT * FROM {table}").fetchall() for table in RESTORED_TABLES
    }


def _tables_to_empty(database: sqlite3.Connection) -> list[str]:
    """Return the tables that `flush` would leave empty, if they have any rows."""
    models = apps.get_models(include_auto_created=True)
    flushed = {model._meta.db_table for model in models if model._meta.managed}
    flushed |= {KEY, FILE_TABLE, CHUNK_TABLE, UNUSED_TABLE, *existing_transient_tables(database)}
    tables = sorted(flushed.intersection(schema.names(database, "table")) - {*RESTORED_TABLES})
    terms = ", ".join(f"EXISTS (SELECT 1 FROM {quote(table)})" for table in tables)
    return list(compress(tables, database.execute(f"SELECT {terms}").fetchone()))


def _flush(alias: str, initial_rows: Rows) -> None:
    with _unreplicated(alias) as database:
        for table in _tables_to_empty(database):
            database.execute(f"DELETE FROM {quote(table)}")
        if _read_restored_tables(database) != initial_rows:
            for table, rows in initial_rows.items():
                marks = ", ".join("?" * len(rows[0]))
                database.execute(f"DELETE FROM {table}")
                database.executemany(f"INSERT INTO {table} VALUES ({marks})", rows)
    apps.get_model("contenttypes.ContentType").objects.clear_cache()
    creation = connections[alias].creation
    if hasattr(creation, "forget_changes"):
        creation.forget_changes()


@pytest.fixture(scope="session", autouse=True)
def quick_flush() -> Iterator[None]:
    """Run Django's flush after each database's first test, and then reproduce its result."""
    initial_rows: dict[str, Rows] = {}
    djangos_teardown = TransactionTestCase._fixture_teardown

    def teardown(test: TransactionTestCase) -> None:
        aliases = test._databases_names(include_mirrors=False)
        if test.available_apps is not None or test.serialized_rollback:
            djangos_teardown(test)
        elif set(aliases) <= initial_rows.keys():
            for alias in aliases:
                _flush(alias, initial_rows[alias])
        else:
            djangos_teardown(test)
            for alias in aliases:
                with _unreplicated(alias) as database:
                    rows = _read_restored_tables(database)
                # The flush recreates nothing in a database that the test has made a reserved one.
                if all(rows.values()):
                    initial_rows[alias] = rows

    with mock.patch.object(TransactionTestCase, "_fixture_teardown", teardown):
        yield
