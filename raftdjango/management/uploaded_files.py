"""Support for uploaded files in `dumpdata`, `loaddata` and `flush`.

The tables that store uploaded files have no models, so Django's commands ignore them.
"""

from __future__ import annotations

from typing import Any

from django.core.management import CommandError
from django.db import DEFAULT_DB_ALIAS, connections

from raftdjango.conf import extra_aliases, storage_databases
from raftdjango.models import ChannelMessage
from raftdjango.storage.tables import CHUNK_TABLE, FILE_TABLE, UNUSED_TABLE


def file_databases() -> set[str]:
    """Return the aliases of the databases that store uploaded files."""
    return set(storage_databases().values())


def reject_files_only_database(alias: str, hint: str) -> None:
    """Raise `CommandError` if a non-default database stores files or the cache but no models."""
    introspection: Any = connections[alias].introspection
    is_file_database = alias in file_databases() - {DEFAULT_DB_ALIAS}
    if not is_file_database:
        if alias in extra_aliases():
            raise CommandError(
                f"The database {alias!r} holds no models. Omit --database to use the default "
                "database."
            )
        return
    # `migrate` creates the channel layer's table in every replicated database.
    if introspection.installed_models(introspection.table_names()) <= {ChannelMessage}:
        raise CommandError(
            f"The database {alias!r} contains only uploaded files and has no models. {hint}"
        )


def delete_uploaded_files(alias: str, style: Any) -> None:
    """Delete the uploaded files from all buckets in a database."""
    connection = connections[alias]
    existing_tables = set(connection.introspection.table_names())
    tables = sorted({FILE_TABLE, CHUNK_TABLE, UNUSED_TABLE} & existing_tables)
    if tables:
        connection.ops.execute_sql_flush(connection.ops.sql_flush(style, tables))
