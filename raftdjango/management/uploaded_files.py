"""What Django's data commands know of uploaded files, whose tables are no models."""

from __future__ import annotations

from typing import Any

from django.core.management import CommandError
from django.db import DEFAULT_DB_ALIAS, connections

from raftdjango.checks.storages import storage_databases
from raftdjango.storage.tables import CHUNK_TABLE, FILE_TABLE, UNUSED_TABLE


def file_databases() -> set[str]:
    """Return the aliases of the databases that hold uploaded files."""
    return set(storage_databases().values())


def refuse_if_only_files(alias: str, advice: str) -> None:
    """Raise `CommandError` for a database that has uploaded files and no model's table."""
    tables: Any = connections[alias].introspection
    is_for_files = alias in file_databases() - {DEFAULT_DB_ALIAS}
    if is_for_files and not tables.installed_models(tables.table_names()):
        raise CommandError(f"The database {alias!r} has no models, only uploaded files. {advice}")


def delete_all(alias: str, style: Any) -> None:
    """Delete the uploaded files of all buckets in a database."""
    connection = connections[alias]
    if tables := sorted(
        {FILE_TABLE, CHUNK_TABLE, UNUSED_TABLE} & {*connection.introspection.table_names()}
    ):
        connection.ops.execute_sql_flush(connection.ops.sql_flush(style, tables))
