"""Replaces the content of the database with an uploaded file, for a `Restore` entry.

First the file gets a copy of the live system tables, and the entry is applied to it. Then SQLite's
backup API copies the file into the live database in one transaction. Readers see the old state or
the new one, and a crash in between leaves the old state intact.

Moving the file into place would be faster, but would corrupt it: processes that have the old file
open would share its write-ahead log, by name, with the new one.
"""

from __future__ import annotations

import sqlite3
import time
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

from raftdjango.applier.database import COPY_STEP_PAGES, editing_copy
from raftdjango.applier.digests import user_tables
from raftdjango.applier.errors import Locked
from raftdjango.applier.key_leases import lease_used_keys, sync_with_tables
from raftdjango.fileio.durable import Pacer
from raftdjango.sql.schema import database_path, objects
from raftdjango.system_tables.errors import EnvironmentFault
from raftdjango.system_tables.schema import TABLES, existing_system_tables
from raftdjango.system_tables.statistics import delete_own_statistics

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from raftdjango.applier.schema_cache import SchemaCache

POLL_S = 0.005


class FileMissing(EnvironmentFault):
    """This node never received the file that the entry at `index` names.

    The node needs a snapshot from a member that has applied that entry.
    """

    def __init__(self, index: int) -> None:
        super().__init__(
            f"Entry {index} replaces the database by a file that this node did not receive."
        )
        self.index = index


@contextmanager
def with_system_tables(
    live: sqlite3.Connection, schema: SchemaCache, path: Path
) -> Iterator[sqlite3.Connection]:
    """Give the file at `path` the system tables of `live`, and yield a connection to it.

    `schema` belongs to `live`, whose used keys stay taken after the restore. Repeating this step
    after a crash gives the same result.
    """
    with editing_copy(path) as new:
        # This may be the only copy of the file by now, so a power cut must not damage it.
        new.execute("PRAGMA synchronous = FULL")
        match_pages(live, new)
        new.execute("BEGIN IMMEDIATE")
        _copy_own_tables(live, new)
        delete_own_statistics(new)
        for name in user_tables(live):
            lease_used_keys(new.cursor(), schema, name)
        new.execute("COMMIT")
        yield new


def match_pages(live: sqlite3.Connection, new: sqlite3.Connection) -> None:
    """Give `new` the page size of `live`, which the backup API requires.

    If the sizes differ, this rewrites the whole file. So call it before writers have to wait.
    """
    ((size,),) = live.execute("PRAGMA main.page_size").fetchall()
    if new.execute("PRAGMA main.page_size").fetchall() != [(size,)]:
        new.execute(f"PRAGMA page_size = {size}")
        new.execute("VACUUM")


def _copy_own_tables(live: sqlite3.Connection, new: sqlite3.Connection) -> None:
    for name in TABLES:
        new.execute(f"DROP TABLE IF EXISTS main.{name}")
    for each in objects(live):
        if each.table in TABLES and each.sql:
            new.execute(each.sql)
    for name in existing_system_tables(live):
        rows = live.execute(f"SELECT * FROM main.{name}")
        marks = ", ".join("?" * len(rows.description))
        new.executemany(f"INSERT INTO main.{name} VALUES ({marks})", rows)


def lease_restored_keys(cursor: sqlite3.Cursor, schema: SchemaCache) -> None:
    """Make new keys start above all keys that the restored file or the cluster has used."""
    sync_with_tables(cursor, schema, user_tables(cursor.connection))


def copy_into(live: sqlite3.Connection, new: sqlite3.Connection, timeout_s: float) -> None:
    """Replace the content of `live` with that of `new`, durably.

    Raise `Locked`, and change nothing, if another process holds SQLite's write lock too long.
    """
    began, pacer, wal = time.monotonic(), Pacer(), f"{database_path(live)}-wal"

    def step(status: int, remaining: int, total: int) -> None:
        if (
            status in {sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED}
            and time.monotonic() - began > timeout_s
        ):
            raise Locked("Another process holds the database's write lock.")
        if status == sqlite3.SQLITE_OK:  # The last step syncs by itself.
            # SQLite has no locks on this file, so closing it releases none.
            with suppress(FileNotFoundError), open(wal, "rb") as file:  # noqa: PTH123
                pacer.keep_up(file.fileno())

    live.execute("PRAGMA synchronous = FULL")
    try:
        new.backup(live, pages=COPY_STEP_PAGES, progress=step, sleep=POLL_S)
    finally:
        live.execute("PRAGMA synchronous = NORMAL")
