"""Builds the archive of a small shop database without running any nodes."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from datetime import datetime
from pathlib import Path
from typing import Any

from raftdjango.backends.node_client.ids import machine_hash
from raftdjango.formats.entries import BlindInsert, Command, Operation, Restore, Table, WriteSet
from raftdjango.formats.entries.feed import FeedEntry
from raftdjango.formats.entries.origins import Origin
from raftdjango.formats.sql.quoting import quote
from raftdjango.node.applier.digests import project_tables
from tests.raftdjango.node.applier.replica import sql
from tests.support.archive.writing import ArchivedDatabase

ORDER = Table("shop_order", ("id", "total"), (0,))
LINE = Table("shop_line", ("id", "order_id"), (0,))
SCHEMA = (
    "CREATE TABLE shop_order (id integer PRIMARY KEY AUTOINCREMENT, total integer)",
    "CREATE TABLE shop_line (id integer PRIMARY KEY AUTOINCREMENT,"
    " order_id integer REFERENCES shop_order ON DELETE CASCADE)",
)


def at(clock: str) -> int:
    """Convert a UTC time of day on 2025-06-02 to a timestamp in milliseconds."""
    return round(datetime.fromisoformat(f"2025-06-02 {clock}+00:00").timestamp() * 1000)


def contents(connection: sqlite3.Connection) -> dict[str, list[Any]]:
    return {
        name: connection.execute(f"SELECT * FROM {quote(name)} ORDER BY 1").fetchall()
        for name in project_tables(connection)
    }


def contents_of(path: Path) -> dict[str, list[Any]]:
    with closing(sqlite3.connect(path)) as connection:
        return contents(connection)


class Shop(ArchivedDatabase):
    """An archived database that starts at 9:00 and records its rows after each write."""

    def __init__(self, directory: Path, file: str = "source", **options: Any) -> None:
        directory.mkdir(exist_ok=True)
        self.directory = directory / "archive"
        super().__init__(self.directory, directory / file, **{"time_ms": at("09:00"), **options})
        self.states: dict[int, dict[str, list[Any]]] = {}
        self.write(*map(sql, SCHEMA))

    def command(
        self, *operations: Operation, machine: str = "n1", request: int = 0, **options: Any
    ) -> Command:
        origin = machine_hash(machine) + request.to_bytes(12, "big")
        proposal_id = (self.last.index + 1).to_bytes(8, "big") + origin
        write_set = WriteSet(self.applier.state.schema_version, operations, **options)
        return Command(proposal_id, self.last.cluster_ms + 10_000, write_set)

    def write(
        self, *operations: Operation, clock: str = "", origin: Origin | None = None, **options: Any
    ) -> int:
        """Apply a transaction, and return its index."""
        command = self.command(*operations, **options)
        return self.remember(
            self.apply(command, time_ms=at(clock) if clock else None, origin=origin)
        )

    def remember(self, entry: FeedEntry) -> int:
        self.states[entry.index] = contents(self.connection)
        return entry.index

    def order(self, count: int = 1, **options: Any) -> int:
        return self.write(*[BlindInsert(ORDER, (1,), (10,), without_key=True)] * count, **options)

    def restore(self, *script: str) -> int:
        """Replace the database with a new database built from the given SQL statements."""
        path = self.directory.with_name("restored")
        with closing(sqlite3.connect(path)) as connection:
            connection.executescript(";".join(script))
        self.applier.find_file = lambda digest: path
        index = self.remember(self.apply(Restore(bytes(32))))
        self.flush()
        self.base()
        return index


def corrupt(shop: Shop, archive_file: Any) -> None:
    path = shop.directory / archive_file.name
    path.write_bytes(path.read_bytes()[:-1] + b"?")
