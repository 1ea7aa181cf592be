"""Makes a file the content of the database, in one transaction, at its entry's place in the log.

The file is made complete first: it gets the product's own tables as the database has them, and its entry is
applied there.  Then SQLite's backup interface copies it into the live database.  So readers see the old
state or the new one, and whatever ends this process in between leaves the old one whole.

To put the file itself in the place of the live one would be quicker, and destroys it: processes that have the old
file open share its write-ahead log, by name, with the new one.
"""

from __future__ import annotations

import sqlite3
import time
from contextlib import closing, contextmanager
from typing import TYPE_CHECKING

from raftdjango.applier.database import open_database
from raftdjango.applier.errors import Locked
from raftdjango.applier.key_leases import lease_used_keys, sync_with_tables
from raftdjango.entries.errors import EnvironmentFault
from raftdjango.sql.digests import user_tables
from raftdjango.sql.schema import objects
from raftdjango.system_tables.schema import TABLES, own_tables

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from contextlib import AbstractContextManager
    from pathlib import Path

    from raftdjango.applier.schema_cache import SchemaCache

POLL_S = 0.005


class FileMissing(EnvironmentFault):
    """The file that an entry names never came here.  A copy of a member's database has it, as of `index`."""

    def __init__(self, index: int) -> None:
        super().__init__(
            f"Entry {index} replaces the database by a file that this node did not receive."
        )
        self.index = index


@contextmanager
def with_system_tables(
    live: sqlite3.Connection, schema: SchemaCache, path: Path
) -> Iterator[sqlite3.Connection]:
    """The file at `path` with the own tables of `live`, for its entry to be applied.

    `schema`: of `live`, in whose tables keys were used that the file may not know.

    Done again after a crash, it comes to the same.
    """
    with closing(open_database(path, for_applier=False)) as new:
        new.execute("PRAGMA query_only = OFF")
        # There may be no other copy of it by now: a power cut must not damage it.
        new.execute("PRAGMA journal_mode = DELETE")
        new.execute("PRAGMA synchronous = FULL")
        new.execute("PRAGMA foreign_keys = OFF")
        match_pages(live, new)
        new.execute("BEGIN IMMEDIATE")
        _copy_own_tables(live, new)
        for name in user_tables(live):
            lease_used_keys(new.cursor(), schema, name)
        new.execute("COMMIT")
        yield new


def match_pages(live: sqlite3.Connection, new: sqlite3.Connection) -> None:
    """Give `new` pages of the size that `live` has: SQLite copies pages, and those of a database in use keep theirs.

    It is written anew if they differ: better before writers wait for it.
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
    for name in own_tables(live):
        rows = live.execute(f"SELECT * FROM main.{name}")
        marks = ", ".join("?" * len(rows.description))
        new.executemany(f"INSERT INTO main.{name} VALUES ({marks})", rows)


def lease_restored_keys(cursor: sqlite3.Cursor, schema: SchemaCache) -> None:
    """Keys go on above all that the file has used, and above all that the cluster has."""
    sync_with_tables(cursor, schema, user_tables(cursor.connection))


def copy_into(
    live: sqlite3.Connection,
    new: sqlite3.Connection,
    waiting: Callable[[int], AbstractContextManager[object]],
    timeout_s: float,
) -> None:
    """Have the live database hold what `new` does; durable when this returns.

    Raises `Locked` where another process keeps the write lock beyond patience: then nothing has changed.
    """
    began = time.monotonic()

    def step(status: int, remaining: int, total: int) -> None:
        if (
            status in {sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED}
            and time.monotonic() - began > timeout_s
        ):
            raise Locked("Another process holds the database's write lock.")

    live.execute("PRAGMA synchronous = FULL")
    try:
        with waiting(time.monotonic_ns()):
            new.backup(live, progress=step, sleep=POLL_S)
    finally:
        live.execute("PRAGMA synchronous = NORMAL")
