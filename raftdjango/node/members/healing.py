"""Handles a database that becomes corrupt or is deleted while a member is running.

The member goes out of service, but continues to vote and store entries while it downloads a
snapshot. In a single-node cluster, no snapshot is available. The node then recreates a deleted
database from the files that are still open, or gives the operator recovery instructions if the
database is corrupt.
"""

from __future__ import annotations

import asyncio
import logging
import math
import sqlite3
from contextlib import closing
from typing import TYPE_CHECKING

from raftdjango.backends.node_client.lost_database import is_nearly_empty
from raftdjango.formats.data_dir.corruption_report import (
    remove_corruption_report,
    report_corruption,
)
from raftdjango.formats.sql.integrity import describe_corruption, index_named_in, may_be_corruption
from raftdjango.node.applier import open_database
from raftdjango.node.applier.restoring import copy_into
from raftdjango.node.database.corruption import BEING_CHECKED, CorruptionMonitor, inode
from raftdjango.node.database.integrity_check import CorruptionFound
from raftdjango.node.database.quarantine import is_lost, quarantine_database
from raftdjango.node.database.stale_indexes import mark_all_stale
from raftdjango.node.errors import DatabaseCorrupt
from raftdjango.node.problems import ProblemKind, join_sentences
from raftdjango.node.tasks import offload

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable
    from pathlib import Path

    from raftdjango.node.database.local import LocalDatabase
    from raftdjango.node.raft.state import GroupState
    from raftdjango.node.raft.stuck.rejection import Rejection

logger = logging.getLogger("raftdjango.node")


class Healer(CorruptionMonitor):
    """Monitors a member's database and distinguishes corruption from other applier errors."""

    is_corruption_shared: Callable[[CorruptionFound], Awaitable[bool]]
    """A callback, set by the group, that returns whether a majority of the members is out of
    service with the same corruption."""

    def __init__(self, state: GroupState, database: LocalDatabase, rejection: Rejection) -> None:
        super().__init__(state)
        self._state = state
        self._database = database
        self._rejection = rejection
        self._applier_error: BaseException | None = None
        self._recreate_task: asyncio.Task[None] | None = None
        self._compared_finding = ""
        """The integrity check finding for which this node has already proposed a comparison."""

    async def close(self) -> None:
        """If a deleted database is being recreated, wait until the new file is complete."""
        if self._recreate_task is not None:
            await asyncio.wait([self._recreate_task])

    def on_applier_fault(self, error: BaseException) -> None:
        """Handle an error that has stopped the applier."""
        if self._state.corruption or self.detect_lost_files():
            return
        if may_be_corruption(error):
            self._applier_error = error
            self._state.problems[ProblemKind.DAMAGED] = (
                f"{BEING_CHECKED} SQLite reported: {describe_corruption(error)}."
            )
            report_corruption(self._state.directory)
            self._begin_check()
        else:
            self._rejection.on_applier_fault(error)

    def detect_lost_files(self) -> bool:
        if self._recreate_task is not None:
            return True
        path = self._find_lost_file()
        if path is None:
            return False
        state = self._state
        reason = f"The database file {path} was deleted or emptied."
        if not state.opened.identity.cluster_id:  # The database contained no data yet.
            state.reopen()
        elif state.is_alone and not self._tasks.is_closed:
            # Create the task outside the group so that a shutdown does not cancel it. The task must
            # finish because the data exists nowhere else.
            self._recreate_task = asyncio.create_task(self._recreate_database(reason))
        else:
            self._mark_corrupt(reason)
        return True

    def _heal(self, reason: str) -> None:
        state = self._state
        if state.is_alone:
            # Remove the corruption report so that a restart can put the intact parts of the
            # database back into service.
            remove_corruption_report(state.directory)
            state.problems[ProblemKind.DAMAGED] = join_sentences(
                reason, DatabaseCorrupt.remedy(self._path)
            )
        else:
            state.problems[ProblemKind.DAMAGED] = join_sentences(
                reason, "The node will download a snapshot from another member."
            )
            state.request_snapshot(reason)

    def _tick(self) -> None:
        # The node may have been the only member when the corruption was first detected.
        if self._state.corruption and not self._state.is_alone:
            self._heal(self._state.corruption)
        super()._tick()

    def _on_check_failed(self, finding: str) -> None:
        """Handle corruption that was found by an integrity check.

        The other members may have the same mismatch between an index and its table, so such a
        finding triggers a comparison first. The corruption report is kept, so the database will be
        checked again. The node goes out of service if the mismatch still exists at that point, or
        if the applier has stopped.
        """
        index_name = index_named_in(finding)
        can_compare = self._applier_error is None and finding != self._compared_finding
        if (
            not index_name
            or self._state.is_alone
            or index_name in self._database.applier.rebuild_errors_by_index
        ):
            self.on_corruption(finding)
        elif can_compare and self.propose_comparison():
            self._compared_finding = finding
        else:
            self._tasks.start(self._rebuild_or_heal(CorruptionFound(finding)))

    async def _rebuild_or_heal(self, corruption: CorruptionFound) -> None:
        """Rebuild the indexes if a majority has the same mismatch. Otherwise, request a snapshot.

        Each member publishes its finding before it queries the other members, and continues to
        publish the finding while it waits for a snapshot. If all members have the mismatch, the
        last member to detect it is therefore certain to see a majority. That member rebuilds its
        indexes and can then provide snapshots to the other members.
        """
        state = self._state
        self.finding = corruption.finding
        state.problems[ProblemKind.DAMAGED] = corruption.message
        if not await self.is_corruption_shared(corruption):
            self.on_corruption(corruption.finding)
            return
        if state.corruption or state.must_reopen.is_set():
            return
        try:
            mark_all_stale(state.directory)
        except OSError as error:
            logger.warning("Group %s cannot rebuild its indexes: %s", state.name, error)
            self.on_corruption(corruption.finding)
            return
        logger.warning(
            "Group %s: Most members have the same index mismatch (%s), so all indexes will be "
            "rebuilt.",
            state.name,
            corruption.finding,
        )
        remove_corruption_report(state.directory)
        state.reopen()

    def _on_no_corruption(self) -> None:
        super()._on_no_corruption()
        self._compared_finding = ""
        error = self._applier_error
        self._applier_error = None
        if error is not None:
            self._state.problems[ProblemKind.DAMAGED] = ""
            self._rejection.on_applier_fault(error)

    def _find_lost_file(self) -> Path | None:
        """Return the path of a database file that was deleted or emptied, or None."""
        database = self._path
        if is_lost(database) or inode(database) != self._inodes_by_path[database]:
            # If an operator has replaced the file with another database, do not overwrite it
            # automatically (see `file_check.py`).
            return database if is_nearly_empty(database) else None
        for path, original_inode in self._inodes_by_path.items():
            if inode(path) != original_inode:
                return path
        return None

    async def _recreate_database(self, reason: str) -> None:
        """Recreate a single-node cluster's database from the deleted files that are still open."""
        state = self._state
        state.problems[ProblemKind.DAMAGED] = join_sentences(
            reason, "The node is recreating the database from its open file handles."
        )
        self._database.runner.stop()
        try:
            await offload(self._copy_open_database)
        except (sqlite3.Error, OSError) as error:
            self._mark_corrupt(
                join_sentences(reason, f"The database could not be recreated: {error}")
            )
        else:
            # Request an integrity check, because the pages of a truncated file are read as zeros.
            report_corruption(state.directory)
            state.reopen()

    def _copy_open_database(self) -> None:
        self._database.runner.join(None)
        self._database.applier.finish_checkpoint()
        quarantine_database(self._path)
        with closing(open_database(self._path)) as destination:
            copy_into(destination, self._database.connection, math.inf)
