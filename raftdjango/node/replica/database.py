"""A replica's database: opens it, applies its source's entries to it, and replaces it.

Whatever is wrong, a new copy mends it. Only if the cluster has lost entries may the old file have
something that the cluster lacks, and then it is kept.
"""

from __future__ import annotations

import logging
import sqlite3
from collections import deque
from contextlib import ExitStack, closing
from typing import TYPE_CHECKING

from raftcore.types import Entry, EntryKind
from raftdjango.applier import Applier, EnvironmentFault, open_database
from raftdjango.applier.restoring import FileMissing
from raftdjango.data_dir.divergence_marker import DivergenceMarker, read_marker, write_marker
from raftdjango.fileio.space import is_full
from raftdjango.node.database.corruption import CorruptionMonitor
from raftdjango.node.database.installing import install
from raftdjango.node.database.local import APPLIER_LOCK_TIMEOUT_S, LocalDatabase
from raftdjango.node.database.quarantine import is_lost, quarantine_database
from raftdjango.node.errors import SnapshotNeeded, StartupError
from raftdjango.node.replica.applied import position_of
from raftdjango.sql.integrity import describe_corruption, may_be_corruption
from raftdjango.system_tables.members import read_members
from raftdjango.system_tables.schema import AppliedState, last_proposal, read_state
from raftdjango.wire.replica_pb2 import Position

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from raftdjango.entries.feed import FeedEntry
    from raftdjango.node.database.applier_runner import AppliedBatch
    from raftdjango.node.replica.state import ReplicaState

logger = logging.getLogger("raftdjango.node")

MARK_BYTES = 128
"""So many of the first bytes of a command include its proposal id."""


class ReplicaDatabase(LocalDatabase):
    """The open database of a replica."""

    def __init__(
        self, state: ReplicaState, on_entries: Callable[[Sequence[FeedEntry]], None]
    ) -> None:
        """Open the file, or raise `SnapshotNeeded` or `StartupError`. `on_entries` gets applied ones."""
        self._state, self._on_entries = state, on_entries
        if is_lost(state.database):
            raise SnapshotNeeded("its database is missing")
        with ExitStack() as on_error:
            try:
                connection = on_error.enter_context(closing(open_database(state.database)))
                applied = read_state(connection) or AppliedState()
                index = applied.applied_index
                self.mark = last_proposal(connection) if index else (0, b"")
                """What tells `received` from another entry at its position: see `Follow.mark`."""
            except (sqlite3.Error, EnvironmentFault, UnicodeDecodeError) as error:
                if not may_be_corruption(error):
                    reason = f"Database file {state.database} cannot be used: {error}"
                    raise StartupError(reason) from error
                state.corruption = f"its database is damaged ({describe_corruption(error)})"
                raise SnapshotNeeded(state.corruption) from error
            state.cluster_id = applied.cluster_id or b""
            self.received = Position(
                index=index, term=applied.applied_term, cluster_ms=applied.time_ms
            )
            """The last entry that the database shows, or that waits for the applier."""
            state.note_applied(self.received, applied.format_version)
            if reason := read_marker(state.directory).differs if index else "its database is empty":
                raise SnapshotNeeded(reason)
            applier = Applier(connection, lock_timeout_s=APPLIER_LOCK_TIMEOUT_S)
            applier.prepare()
            state.note_members(read_members(connection))
            on_error.pop_all()
        state.begin_anew()
        super().__init__(state, connection, applier, self)
        self.watch = CorruptionMonitor(state)
        self._unapplied: deque[FeedEntry] = deque()

    async def close(self) -> None:
        await super().close()
        if not self.is_in_use:
            self.connection.close()

    def put(self, entries: Sequence[FeedEntry]) -> None:
        """Apply those of the entries that follow `received`."""
        entries = [each for each in entries if each.index > self.received.index]
        if not entries or self._state.must_reopen.is_set():
            return
        for each in entries:
            if each.command:
                self.mark = each.index, each.command[:MARK_BYTES]
            if each.rejection:
                self.applier.gate.reject(each.index, each.rejection)
        self.received = position_of(entries[-1])
        self._unapplied += entries
        self.runner.put([_log_entry(each) for each in entries])

    def on_applied(self, batch: AppliedBatch) -> None:
        state = self._state
        if state.must_reopen.is_set() or self.runner.is_stopped:
            return
        entries = [self._unapplied.popleft() for _ in batch.applied]
        for entry, applied in zip(entries, batch.applied, strict=True):
            if entry.apply_result and not entry.has_same_effect(applied.recorded):
                self.runner.stop()
                state.differs(f"its database gives entry {entry.index} another verdict")
                return
        state.note_applied(position_of(entries[-1]), batch.format_version)
        if batch.members:
            state.note_members(batch.members)
        self._on_entries(entries)

    def on_applier_fault(self, error: BaseException) -> None:
        state = self._state
        if state.must_reopen.is_set() or state.tasks.is_closed:
            return
        if isinstance(error, FileMissing):
            state.reopen(SnapshotNeeded("the cluster's database was restored"))
        elif is_full(error, state.database.parent):
            state.fault = f"the disk of {state.database} is full"
            state.reopen()
        elif not self.watch.detect_lost_files():
            reason = f"its applier has stopped: {str(error).rstrip('.')}"
            state.corruption = reason if may_be_corruption(error) else ""
            state.reopen(SnapshotNeeded(reason))


def replace_database(state: ReplicaState) -> None:
    """Put the downloaded copy in the place of the closed database. This blocks."""
    if read_marker(state.directory).has_forked:
        # A new file also makes workers forget the log indexes that they have seen in this one.
        if former := quarantine_database(state.database, "former"):
            logger.warning("%s is kept: it may have writes that the cluster has lost.", former)
        write_marker(state.directory, DivergenceMarker())
        state.applied_index = 0
    if damaged := install(state):
        logger.warning("The damaged database is kept as %s.", damaged)
    write_marker(state.directory, DivergenceMarker())


def _log_entry(entry: FeedEntry) -> Entry:
    kind = EntryKind.NOOP if entry.command is None else EntryKind.COMMAND
    return Entry(entry.index, entry.term, kind, entry.cluster_ms, entry.command or b"")
