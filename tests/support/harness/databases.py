"""Read the nodes' database files directly, and compare them row for row."""

from __future__ import annotations

import shutil
import sqlite3
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

from raftdjango.formats.sql.virtual_tables import shadow_tables, virtual_tables
from tests.support.waiting import TIMEOUT_S, wait_while

SCHEMA = "SELECT type, name, tbl_name, sql FROM sqlite_master ORDER BY type, name"

Rows = list[tuple[Any, ...]]


class NotEqual(AssertionError):
    """The databases of two nodes have diverged."""


class Replicas:
    """The files of one database on several nodes. Connections stay open until `close()`."""

    def __init__(self, paths: Sequence[Path | str]) -> None:
        self._paths = paths
        self._connections: list[sqlite3.Connection] = []

    def index(self) -> int:
        """Return the applied index of the first file."""
        return _applied_index(self._connect()[0])

    def compare(self, timeout_s: float = TIMEOUT_S) -> int:
        """Wait until all files have the same applied index, and raise `NotEqual` if they differ.

        Return the number of rows in one file.
        """
        with ExitStack() as stack:

            def take_snapshots_at_one_index() -> str:
                try:
                    indexes = [
                        _applied_index(stack.enter_context(_snapshot(c))) for c in self._connect()
                    ]
                except sqlite3.OperationalError as error:
                    stack.close()
                    self.close()
                    return f"a node has yet to make one of {self._paths} ({error})"
                if len(set(indexes)) == 1:
                    return ""
                stack.close()  # An open snapshot would hold up the node's checkpoints.
                return f"{self._paths} have applied up to {indexes}"

            try:
                wait_while(take_snapshots_at_one_index, "equal applied indexes", timeout_s)
            except AssertionError as timeout:
                raise NotEqual(timeout) from None
            return self._compare_snapshots()

    def close(self) -> None:
        while self._connections:
            self._connections.pop().close()

    def _connect(self) -> list[sqlite3.Connection]:
        if not self._connections:
            self._connections.extend(map(_open, self._paths))
        return self._connections

    def _compare_snapshots(self) -> int:
        first, *others = self._connections
        schema = first.execute(SCHEMA).fetchall()
        for path, other in zip(self._paths[1:], others, strict=True):
            if other.execute(SCHEMA).fetchall() != schema:
                raise NotEqual(f"The schema differs between {self._paths[0]} and {path}.")
        return sum(map(self._compare_table, _tables(first)))

    def _compare_table(self, name: str) -> int:
        tables = [_rows(connection, name) for connection in self._connections]
        # Compare rows as text, because 1 and 1.0 are equal but are stored differently.
        if len(set(map(repr, tables))) == 1:
            return len(tables[0])
        # The order in which a file returns its rows does not matter.
        first, *others = (sorted(map(repr, table)) for table in tables)
        for path, other in zip(self._paths[1:], others, strict=True):
            if other != first:
                raise NotEqual(
                    f"{name} differs: {len(first)} rows in {self._paths[0]}, of which only it has "
                    f"{_missing(first, other)}; {len(other)} rows in {path}, of which only it has "
                    f"{_missing(other, first)}."
                )
        return len(first)


def applied_index(path: Path) -> int:
    """Return the log index of the last entry that was applied to a database file."""
    with closing(_open(path)) as connection:
        return _applied_index(connection)


def dump(path: Path) -> dict[str, Rows]:
    """Return the sorted rows of each table from one snapshot; "sqlite_master" has the schema."""
    with closing(_open(path)) as connection, _snapshot(connection):
        tables = {name: sorted(_rows(connection, name), key=repr) for name in _tables(connection)}
        return tables | {"sqlite_master": connection.execute(SCHEMA).fetchall()}


@contextmanager
def recovered(path: Path) -> Iterator[sqlite3.Connection]:
    """Open a copy of a crashed node's database, to see what SQLite's recovery leaves of it."""
    with tempfile.TemporaryDirectory() as directory:
        for file in path.parent.glob(f"{path.name}*"):
            shutil.copy(file, directory)
        with closing(_open(Path(directory, path.name))) as connection:
            yield connection


def _open(path: Path | str) -> sqlite3.Connection:
    return sqlite3.connect(f"file:{path}?mode=ro", uri=True, isolation_level=None)


@contextmanager
def _snapshot(connection: sqlite3.Connection) -> Iterator[sqlite3.Connection]:
    connection.execute("BEGIN")
    try:
        yield connection
    finally:
        connection.execute("ROLLBACK")


def _applied_index(connection: sqlite3.Connection) -> int:
    return int(connection.execute("SELECT applied_index FROM raftdjango_state").fetchall()[0][0])


def _tables(connection: sqlite3.Connection) -> list[str]:
    """Return the tables that must match on all nodes, including raftdjango's and SQLite's own."""
    # The layout of a full-text index depends on when its rows were written.
    layout = shadow_tables(virtual_tables(connection), index_only=True)
    names = connection.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall()
    return [name for (name,) in names if name not in layout]


def _rows(connection: sqlite3.Connection, table: str) -> Rows:
    quoted = table.replace('"', '""')
    return connection.execute(f'SELECT * FROM "{quoted}"').fetchall()


def _missing(rows: list[str], other: list[str]) -> list[str]:
    return [row[:500] for row in sorted(set(rows) - set(other))[:3]]
