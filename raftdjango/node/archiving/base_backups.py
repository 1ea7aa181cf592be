"""Prepare the local database files that are uploaded to the archive as base backups.

A base backup is either a snapshot that has been verified against the other members' databases, or
the file that was installed by a restore.
"""

from __future__ import annotations

import logging
import threading
from concurrent.futures import wait
from contextlib import closing, contextmanager, suppress
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING

from raftdjango.backends.node_client.local_database import local_state
from raftdjango.formats.archive import ArchiveError
from raftdjango.formats.data_dir import layout
from raftdjango.node.applier import copy_database, open_snapshot, remove_database
from raftdjango.node.limits import LOG_RETAINED_BYTES_MAX
from raftdjango.utils.files import durable
from raftdjango.utils.files.space import describe_shortage

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Callable, Iterator
    from concurrent.futures import Future
    from pathlib import Path

logger = logging.getLogger("raftdjango.node")

STAGED_RESTORES_MAX = 3
"""Maximum number of restored files awaiting upload. Each is a full copy of the database."""
POLL_INTERVAL_S = 0.25
COMPARISON_POLLS_MAX = 40
"""Maximum number of polls while waiting for a proposed comparison to start."""


class BaseBackupStaging:
    """Manages the directory in which a group's base backups are kept until they are uploaded."""

    def __init__(
        self, database: Path, group_dir: Path, *, propose_comparison: Callable[[], None]
    ) -> None:
        """`propose_comparison` must be safe to call from outside the event loop."""
        self._database = database
        self.directory = group_dir / layout.ARCHIVE_DIR
        self._propose_comparison = propose_comparison
        self._lock = threading.Lock()
        self._is_snapshot_requested = False
        self._snapshots: SimpleQueue[tuple[int, sqlite3.Connection, Future[bool]]] = SimpleQueue()
        with suppress(OSError):
            remove_database(self.directory / layout.BASE_BACKUP)

    # -- Applier thread ------------------------------------------------------------------------

    def on_comparison(self, index: int, is_equal: Future[bool]) -> None:
        """Open a read transaction at the comparison's log index if a snapshot was requested."""
        with self._lock:
            if self._is_snapshot_requested:
                self._is_snapshot_requested = False
                with suppress(Exception):  # An archiving error must never stop the applier.
                    self._snapshots.put((index, open_snapshot(self._database), is_equal))

    def on_restore(self, index: int, path: Path) -> None:
        """Create a hard link to the file that a `Restore` entry installed.

        The link keeps the file available for archiving after the original is deleted.
        """
        try:
            durable.make_directory(self.directory)
            self.delete_restore(index)
            keep_count = STAGED_RESTORES_MAX - 1  # Leave room for the new file.
            for old_index in self.restore_indexes()[:-keep_count]:
                self.delete_restore(old_index)
            durable.link(path, self.restore_path(index))
        except OSError as error:
            logger.warning("Could not keep the restored database file for archiving: %s", error)

    # -- Archiver threads ----------------------------------------------------------------------

    def restore_indexes(self) -> list[int]:
        """Return the sorted log indexes of the restores that have a staged file."""
        return sorted(
            int(path.stem) for path in self.directory.glob(layout.RESTORED_BASE.format("*"))
        )

    def restore_path(self, index: int) -> Path:
        """Return the path of the staged file for the restore at a log index."""
        return self.directory / layout.RESTORED_BASE.format(index)

    def is_restore_complete(self, index: int) -> bool:
        """Return whether a restore's staged file is complete. A crash can leave it incomplete."""
        state = local_state(self.restore_path(index))
        return state is not None and state.applied_index == index

    def delete_restore(self, index: int) -> None:
        """Delete the staged file for the restore at a log index, if it exists."""
        durable.remove(self.restore_path(index))

    def database_bytes(self) -> int:
        """Return the size of the live database's file."""
        return self._database.stat().st_size

    def check_space(self, size: int) -> None:
        """Raise `ArchiveError` if staging `size` bytes would leave too little space for writes."""
        durable.make_directory(self.directory)
        if reason := describe_shortage(
            [self.directory], size=size + LOG_RETAINED_BYTES_MAX, fraction=1
        ):
            raise ArchiveError(f"Cannot take a base backup. {reason}")

    @contextmanager
    def verified_snapshot(self, check_stop: Callable[[], None]) -> Iterator[tuple[int, Path]]:
        """Take a snapshot, verify it against the other members, and yield its index and path.

        Verification is necessary because this node's database may have diverged undetected, in
        which case every restore from the base backup would contain the wrong data.
        """
        self.check_space(2 * self.database_bytes())
        path = self.directory / layout.BASE_BACKUP
        try:
            index, connection, is_equal = self._request_snapshot(check_stop)
            with closing(connection):
                copy_database(connection, path, progress=lambda done, total: check_stop())
            while not wait([is_equal], POLL_INTERVAL_S).done:
                check_stop()
            if not is_equal.result():
                raise ArchiveError(
                    "The base backup was discarded because it could not be verified against "
                    "another member's database."
                )
            yield index, path
        finally:
            remove_database(path)

    def _request_snapshot(
        self, check_stop: Callable[[], None]
    ) -> tuple[int, sqlite3.Connection, Future[bool]]:
        """Propose a comparison, and wait for `on_comparison()` to open a snapshot."""
        self._is_snapshot_requested = True
        try:
            self._propose_comparison()
            for _ in range(COMPARISON_POLLS_MAX):
                with suppress(Empty):
                    return self._snapshots.get(timeout=POLL_INTERVAL_S)
                check_stop()
            raise ArchiveError(
                "Timed out waiting for the database comparison that is required for a base backup."
            )
        finally:
            with self._lock:
                self._is_snapshot_requested = False
                if not self._snapshots.empty():
                    _, unused_connection, _ = self._snapshots.get()
                    unused_connection.close()
