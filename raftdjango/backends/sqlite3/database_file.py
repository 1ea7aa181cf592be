"""A worker's part in healing: it reports damage, and follows its raftnode to the new file.

The raftnode moves a damaged file away and makes another. A connection to the old one would go on
reading it, and never see another write.
"""

from __future__ import annotations

import os
import sqlite3
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

from django.db.utils import DatabaseErrorWrapper

from raftdjango.backends.sqlite3.shard_limits import explain_missing_table
from raftdjango.client.local_database import local_state
from raftdjango.client.lost_database import has_lost_data, is_nearly_empty
from raftdjango.conf import get_settings, group_of
from raftdjango.data_dir.corruption_report import report_corruption
from raftdjango.data_dir.replica_marker import is_replica
from raftdjango.exceptions import ClusterUnavailable
from raftdjango.fileio.modes import create_private
from raftdjango.sql.computed_indexes import is_index_mismatch
from raftdjango.sql.integrity import may_be_corruption

if TYPE_CHECKING:
    from types import TracebackType

TRUSTED_S = 0.001
"""How long one look at the file holds. No raftnode makes a new file and serves it in that time."""
INDEX_MISMATCH = (
    "An index does not match its table, and the raftnode has been asked to repair it. If SQLite, "
    "Python or the time zone data was upgraded, restart this machine's raftnode and then its "
    "application processes, so that they use the same versions."
)


class DatabaseFile:
    """Remembers which file a connection has open. Create it before the connection."""

    def __init__(self, path: str) -> None:
        """Raise `ClusterUnavailable` if the file is lost, and not replaced yet."""
        self._path = os.path.abspath(path)  # noqa: PTH100 - the process may change its folder
        self.identity = self._present_identity()
        """The device and the inode of the connection's file."""
        self.refuse_if_lost()
        if self.identity is None:
            create_private(self._path)
        self._trusted_until = 0.0

    def refuse_if_lost(self) -> None:
        """Raise `ClusterUnavailable` where a new connection would find an empty database."""
        if is_nearly_empty(self._path) and has_lost_data(get_settings().data_dir, Path(self._path)):
            what = "is lost or was damaged, and this machine's raftnode has yet to make it anew"
            if is_replica(get_settings().data_dir):
                what = "has no data until this replica has got a copy from its source"
            raise ClusterUnavailable(
                f"The database file {self._path} {what}. See how far it is: manage.py raftctl "
                "status."
            )

    def pin(self, connection: sqlite3.Connection) -> None:
        """Have a new connection open the `-wal` now. Later, that name may be another database's."""
        if not self.is_here():
            self.refuse_if_lost()
        if connection.execute("PRAGMA schema_version").fetchall() == [(0,)]:
            self.refuse_if_lost()  # The file or its `-wal` may have gone since the first look.

    def is_here(self) -> bool:
        """Return whether the connection's file is still the one that its raftnode writes to."""
        present = self._present_identity()
        if self.identity is None:
            self.identity = present  # The connection has created the file.
        return present == self.identity

    def is_superseded(self) -> bool:
        """Return whether another file has taken its place, and has the cluster's data by now.

        Until then the old file is the newest that this machine has.
        """
        now = time.monotonic()
        if now < self._trusted_until:
            return False
        if self.is_here():
            self._trusted_until = now + TRUSTED_S
            return False
        state = local_state(Path(self._path))
        return state is not None and state.applied_index > 0

    def identities(self) -> list[tuple[int, int] | None]:
        """Return which files have the names of the database, its `-wal` and its `-shm` now."""
        return [self._present_identity(suffix) for suffix in ("", "-wal", "-shm")]

    def _present_identity(self, suffix: str = "") -> tuple[int, int] | None:
        try:
            status = os.stat(self._path + suffix)  # noqa: PTH116 - several times as fast as a Path
        except OSError:
            return None
        return status.st_dev, status.st_ino


class CorruptionReporter(DatabaseErrorWrapper):
    """Django's translator of the driver's errors, which also tells the raftnode of damage."""

    wrapper: Any

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if error is not None:
            if may_be_corruption(error):
                report_corruption(get_settings().group_dir(group_of(self.wrapper.alias)))
            if is_index_mismatch(error):
                error.args = (f"{error}. {INDEX_MISMATCH}",)
            if isinstance(error, sqlite3.OperationalError) and (
                reason := explain_missing_table(str(error), self.wrapper.alias)
            ):
                error.args = (reason,)
            super().__exit__(kind, error, traceback)
