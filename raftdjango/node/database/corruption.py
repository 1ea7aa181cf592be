"""Detects that the files of an open database are corrupt or missing, and requests a replacement.

An error that suggests corruption, whether in the applier or in an application process, is not
treated as proof. All nodes could hit the same error, and if they all left service, no node could
provide a snapshot. The node therefore runs SQLite's integrity check on the whole file first.

Even the integrity check can fail on all nodes, for example if a new version of SQLite is stricter.
A comparison detects this case (see `Comparer._handle_corruption`), and the node stays in service.
"""

from __future__ import annotations

import logging
import math
import sqlite3
from contextlib import closing, nullcontext
from functools import partial
from typing import TYPE_CHECKING

from raftdjango.formats.data_dir.corruption_report import (
    is_corruption_reported,
    remove_corruption_report,
    report_corruption,
)
from raftdjango.formats.sql.estimates import ProgressEstimator
from raftdjango.formats.sql.integrity import (
    describe_corruption,
    find_corruption,
    index_named_in,
    may_be_corruption,
)
from raftdjango.node.applier import open_database
from raftdjango.node.context import Component
from raftdjango.node.database.integrity_check import CorruptionFound
from raftdjango.node.database.quarantine import is_lost
from raftdjango.node.errors import SnapshotNeeded
from raftdjango.node.problems import ProblemKind
from raftdjango.node.tasks import offload, run_periodically

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from raftdjango.node.context import Context
    from raftdjango.utils.files.progress import ProgressCallback

logger = logging.getLogger("raftdjango.node")

CHECK_DELAY_MIN_S = 10.0
"""Minimum delay between two integrity checks. After a slow check, the delay is ten times the
duration of that check."""
BEING_CHECKED = "The database may be corrupt and is being checked."


class CorruptionMonitor(Component):
    """Monitors the files of one database. Members use the subclass in `members/healing.py`."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._tasks = context.tasks
        self._path = context.database.resolve()
        self._inodes_by_path = file_identities(self._path)
        self._next_check_at = 0.0
        """The earliest time for the next integrity check, or infinity while a check is running."""
        self.propose_comparison: Callable[[], bool] = lambda: False
        """A callback that proposes a comparison and returns True on success."""
        self.on_stale_indexes: Callable[[set[str]], None] = lambda names: None
        """Called with the names of any stale computed indexes found by an integrity check."""
        self.finding = ""
        """The corruption that has taken this node out of service, which peers may ask for."""
        self.shared_finding = ""
        """The corruption that a majority, including this node, reported in the last comparison."""
        is_reported = is_corruption_reported(context.directory)
        context.problems[ProblemKind.MAY_BE_DAMAGED] = BEING_CHECKED if is_reported else ""
        if is_reported:
            self._begin_check()

    async def run(self) -> None:
        await run_periodically(1.0, self._tick)

    def on_corruption(self, finding: str) -> None:
        """Request a replacement for the database because an integrity check found corruption."""
        self._mark_corrupt(CorruptionFound(finding).message, finding)

    def on_shared_corruption(self, finding: str) -> None:
        """Keep the database in service because most members have the same corruption."""
        context = self._context
        self.shared_finding = finding
        if index_name := index_named_in(finding):
            # Separate disks do not fail in the same way, so the rows must be intact and only the
            # index needs to be rebuilt.
            context.stale_indexes.add(index_name)
            return
        detail = f"SQLite reports the same corruption on most members ({finding})."
        context.problems[ProblemKind.SHARED_DAMAGE] = detail
        logger.error("Group %s: %s The node remains in service.", context.name, detail)

    def on_check_passed(self) -> None:
        """Clear the warning about shared corruption after a comparison finds the file intact."""
        self.shared_finding = ""
        self._context.problems[ProblemKind.SHARED_DAMAGE] = ""

    def detect_lost_files(self) -> bool:
        """Request a snapshot and return True if a database file was deleted or replaced."""
        has_lost_files = is_lost(self._path) or file_identities(self._path) != self._inodes_by_path
        if has_lost_files:
            self._mark_corrupt("The database file was deleted or replaced.")
        return has_lost_files

    def _mark_corrupt(self, reason: str, finding: str = "") -> None:
        context = self._context
        if not context.corruption and not self._tasks.is_closed:
            context.corruption = reason
            self.finding = finding
            # Record the corruption on disk so that the file is checked again after a restart.
            report_corruption(context.directory)
            self._heal(reason)

    def _heal(self, reason: str) -> None:
        self._context.reopen(SnapshotNeeded(reason))

    def _on_check_failed(self, finding: str) -> None:
        self.on_corruption(finding)

    def _on_no_corruption(self) -> None:
        self.finding = ""
        self._context.problems[ProblemKind.MAY_BE_DAMAGED] = ""

    def _tick(self) -> None:
        context = self._context
        if context.corruption or self.detect_lost_files() or context.now() < self._next_check_at:
            return
        if is_corruption_reported(context.directory):
            self._begin_check()

    def _begin_check(self) -> None:
        if self._next_check_at < math.inf:
            self._next_check_at = math.inf
            self._tasks.start(self._check())

    async def _check(self) -> None:
        context = self._context
        started_at = context.now()
        stale_indexes: set[str] = set()
        has_run = True
        context.is_checking_integrity = True
        try:
            finding = await offload(partial(check_file, self._path, on_stale=stale_indexes.add))
        except (sqlite3.Error, ValueError, MemoryError) as error:
            logger.warning("Could not check %s for corruption: %s", self._path, error)
            finding = None
            has_run = False
        finally:
            context.is_checking_integrity = False
        duration_s = context.now() - started_at
        self._next_check_at = context.now() + max(CHECK_DELAY_MIN_S, 10 * duration_s)
        if context.corruption or self.detect_lost_files():
            return
        if has_run:
            self._handle_result(finding, stale_indexes)
        else:
            # Stay in service, because the check may fail on all nodes. The report remains, so the
            # check will be repeated.
            self._on_no_corruption()

    def _handle_result(self, finding: str | None, stale_indexes: set[str]) -> None:
        if finding and finding != self.shared_finding:
            self._on_check_failed(finding)
            return
        if stale_indexes:
            self.on_stale_indexes(stale_indexes)
        elif not finding:
            logger.info(
                "Corruption was reported in %s, but SQLite's integrity check found none.",
                self._path,
            )
        remove_corruption_report(self._context.directory)
        self._on_no_corruption()


def check_file(
    database: Path,
    progress: ProgressCallback | None = None,
    *,
    on_stale: Callable[[str], object] = lambda index: None,
) -> str | None:
    """Describe the first corruption in a database file, or return None if the file is intact.

    Without a `progress` callback, the check releases the GIL for its whole duration and cannot be
    interrupted by a signal.
    """
    try:
        with (
            closing(open_database(database, for_applier=False)) as connection,
            ProgressEstimator(connection, progress).counting() if progress else nullcontext(),
        ):
            return find_corruption(connection, on_stale=on_stale) or None
    except (sqlite3.Error, UnicodeDecodeError) as error:
        if not may_be_corruption(error):
            raise
        return describe_corruption(error)


def file_identities(database: Path) -> dict[Path, int | None]:
    """Return the current inode numbers of the database file and its `-wal` and `-shm` files."""
    paths = (database.with_name(database.name + suffix) for suffix in ("", "-wal", "-shm"))
    return {path: inode(path) for path in paths}


def inode(path: Path) -> int | None:
    """Return the inode number of a file, or None if the file does not exist."""
    try:
        return path.stat().st_ino
    except FileNotFoundError:
        return None
