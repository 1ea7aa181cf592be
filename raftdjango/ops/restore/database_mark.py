"""Marks a backup with the database it came from, so that it never replaces another database.

The mark is a checksum of the group's name, stored as SQLite's `application_id`. It is not a table,
because a backup must contain only the project's tables, and earlier releases would restore an
extra table along with them. A file without a mark is identified by its tables.
"""

from __future__ import annotations

import zlib
from contextlib import closing, suppress
from sqlite3 import Error
from typing import TYPE_CHECKING

from django.apps import apps
from django.db import DEFAULT_DB_ALIAS, router
from django.utils.translation import gettext

from raftdjango.checks.storages import storage_databases
from raftdjango.client.local_database import connect_read_only
from raftdjango.conf import database_path, group_of, replicated_aliases
from raftdjango.ops.errors import OperationAborted
from raftdjango.system_tables.schema import project_tables_and_views

if TYPE_CHECKING:
    import sqlite3
    from pathlib import Path

PREFIX = 0x7AF
"""No id in SQLite's list of applications, `magic.txt`, starts with these bits."""
CHECKSUM_BITS = 20


def mark(backup: sqlite3.Connection, group: str) -> None:
    """Record the group in a backup, unless the project sets `application_id` itself."""
    unmark(backup)  # Earlier releases leave the mark in place when they restore a backup.
    if not _application_id(backup):
        backup.execute(f"PRAGMA application_id = {_mark_of(group)}")


def unmark(backup: sqlite3.Connection) -> None:
    """Remove the mark from a backup that is about to become a database."""
    if _application_id(backup) >> CHECKSUM_BITS == PREFIX:
        backup.execute("PRAGMA application_id = 0")


def check_is_of(alias: str, path: Path) -> None:
    """Raise `OperationAborted` if the file certainly came from another database of the project."""
    aliases = replicated_aliases()
    with closing(connect_read_only(path)) as backup:
        application_id = _application_id(backup)
        tables = set(project_tables_and_views(backup))
    origins = [name for name in aliases if _mark_of(group_of(name)) == application_id]
    if not origins and len(aliases) > 1:
        tables.discard("django_migrations")  # Every database may have it.
        origins = [name for name in aliases if tables & _possible_tables(name)]
    if origins and alias not in origins:
        raise OperationAborted(
            gettext(
                "Nothing was changed, since the file is no backup of %(alias)s, but of %(homes)s. "
                "Add: --database %(home)s (with --all, name the file %(home)s.sqlite3 instead)"
            )
            % {
                "homes": " or ".join(origins),
                "alias": alias,
                "home": "ALIAS" if len(origins) > 1 else origins[0],
            }
        )


def _mark_of(group: str) -> int:
    return PREFIX << CHECKSUM_BITS | zlib.crc32(group.encode()) % (1 << CHECKSUM_BITS)


def _application_id(backup: sqlite3.Connection) -> int:
    return int(backup.execute("PRAGMA main.application_id").fetchone()[0])


def _possible_tables(alias: str) -> set[str]:
    """Return the tables that a database has, or that the routers and storages may give it."""

    def allowed(db: str) -> set[str]:
        models = apps.get_models(include_auto_created=True)
        return {model._meta.db_table for model in models if router.allow_migrate_model(db, model)}

    tables = allowed(alias)
    if alias in storage_databases().values():
        # A database for uploads needs no router, so Django would allow every model in it.
        if alias != DEFAULT_DB_ALIAS:
            tables -= allowed(DEFAULT_DB_ALIAS)
        tables.add("raft_file")
    with suppress(Error), closing(connect_read_only(database_path(alias))) as live:
        tables.update(project_tables_and_views(live))
    return tables
