"""Makes small transactions spill, and records each transaction that does.

The tests check these records, so they fail if a kind of work no longer reaches the applier, or no
longer outgrows its cache.
"""

from __future__ import annotations

import json
import os
import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

from raftdjango.formats.entries import ApplyResult, WriteSet
from raftdjango.formats.sql.schema import database_path

SMALL_CACHE_KIB = 128
MIGRATE = "migrate"
"""The `operations` in the record of a spill by `migrate` itself, rather than by the applier."""


class Spill(NamedTuple):
    """A transaction that wrote to the write-ahead log before its commit."""

    operations: str
    """The sorted class names of the entry's operations, or `MIGRATE`."""
    error: str = ""
    """The beginning of the error message, if the transaction failed before its commit."""


def read_spills(path: Path) -> list[Spill]:
    # The last line is empty, or is still being written.
    lines = path.read_text().split("\n")[:-1] if path.exists() else []
    return [Spill(*json.loads(line)) for line in lines]


@contextmanager
def recording_spill(database: Path, operations: str) -> Iterator[None]:
    """Record it if the block changes the write-ahead log. The caller must hold SQLite's lock."""
    wal = Path(f"{database}-wal")
    modified_at = wal.stat().st_mtime_ns
    message = ""
    try:
        yield
    except Exception as error:
        message = error.result.message if hasattr(error, "result") else str(error)
        raise
    finally:
        if wal.stat().st_mtime_ns != modified_at:
            with Path(f"{os.environ['SPILLS_PREFIX']}{database.name}.spills").open("a") as file:
                file.write(json.dumps(Spill(operations, message.partition(":")[0])) + "\n")


def observe_applier(*, shrinks_cache: bool) -> None:
    """Record the spills of this raftnode's appliers."""
    from raftdjango.node.applier.operations import OperationExecutor

    class ObservedExecutor(OperationExecutor):
        def __init__(self, connection: sqlite3.Connection, *arguments: Any) -> None:
            super().__init__(connection, *arguments)
            self._database = Path(database_path(connection))
            if shrinks_cache:
                connection.execute(f"PRAGMA cache_size = -{SMALL_CACHE_KIB}")

        def execute(self, write_set: WriteSet) -> ApplyResult:
            names = sorted({type(operation).__name__ for operation in write_set.operations})
            with recording_spill(self._database, " ".join(names)):
                return super().execute(write_set)

    mock.patch("raftdjango.node.applier.state_machine.OperationExecutor", ObservedExecutor).start()
