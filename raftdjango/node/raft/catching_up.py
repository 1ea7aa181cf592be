"""Applies log entries to a database file that is not in use by a running group."""

from __future__ import annotations

from contextlib import closing
from typing import TYPE_CHECKING

from raftdjango.node.applier import Applier, ApplyGate, open_database
from raftdjango.node.database.applier_runner import apply_log
from raftdjango.node.raft.stuck.decision import rejections_in

if TYPE_CHECKING:
    from pathlib import Path

    from raftcore.storage.protocol import LogStore


def catch_up(database: Path, log: LogStore, last_index: int) -> None:
    """Apply the entries up to `last_index`, and leave the database without a `-wal` file.

    Raise `RestoreFileMissing` if one of the entries is a restore.
    """
    with closing(open_database(database)) as connection:
        applier = Applier(connection)
        applier.prepare()
        applier.gate = ApplyGate(rejections_in(log, applier.state.applied_index))
        try:
            applier.rebuild_indexes()
            apply_log(applier, log, last_index)
        finally:
            # Unlike closing the connection, changing the journal mode raises an error if SQLite
            # cannot checkpoint the entire `-wal` file.
            connection.execute("PRAGMA journal_mode = DELETE")
