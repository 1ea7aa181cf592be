"""Makes the files that become bases: copies that a comparison has confirmed, and restored files."""

from __future__ import annotations

import logging
import os
import threading
from concurrent.futures import wait
from contextlib import closing, contextmanager, suppress
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING

from raftdjango.applier import copy_database, open_snapshot, remove_database
from raftdjango.archive import ArchiveError
from raftdjango.client.local_database import local_state
from raftdjango.data_dir import layout
from raftdjango.fileio.durable import sync_directory
from raftdjango.fileio.space import shortage
from raftdjango.node.limits import LOG_KEPT_BYTES

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Callable, Iterator
    from concurrent.futures import Future
    from pathlib import Path

logger = logging.getLogger("raftdjango.node")

RESTORES_KEPT_MAX = 3
"""The most restored files that wait for the archive. Each is as large as a database."""
POLL_S = 0.25
PROPOSAL_POLLS = 40
"""For how many polls a proposed comparison may stay away."""


class BaseFiles:
    """The files of one group that are on their way into the archive."""

    def __init__(self, database: Path, group_dir: Path, *, compare: Callable[[], None]) -> None:
        """`compare()` proposes a comparison. A thread calls it."""
        self._database = database
        self.directory = group_dir / layout.ARCHIVE_DIR
        self._compare = compare
        self._lock = threading.Lock()
        self._is_wanted = False
        self._snapshots: SimpleQueue[tuple[int, sqlite3.Connection, Future[bool]]] = SimpleQueue()
        with suppress(OSError):
            remove_database(self.directory / layout.BASE_BACKUP)

    # -- in the thread that applies ------------------------------------------------------------

    def on_comparison(self, index: int, is_equal: Future[bool]) -> None:
        """If a copy is wanted, begin a read transaction as of the comparison's entry."""
        with self._lock:
            if self._is_wanted:
                self._is_wanted = False
                with suppress(Exception):  # The archive must not stop the applier.
                    self._snapshots.put((index, open_snapshot(self._database), is_equal))

    def on_restore(self, index: int, path: Path) -> None:
        """Keep a file that is the database as of a `Restore` entry, and is about to be deleted."""
        try:
            self.directory.mkdir(mode=0o700, exist_ok=True)
            self.drop(index)
            for older in self.restores()[: 1 - RESTORES_KEPT_MAX]:
                self.drop(older)
            os.link(path, self.restored(index))
            sync_directory(self.directory)
        except OSError as error:
            logger.warning("The restored file cannot be kept for the archive: %s", error)

    # -- in the archive's thread ---------------------------------------------------------------

    def restores(self) -> list[int]:
        """Return the indexes of the restores whose files are kept."""
        return sorted(
            int(path.stem) for path in self.directory.glob(layout.RESTORED_BASE.format("*"))
        )

    def restored(self, index: int) -> Path:
        """Return the file of a restore."""
        return self.directory / layout.RESTORED_BASE.format(index)

    def is_finished(self, index: int) -> bool:
        """Return whether a restore's file is as of its entry. A crash may have left it half made."""
        state = local_state(self.restored(index))
        return state is not None and state.applied_index == index

    def drop(self, index: int) -> None:
        """Delete the file of a restore."""
        self.restored(index).unlink(missing_ok=True)

    def check_space(self, size: int) -> None:
        """Refuse to use so many bytes here if that could leave too few for writes."""
        self.directory.mkdir(mode=0o700, exist_ok=True)
        if reason := shortage([self.directory], size + LOG_KEPT_BYTES, 1):
            raise ArchiveError(f"There is no space to make a base copy: {reason}.")

    @contextmanager
    def confirmed_copy(self, pause: Callable[[], None]) -> Iterator[tuple[int, Path]]:
        """Yield an index, and a copy of the database as of it that equals the other members'.

        A node may not know that its database differs, and every restore would inherit that.
        """
        self.check_space(2 * self._database.stat().st_size)
        path = self.directory / layout.BASE_BACKUP
        try:
            index, connection, is_equal = self._next_snapshot(pause)
            with closing(connection):
                copy_database(connection, path, progress=lambda done, total: pause())
            while not wait([is_equal], POLL_S).done:
                pause()
            if not is_equal.result():
                raise ArchiveError("No other member has confirmed this node's base copy.")
            yield index, path
        finally:
            remove_database(path)

    def _next_snapshot(
        self, pause: Callable[[], None]
    ) -> tuple[int, sqlite3.Connection, Future[bool]]:
        self._is_wanted = True
        try:
            self._compare()
            for _ in range(PROPOSAL_POLLS):
                with suppress(Empty):
                    return self._snapshots.get(timeout=POLL_S)
                pause()
            raise ArchiveError("A base copy needs a comparison of the databases, and none began.")
        finally:
            with self._lock:
                self._is_wanted = False
                if not self._snapshots.empty():
                    self._snapshots.get()[1].close()
