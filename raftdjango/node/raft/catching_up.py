"""Applies the log to a database file that no running group uses."""

from __future__ import annotations

from contextlib import closing
from typing import TYPE_CHECKING

from raftdjango.applier import Applier, Gate, open_database
from raftdjango.node.database.applier_runner import apply_log
from raftdjango.node.raft.stuck.decision import rejections_in

if TYPE_CHECKING:
    from pathlib import Path

    from raftcore.storage.protocol import LogStore


def catch_up(copy: Path, log: LogStore, last: int) -> None:
    """Apply the entries up to `last`, and leave one file. A restore raises `FileMissing`."""
    with closing(open_database(copy)) as connection:
        applier = Applier(connection)
        applier.prepare()
        applier.gate = Gate(rejections_in(log, applier.state.applied_index))
        try:
            applier.rebuild_indexes()
            apply_log(applier, log, last)
        finally:
            # Unlike closing, this raises if SQLite cannot move its whole `-wal` into the file.
            connection.execute("PRAGMA journal_mode = DELETE")
