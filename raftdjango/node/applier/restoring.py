"""Applies a `Restore` entry by replacing the contents of the database with an uploaded file.

First, the live system tables are copied into the file, and the entry is applied to the file.
SQLite's backup API then copies the file into the live database in a single transaction. Readers see
either the old state or the new state, and a crash during the copy leaves the old state intact.

Renaming the file over the database would be faster, but would cause corruption. SQLite finds the
write-ahead log by name, so processes that still have the old file open would share the log with the
new file.
"""

from __future__ import annotations

import sqlite3
import time
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

from raftdjango.formats.sql.schema import database_path, objects
from raftdjango.formats.system_tables.errors import EnvironmentFault
from raftdjango.formats.system_tables.schema import TABLES, existing_system_tables
from raftdjango.formats.system_tables.statistics import delete_own_statistics
from raftdjango.node.applier.database import COPY_STEP_PAGES, open_for_editing
from raftdjango.node.applier.digests import project_tables
from raftdjango.node.applier.errors import Locked
from raftdjango.node.applier.key_leases import lease_used_keys, sync_with_tables
from raftdjango.utils.files.durable import IncrementalFlusher

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from raftdjango.node.applier.schema_cache import SchemaCache

POLL_INTERVAL_S = 0.005


class RestoreFileMissing(EnvironmentFault):
    """This node never received the file that the `Restore` entry at `index` refers to.

    The node needs a snapshot from a member that has applied that entry.
    """

    def __init__(self, index: int) -> None:
        super().__init__(
            f"Entry {index} restores the database from a file that this node did not receive."
        )
        self.index = index


@contextmanager
def with_system_tables(
    live: sqlite3.Connection, schema: SchemaCache, path: Path
) -> Iterator[sqlite3.Connection]:
    """Copy the system tables of `live` into the file at `path`, and yield a connection to it.

    `schema` is the schema cache of `live`. Keys that were used in the live database remain reserved
    after the restore. This step is idempotent, so it can be repeated after a crash.
    """
    with open_for_editing(path) as restored:
        # The file must survive a power failure, because it may be the only remaining copy. Its
        # transactions commit by deleting the journal, and only EXTRA syncs that deletion.
        restored.execute("PRAGMA synchronous = EXTRA")
        match_page_size(live, restored)
        restored.execute("BEGIN IMMEDIATE")
        _copy_system_tables(live, restored)
        delete_own_statistics(restored)
        for name in project_tables(live):
            lease_used_keys(restored.cursor(), schema, name)
        restored.execute("COMMIT")
        yield restored


def match_page_size(live: sqlite3.Connection, restored: sqlite3.Connection) -> None:
    """Set the page size of `restored` to that of `live`, as SQLite's backup API requires.

    If the sizes differ, this rewrites the whole file, so call it before blocking any writers.
    """
    ((page_size,),) = live.execute("PRAGMA main.page_size").fetchall()
    if restored.execute("PRAGMA main.page_size").fetchall() != [(page_size,)]:
        restored.execute(f"PRAGMA page_size = {page_size}")
        restored.execute("VACUUM")


def _copy_system_tables(live: sqlite3.Connection, restored: sqlite3.Connection) -> None:
    for name in TABLES:
        restored.execute(f"DROP TABLE IF EXISTS main.{name}")
    for schema_object in objects(live):
        if schema_object.table in TABLES and schema_object.sql:
            restored.execute(schema_object.sql)
    for name in existing_system_tables(live):
        rows = live.execute(f"SELECT * FROM main.{name}")
        placeholders = ", ".join("?" * len(rows.description))
        restored.executemany(f"INSERT INTO main.{name} VALUES ({placeholders})", rows)


def lease_restored_keys(cursor: sqlite3.Cursor, schema: SchemaCache) -> None:
    """Ensure that new keys are higher than all keys used in the restored file or in the cluster."""
    sync_with_tables(cursor, schema, project_tables(cursor.connection))


def copy_into(live: sqlite3.Connection, restored: sqlite3.Connection, timeout_s: float) -> None:
    """Durably replace the contents of `live` with the contents of `restored`.

    Raise `Locked` without changing anything if another process holds SQLite's write lock for longer
    than `timeout_s`.
    """
    started_at = time.monotonic()
    flusher = IncrementalFlusher()
    wal_path = f"{database_path(live)}-wal"

    def after_step(status: int, remaining: int, total: int) -> None:
        if (
            status in {sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED}
            and time.monotonic() - started_at > timeout_s
        ):
            raise Locked("Timed out waiting for another process to release SQLite's write lock.")
        if status == sqlite3.SQLITE_OK:  # SQLite itself syncs the file in the last step.
            # Closing a file releases the process's POSIX locks on it. That is safe here, because
            # SQLite holds no locks on the write-ahead log file.
            with suppress(FileNotFoundError), open(wal_path, "rb") as file:  # noqa: PTH123
                flusher.flush(file.fileno())

    live.execute("PRAGMA synchronous = FULL")
    try:
        restored.backup(live, pages=COPY_STEP_PAGES, progress=after_step, sleep=POLL_INTERVAL_S)
    finally:
        live.execute("PRAGMA synchronous = NORMAL")
