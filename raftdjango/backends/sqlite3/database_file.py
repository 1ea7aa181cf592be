"""Reports database corruption to the raftnode, and detects when the database file is replaced.

To heal a corrupt database, the raftnode moves the file to quarantine and creates a new file. An
existing connection would keep reading the old file and would never see another write, so the
application process has to detect the replacement and reconnect.
"""

from __future__ import annotations

import os
import sqlite3
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

from django.db.utils import DatabaseErrorWrapper

from raftdjango.backends.node_client.local_database import local_state
from raftdjango.backends.node_client.lost_database import has_lost_data, is_nearly_empty
from raftdjango.backends.sqlite3.shard_limits import explain_missing_table
from raftdjango.conf import get_settings, group_of
from raftdjango.exceptions import ClusterUnavailable
from raftdjango.formats.data_dir.corruption_report import report_corruption
from raftdjango.formats.data_dir.replica_marker import is_replica
from raftdjango.formats.sql.computed_indexes import is_index_mismatch
from raftdjango.formats.sql.integrity import may_be_corruption
from raftdjango.utils.advice import instruction
from raftdjango.utils.files.modes import create_private

if TYPE_CHECKING:
    from types import TracebackType

FILE_CHECK_INTERVAL_S = 0.001
"""Minimum interval between checks for a replaced file.

A raftnode cannot create a new file and start serving it within this time.
"""
INDEX_MISMATCH_ADVICE = (
    "An index does not match its table, and the raftnode has been asked to repair it. If you have "
    "upgraded SQLite, Python or the time zone data, restart the raftnode on this machine and then "
    "the application processes, so that they all use the same versions."
)


class DatabaseFile:
    """Tracks which file a connection has open. Create this object before connecting."""

    def __init__(self, path: str) -> None:
        """Raise `ClusterUnavailable` if the file has been lost and not yet replaced."""
        self._path = os.path.abspath(path)  # noqa: PTH100 - the working directory may change
        self.identity = self._identity_on_disk()
        """The device and inode numbers of the file that the connection has open."""
        self.raise_if_lost()
        if self.identity is None:
            create_private(self._path)
        self._next_check_at = 0.0

    def raise_if_lost(self) -> None:
        """Raise `ClusterUnavailable` if the database is empty because its data has been lost."""
        if is_nearly_empty(self._path) and has_lost_data(get_settings().data_dir, Path(self._path)):
            if is_replica(get_settings().data_dir):
                raise ClusterUnavailable(
                    f"The database file {self._path} is empty because this replica has not yet "
                    "downloaded a snapshot from its source. To check the progress, "
                    f"{instruction('status')}."
                )
            raise ClusterUnavailable(
                f"The database file {self._path} is missing or corrupt, and the raftnode on this "
                f"machine has not rebuilt it yet. To check the progress, {instruction('status')}."
            )

    def pin(self, connection: sqlite3.Connection) -> None:
        """Force a new connection to open the `-wal` file immediately.

        If SQLite opened the file lazily, the database might have been replaced in the meantime.
        """
        if not self.is_current():
            self.raise_if_lost()
        if connection.execute("PRAGMA schema_version").fetchall() == [(0,)]:
            # The database or its `-wal` file may have been removed since the first check.
            self.raise_if_lost()

    def is_current(self) -> bool:
        """Return whether the database path still refers to the connection's file."""
        identity = self._identity_on_disk()
        if self.identity is None:
            self.identity = identity  # Connecting created the file.
        return identity == self.identity

    def is_superseded(self) -> bool:
        """Return whether the file has been replaced by a file that contains the cluster's data.

        While the new file is still empty, the old file has the most recent data on this machine.
        """
        now = time.monotonic()
        if now < self._next_check_at:
            return False
        if self.is_current():
            self._next_check_at = now + FILE_CHECK_INTERVAL_S
            return False
        state = local_state(Path(self._path))
        return state is not None and state.applied_index > 0

    def identities(self) -> list[tuple[int, int] | None]:
        """Return the current device and inode numbers of the database, `-wal` and `-shm` files."""
        return [self._identity_on_disk(suffix) for suffix in ("", "-wal", "-shm")]

    def _identity_on_disk(self, suffix: str = "") -> tuple[int, int] | None:
        try:
            status = os.stat(self._path + suffix)  # noqa: PTH116 - several times faster than Path
        except OSError:
            return None
        return status.st_dev, status.st_ino


class CorruptionReporter(DatabaseErrorWrapper):
    """Extends Django's `DatabaseErrorWrapper` to report corruption to the raftnode."""

    wrapper: Any

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if error is None:
            return
        if may_be_corruption(error):
            report_corruption(get_settings().group_dir(group_of(self.wrapper.alias)))
        if is_index_mismatch(error):
            error.args = (f"{error}. {INDEX_MISMATCH_ADVICE}",)
        if isinstance(error, sqlite3.OperationalError):
            explanation = explain_missing_table(str(error), self.wrapper.alias)
            if explanation:
                error.args = (explanation,)
        super().__exit__(exc_type, error, traceback)
