"""What a running member does about a database that is damaged or was deleted.

It leaves service, but goes on voting and storing entries while it fetches a copy. The only member
of a cluster has nobody to ask: it saves what it still has open, or tells the operator what to do.
"""

from __future__ import annotations

import asyncio
import logging
import math
import sqlite3
from contextlib import closing
from typing import TYPE_CHECKING

from raftdjango.applier import open_database
from raftdjango.applier.restoring import copy_into
from raftdjango.client.lost_database import is_nearly_empty
from raftdjango.data_dir.corruption_report import remove_corruption_report, report_corruption
from raftdjango.node.database.corruption import BEING_CHECKED, CorruptionMonitor, inode
from raftdjango.node.database.integrity_check import CorruptionFound
from raftdjango.node.database.quarantine import is_lost, quarantine_database
from raftdjango.node.database.stale_indexes import mark_all_stale
from raftdjango.node.errors import DatabaseCorrupt
from raftdjango.node.problems import Kind
from raftdjango.node.tasks import offload
from raftdjango.sql.integrity import describe_corruption, index_named_in, may_be_corruption

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable
    from pathlib import Path

    from raftdjango.node.database.local import LocalDatabase
    from raftdjango.node.raft.state import GroupState
    from raftdjango.node.raft.stuck.rejection import Rejection

logger = logging.getLogger("raftdjango.node")

TAKES_A_COPY = "it takes a copy from another member"


class Healer(CorruptionMonitor):
    """Watches the database of a member, and sorts damage out from the applier's other errors."""

    is_shared: Callable[[CorruptionFound], Awaitable[bool]]
    """Returns whether a majority has left service with this finding. The group sets it."""

    def __init__(self, state: GroupState, database: LocalDatabase, rejection: Rejection) -> None:
        super().__init__(state)
        self._state, self._database, self._rejection = state, database, rejection
        self._applier_error: BaseException | None = None
        self._rescue: asyncio.Task[None] | None = None
        self._compared_finding = ""
        """The finding for which this node has proposed a comparison."""

    async def close(self) -> None:
        """Wait until a deleted database has been written anew."""
        if self._rescue is not None:
            await asyncio.wait([self._rescue])

    def on_applier_fault(self, error: BaseException) -> None:
        """Handle the error that has stopped the applier."""
        if self._state.corruption or self.detect_lost_files():
            return
        if may_be_corruption(error):
            self._applier_error = error
            self._state.problems[Kind.DAMAGED] = (
                f"{BEING_CHECKED} SQLite reported: {describe_corruption(error)}."
            )
            report_corruption(self._state.directory)
            self._begin_check()
        else:
            self._rejection.on_applier_fault(error)

    def detect_lost_files(self) -> bool:
        if self._rescue is not None or (path := self._lost_file()) is None:
            return self._rescue is not None
        reason, state = f"its database file {path} was deleted or emptied", self._state
        if not state.opened.identity.cluster_id:  # The file had no data yet.
            state.reopen()
        elif state.is_alone and not self._tasks.is_closed:
            # A stop must not cancel this, since the data exists nowhere else.
            self._rescue = asyncio.create_task(self._write_anew(reason))
        else:
            self._mark_corrupt(reason)
        return True

    def _heal(self, reason: str) -> None:
        state = self._state
        if state.is_alone:
            # Without the report, a restart brings back what still works.
            remove_corruption_report(state.directory)
            state.problems[Kind.DAMAGED] = f"{reason}. {DatabaseCorrupt.remedy(self._path)}"
        else:
            state.problems[Kind.DAMAGED] = f"{reason}; {TAKES_A_COPY}"
            state.request_snapshot(reason)

    def _tick(self) -> None:
        if self._state.corruption and not self._state.is_alone:  # It may have had no peer at first.
            self._heal(self._state.corruption)
        super()._tick()

    def _on_finding(self, finding: str) -> None:
        """Let a comparison judge a mismatch in an index, which the other members may have too.

        The report of damage stays, so the file is checked again. If the comparison has not
        settled the matter by then, or if the applier has stopped, the node leaves service.
        """
        index = index_named_in(finding)
        can_compare = self._applier_error is None and finding != self._compared_finding
        if not index or self._state.is_alone or index in self._database.applier.unbuilt_indexes:
            self.on_corruption(finding)
        elif can_compare and self.compare():
            self._compared_finding = finding
        else:
            self._tasks.start(self._rebuild_or_heal(CorruptionFound(finding)))

    async def _rebuild_or_heal(self, damage: CorruptionFound) -> None:
        """Rebuild the indexes if a majority has the same mismatch, and otherwise take a snapshot.

        Each member publishes its finding before it asks for those of the others, and keeps it
        while it waits for a snapshot. So if all members have the mismatch, at least the last to
        find it sees a majority. The earlier ones then get their snapshots from that member.
        """
        state = self._state
        state.problems[Kind.DAMAGED] = str(damage)
        if not await self.is_shared(damage):
            self.on_corruption(damage.finding)
            return
        if state.corruption or state.must_reopen.is_set():
            return
        try:
            mark_all_stale(state.directory)
        except OSError as error:
            logger.warning("Group %s cannot rebuild its indexes: %s", state.name, error)
            self.on_corruption(damage.finding)
            return
        logger.warning(
            "Group %s: most members have the same mismatch (%s), so all indexes are rebuilt.",
            state.name,
            damage.finding,
        )
        remove_corruption_report(state.directory)
        state.reopen()

    def _on_no_corruption(self) -> None:
        super()._on_no_corruption()
        self._compared_finding = ""
        error, self._applier_error = self._applier_error, None
        if error is not None:
            self._state.problems[Kind.DAMAGED] = ""
            self._rejection.on_applier_fault(error)

    def _lost_file(self) -> Path | None:
        path = self._path
        if is_lost(path) or inode(path) != self._files[path]:
            # If a person has put another database there, that person decides: see `file_check.py`.
            return path if is_nearly_empty(path) else None
        return next((each for each, was in self._files.items() if inode(each) != was), None)

    async def _write_anew(self, reason: str) -> None:
        """Save the only node's database from the deleted files, which the applier has open."""
        state = self._state
        remedy = "it writes the file anew from the one that it still has open"
        state.problems[Kind.DAMAGED] = f"{reason}; {remedy}"
        self._database.runner.stop()
        try:
            await offload(self._copy_open_database)
        except (sqlite3.Error, OSError) as error:
            self._mark_corrupt(f"{reason}, and could not be written anew ({error})")
        else:
            report_corruption(state.directory)  # An emptied file reads as zeros.
            state.reopen()

    def _copy_open_database(self) -> None:
        self._database.runner.join(None)
        self._database.applier.finish_checkpoint()
        quarantine_database(self._path)
        with closing(open_database(self._path)) as new:
            copy_into(new, self._database.connection, math.inf)
