"""Notices that the files of an open database are damaged or lost, and has them replaced.

An error that looks like damage, be it the applier's or a worker's, is only a suspicion: equal nodes
may all have it, and none could give the others a copy. So SQLite first checks the whole file.

Even a finding of that check may be shared, for example if a new version of SQLite is stricter. A
comparison shows whether it is: see `Comparer._on_damaged`. The node then stays in service.
"""

from __future__ import annotations

import logging
import math
import sqlite3
from contextlib import closing, nullcontext
from functools import partial
from typing import TYPE_CHECKING

from raftdjango.applier import open_database
from raftdjango.data_dir.corruption_report import (
    is_corruption_reported,
    remove_corruption_report,
    report_corruption,
)
from raftdjango.node.context import Part
from raftdjango.node.database.quarantine import is_lost
from raftdjango.node.errors import SnapshotNeeded
from raftdjango.node.problems import Kind
from raftdjango.node.tasks import offload, run_periodically
from raftdjango.sql.estimates import ProgressEstimator
from raftdjango.sql.integrity import (
    describe_corruption,
    find_corruption,
    index_named_in,
    may_be_corruption,
)

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from raftdjango.fileio.progress import Progress
    from raftdjango.node.context import Context

logger = logging.getLogger("raftdjango.node")

CHECK_AGAIN_S = 10.0
"""The least pause after a check that found nothing. It is also ten times as long as that check."""
BEING_CHECKED = "its database may be damaged, and is being checked"


class CorruptionMonitor(Part):
    """Watches the files of one database. A member does more: see `members/healing.py`."""

    def __init__(self, context: Context) -> None:
        self._context, self._tasks = context, context.tasks
        self._path = context.database.resolve()
        self._files = file_identities(self._path)
        self._check_at = 0.0
        self.compare: Callable[[], bool] = lambda: False
        """Proposes a comparison of the nodes' databases, and returns whether that was possible."""
        self.on_stale_indexes: Callable[[set[str]], None] = lambda names: None
        """Called with the computed indexes that a check has found not to match their tables."""
        self.shared_finding = ""
        """What the last comparison has found in the databases of a majority, including this one."""
        is_reported = is_corruption_reported(context.directory)
        context.problems[Kind.MAY_BE_DAMAGED] = BEING_CHECKED if is_reported else ""
        if is_reported:
            self._begin_check()

    async def run(self) -> None:
        await run_periodically(1.0, self._look)

    def on_damage(self, finding: str) -> None:
        """Have the database replaced, because a check has found this damage in it."""
        self._on_found(f"its database is damaged ({finding})")

    def on_shared_damage(self, finding: str) -> None:
        """Keep the database in service, because a majority of the members has this finding too."""
        context = self._context
        self.shared_finding = finding
        if index := index_named_in(finding):
            # Several disks do not fail alike, so the rows are sound and the index is wrong.
            context.stale_indexes.add(index)
            return
        warning = f"SQLite finds the same corruption on most members ({finding})"
        context.problems[Kind.SHARED_DAMAGE] = warning
        logger.error("Group %s: %s. The node stays in service.", context.name, warning)

    def on_check_passed(self) -> None:
        """End the warning about shared corruption, because a comparison has found none."""
        self.shared_finding = ""
        self._context.problems[Kind.SHARED_DAMAGE] = ""

    def notice_loss(self) -> bool:
        """Have the database replaced if one of SQLite's files is gone, and return whether it is."""
        if is_gone := is_lost(self._path) or file_identities(self._path) != self._files:
            self._on_found("its database file was deleted or replaced")
        return is_gone

    def _on_found(self, reason: str) -> None:
        context = self._context
        if not context.corruption and not self._tasks.is_closed:
            context.corruption = reason
            report_corruption(context.directory)  # After a restart the file is checked again.
            self._heal(reason)

    def _heal(self, reason: str) -> None:
        self._context.reopen(SnapshotNeeded(reason))

    def _on_finding(self, finding: str) -> None:
        self.on_damage(finding)

    def _on_sound(self) -> None:
        self._context.problems[Kind.MAY_BE_DAMAGED] = ""

    def _look(self) -> None:
        context = self._context
        if context.corruption or self.notice_loss() or context.now() < self._check_at:
            return
        if is_corruption_reported(context.directory):
            self._begin_check()

    def _begin_check(self) -> None:
        if self._check_at < math.inf:
            self._check_at = math.inf
            self._tasks.start(self._check())

    async def _check(self) -> None:
        context, began = self._context, self._context.now()
        stale: set[str] = set()
        try:
            finding = await offload(partial(check_file, self._path, on_stale=stale.add))
        except (sqlite3.Error, ValueError, MemoryError) as error:
            logger.warning("%s could not be checked for damage: %s", self._path, error)
            finding = ""
        self._check_at = context.now() + max(CHECK_AGAIN_S, 10 * (context.now() - began))
        if context.corruption or self.notice_loss():
            return
        if finding and finding != self.shared_finding:
            self._on_finding(finding)
            return
        if stale:
            self.on_stale_indexes(stale)
        elif not finding:
            logger.info("Damage to %s was reported, but SQLite finds none.", self._path)
        remove_corruption_report(context.directory)
        self._on_sound()


def check_file(
    database: Path,
    progress: Progress | None = None,
    *,
    on_stale: Callable[[str], object] = lambda index: None,
) -> str:
    """Return the first damage in a database file, or "" if it is sound.

    Without `progress` the check leaves the GIL to other threads, and no signal ends it.
    """
    try:
        with (
            closing(open_database(database, for_applier=False)) as connection,
            ProgressEstimator(connection, progress).counting() if progress else nullcontext(),
        ):
            return find_corruption(connection, on_stale=on_stale)
    except (sqlite3.Error, UnicodeDecodeError) as error:
        if not may_be_corruption(error):
            raise
        return describe_corruption(error)


def file_identities(database: Path) -> dict[Path, int | None]:
    """Return the inode that has the name of the database now, and those of `-wal` and `-shm`."""
    paths = (database.with_name(database.name + end) for end in ("", "-wal", "-shm"))
    return {path: inode(path) for path in paths}


def inode(path: Path) -> int | None:
    """Return which file has this name now, or None if none has."""
    try:
        return path.stat().st_ino
    except FileNotFoundError:
        return None
