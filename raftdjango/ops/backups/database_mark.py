"""Records the source database in each backup, to prevent restores into the wrong database.

The mark is a checksum of the group's name, stored as SQLite's `application_id`. The mark is not
stored in a table, because a backup must contain only the project's tables, and earlier releases
would restore the extra table too. The source of an unmarked file is inferred from the tables that
it contains.
"""

from __future__ import annotations

import zlib
from contextlib import closing, suppress
from sqlite3 import Error
from typing import TYPE_CHECKING

from django.apps import apps
from django.db import DEFAULT_DB_ALIAS, router
from django.utils.translation import gettext

from raftdjango.backends.node_client.local_database import connect_read_only
from raftdjango.conf import database_path, group_of, replicated_aliases, storage_databases
from raftdjango.formats.system_tables.schema import project_tables_and_views
from raftdjango.formats.system_tables.site_tables import RETIRED_TABLE
from raftdjango.formats.system_tables.transient import TRANSIENT_TABLES
from raftdjango.ops.errors import OperationAborted

if TYPE_CHECKING:
    import sqlite3
    from pathlib import Path

MARK_PREFIX = 0x7AF
"""The high bits of a mark. No id in SQLite's registry (`magic.txt`) starts with these bits."""
CHECKSUM_BITS = 20


def mark(backup: sqlite3.Connection, group: str) -> None:
    """Mark a backup with its group, unless the project sets its own `application_id`."""
    unmark(backup)  # Earlier releases leave the mark in place when they restore a backup.
    if not _application_id(backup):
        backup.execute(f"PRAGMA application_id = {_group_mark(group)}")


def unmark(backup: sqlite3.Connection) -> None:
    """Remove the mark from a backup that is being turned into a live database."""
    if is_marked(backup):
        backup.execute("PRAGMA application_id = 0")


def is_marked(backup: sqlite3.Connection) -> bool:
    """Return whether a file has the mark of any database's backup."""
    return _application_id(backup) >> CHECKSUM_BITS == MARK_PREFIX


def check_source_database(alias: str, path: Path) -> None:
    """Raise `OperationAborted` if the file is known to be a backup of a different database."""
    aliases = replicated_aliases()
    with closing(connect_read_only(path)) as backup:
        application_id = _application_id(backup)
        tables = set(project_tables_and_views(backup))
    source_aliases = [name for name in aliases if _group_mark(group_of(name)) == application_id]
    if not source_aliases and len(aliases) > 1:
        # Any database may contain these tables, so they do not identify the source.
        tables -= {"django_migrations", RETIRED_TABLE, *TRANSIENT_TABLES}
        source_aliases = [name for name in aliases if tables & _possible_tables(name)]
    if source_aliases and alias not in source_aliases:
        raise OperationAborted(
            gettext(
                "Nothing was changed, because the file is not a backup of %(alias)s. It belongs to "
                "the database %(origins)s. Add --database %(origin)s to the command. If you are "
                "using --all, rename the file to %(origin)s.sqlite3 instead."
            )
            % {
                "origins": " or ".join(source_aliases),
                "alias": alias,
                "origin": "ALIAS" if len(source_aliases) > 1 else source_aliases[0],
            }
        )


def _group_mark(group: str) -> int:
    return MARK_PREFIX << CHECKSUM_BITS | zlib.crc32(group.encode()) % (1 << CHECKSUM_BITS)


def _application_id(backup: sqlite3.Connection) -> int:
    return int(backup.execute("PRAGMA main.application_id").fetchone()[0])


def _possible_tables(alias: str) -> set[str]:
    """Return the tables that a database may contain.

    These are its existing tables and any tables that the routers and storages allow in it.
    """

    def allowed_tables(db: str) -> set[str]:
        models = apps.get_models(include_auto_created=True)
        return {model._meta.db_table for model in models if router.allow_migrate_model(db, model)}

    tables = allowed_tables(alias)
    if alias in storage_databases().values():
        # A database that only stores uploaded files may have no router, in which case Django allows
        # every model in it.
        if alias != DEFAULT_DB_ALIAS:
            tables -= allowed_tables(DEFAULT_DB_ALIAS)
        tables.add("raft_file")
    with suppress(Error), closing(connect_read_only(database_path(alias))) as live:
        tables.update(project_tables_and_views(live))
    return tables
