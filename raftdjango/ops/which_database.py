"""Tells of which database a backup is, so that it never replaces another one.

A backup has a checksum of its group's name as SQLite's `application_id`. A table could not say it:
the file is to have only the project's, and earlier releases would restore it with them.
"""

from __future__ import annotations

import zlib
from contextlib import closing, suppress
from sqlite3 import Error
from typing import TYPE_CHECKING

from django.apps import apps
from django.db import DEFAULT_DB_ALIAS, router
from django.utils.translation import gettext

from raftdjango.checks.storages import databases_of_storages
from raftdjango.client.local_database import connect_read_only
from raftdjango.conf import database_path, group_of, replicated_aliases
from raftdjango.ops.errors import CommandRefused
from raftdjango.system_tables.schema import project_tables_and_views

if TYPE_CHECKING:
    import sqlite3
    from pathlib import Path

PREFIX, CHECKSUM_BITS = 0x7AF, 20
"""No id in SQLite's list of applications, `magic.txt`, begins so."""


def mark(copy: sqlite3.Connection, group: str) -> None:
    """Note in a backup of which group it is, unless the project uses the field."""
    unmark(copy)  # An earlier release restores a backup with its mark.
    if not _application_id(copy):
        copy.execute(f"PRAGMA application_id = {_mark_of(group)}")


def unmark(copy: sqlite3.Connection) -> None:
    """Take the mark out of a backup that becomes a database."""
    if _application_id(copy) >> CHECKSUM_BITS == PREFIX:
        copy.execute("PRAGMA application_id = 0")


def check_is_of(alias: str, path: Path) -> None:
    """Refuse a file that is certainly of another of the project's databases."""
    aliases = replicated_aliases()
    with closing(connect_read_only(path)) as copy:
        found, tables = _application_id(copy), set(project_tables_and_views(copy))
    homes = [each for each in aliases if _mark_of(group_of(each)) == found]
    if not homes and len(aliases) > 1:
        tables.discard("django_migrations")  # Every database may have it.
        homes = [each for each in aliases if tables & _possible_tables(each)]
    if homes and alias not in homes:
        raise CommandRefused(
            gettext(
                "Nothing was changed, since the file is no backup of %(alias)s, but of %(homes)s. "
                "Add: --database %(home)s (with --all, name the file %(home)s.sqlite3 instead)"
            )
            % {
                "homes": " or ".join(homes),
                "alias": alias,
                "home": "ALIAS" if homes[1:] else homes[0],
            }
        )


def _mark_of(group: str) -> int:
    return PREFIX << CHECKSUM_BITS | zlib.crc32(group.encode()) % (1 << CHECKSUM_BITS)


def _application_id(copy: sqlite3.Connection) -> int:
    return int(copy.execute("PRAGMA main.application_id").fetchone()[0])


def _possible_tables(alias: str) -> set[str]:
    """Return the tables that a database has, or that the routers and storages may give it."""

    def allowed(db: str) -> set[str]:
        models = apps.get_models(include_auto_created=True)
        return {each._meta.db_table for each in models if router.allow_migrate_model(db, each)}

    tables = allowed(alias)
    if alias in databases_of_storages().values():
        # The database of uploads needs no router, so none keeps the models out of it.
        tables -= allowed(DEFAULT_DB_ALIAS) if alias != DEFAULT_DB_ALIAS else set()
        tables.add("raft_file")
    with suppress(Error), closing(connect_read_only(database_path(alias))) as live:
        tables.update(project_tables_and_views(live))
    return tables
