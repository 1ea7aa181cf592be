"""Open a replica's database, apply entries to it, and replace it with a snapshot when necessary.

Any problem with a replica's database can be repaired by installing a new snapshot. If the cluster
has lost entries, the old file may hold the only copy of some data, so the file is quarantined
instead of being overwritten.
"""

from __future__ import annotations

import logging
import sqlite3
from collections import deque
from contextlib import ExitStack, closing
from typing import TYPE_CHECKING

from raftcore.types import Entry, EntryKind
from raftdjango.formats.data_dir.divergence_marker import (
    DivergenceMarker,
    read_marker,
    write_marker,
)
from raftdjango.formats.sql.integrity import describe_corruption, may_be_corruption
from raftdjango.formats.system_tables.members import read_members
from raftdjango.formats.system_tables.schema import AppliedState, last_proposal, read_state
from raftdjango.formats.wire.replica_pb2 import Position
from raftdjango.node.applier import Applier, EnvironmentFault, open_database
from raftdjango.node.applier.restoring import RestoreFileMissing
from raftdjango.node.database.corruption import CorruptionMonitor
from raftdjango.node.database.installing import install
from raftdjango.node.database.local import APPLIER_LOCK_TIMEOUT_S, LocalDatabase
from raftdjango.node.database.quarantine import is_lost, quarantine_database
from raftdjango.node.errors import SnapshotNeeded, StartupError
from raftdjango.node.problems import with_reason
from raftdjango.node.replica.applied import position_of
from raftdjango.utils.files.space import is_full

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from raftdjango.formats.entries.feed import FeedEntry
    from raftdjango.node.database.applier_runner import AppliedBatch
    from raftdjango.node.replica.state import ReplicaState

logger = logging.getLogger("raftdjango.node")

COMMAND_EXCERPT_BYTES = 128
"""Number of leading bytes of an encoded command that are sure to include its proposal id."""


class ReplicaDatabase(LocalDatabase):
    """The open database of a replica."""

    def __init__(
        self, state: ReplicaState, on_entries_applied: Callable[[Sequence[FeedEntry]], None]
    ) -> None:
        """Open the database file, or raise `SnapshotNeeded` or `StartupError`."""
        self._state = state
        self._on_entries_applied = on_entries_applied
        if is_lost(state.database):
            raise SnapshotNeeded("The database file is missing.")
        with ExitStack() as on_error:
            try:
                connection = on_error.enter_context(closing(open_database(state.database)))
                applied = read_state(connection) or AppliedState()
                index = applied.applied_index
                self.last_command = last_proposal(connection) if index else (0, b"")
                """The index and an excerpt of the last command. The source uses this pair to detect
                diverged histories (see `Follow.mark`)."""
            except (sqlite3.Error, EnvironmentFault, UnicodeDecodeError) as error:
                if not may_be_corruption(error):
                    message = f"Cannot open the database file {state.database}: {error}"
                    raise StartupError(message) from error
                state.corruption = f"The database is corrupt ({describe_corruption(error)})."
                raise SnapshotNeeded(state.corruption) from error
            state.cluster_id = applied.cluster_id or b""
            self.received = Position(
                index=index, term=applied.applied_term, cluster_ms=applied.time_ms
            )
            """The position of the last entry that has been applied or queued for the applier."""
            state.record_applied(self.received, applied.format_version)
            if not index:
                raise SnapshotNeeded("The database is empty.")
            if divergence := read_marker(state.directory).differs:
                raise SnapshotNeeded(divergence)
            applier = Applier(connection, lock_timeout_s=APPLIER_LOCK_TIMEOUT_S)
            applier.prepare()
            state.record_members(read_members(connection))
            on_error.pop_all()
        state.reset_after_open()
        super().__init__(state, connection, applier, self)
        self.corruption_monitor = CorruptionMonitor(state)
        self._unapplied_entries: deque[FeedEntry] = deque()

    async def close(self) -> None:
        await super().close()
        if not self.is_in_use:
            self.syncer.sync_before_closing()
            self.syncer.close()
            self.connection.close()

    def enqueue(self, entries: Sequence[FeedEntry]) -> None:
        """Queue entries for the applier, skipping any that have already been received."""
        entries = [entry for entry in entries if entry.index > self.received.index]
        if not entries or self._state.must_reopen.is_set():
            return
        for entry in entries:
            if entry.command:
                self.last_command = entry.index, entry.command[:COMMAND_EXCERPT_BYTES]
            if entry.rejection:
                self.applier.gate.reject(entry.index, entry.rejection)
        self.received = position_of(entries[-1])
        self._unapplied_entries += entries
        self.runner.put([_to_log_entry(entry) for entry in entries])

    def on_applied(self, batch: AppliedBatch) -> None:
        state = self._state
        if state.must_reopen.is_set() or self.runner.is_stopped:
            return
        entries = [self._unapplied_entries.popleft() for _ in batch.applied]
        for entry, applied in zip(entries, batch.applied, strict=True):
            if entry.apply_result and not entry.has_same_effect(applied.recorded):
                self.runner.stop()
                state.mark_diverged(
                    f"Entry {entry.index} produced a different result on this replica than on its "
                    "source."
                )
                return
        state.record_applied(position_of(entries[-1]), batch.format_version)
        self.on_commit()
        if batch.members:
            state.record_members(batch.members)
        self._on_entries_applied(entries)
        state.wakeups.on_changed(batch.changed_tables)

    def on_applier_fault(self, error: BaseException) -> None:
        state = self._state
        if state.must_reopen.is_set() or state.tasks.is_closed:
            return
        if isinstance(error, RestoreFileMissing):
            state.reopen(SnapshotNeeded("The cluster's database was restored."))
        elif is_full(error, state.database.parent):
            state.fault = f"The disk that contains {state.database} is full."
            state.reopen()
        elif not self.corruption_monitor.detect_lost_files():
            reason = with_reason("The replica failed to apply an entry.", str(error))
            state.corruption = reason if may_be_corruption(error) else ""
            state.reopen(SnapshotNeeded(reason))


def replace_database(state: ReplicaState) -> None:
    """Replace the closed database with the downloaded snapshot. This function blocks."""
    if read_marker(state.directory).has_forked:
        # Switching to a new file also makes application processes discard the log indexes that they
        # saw in the old file.
        if former_path := quarantine_database(state.database, "former"):
            logger.warning(
                "The previous database was moved to %s because it may contain writes that are "
                "missing from the cluster.",
                former_path,
            )
        write_marker(state.directory, DivergenceMarker())
        state.applied_index = 0
    if corrupt_path := install(state):
        logger.warning("The corrupt database was moved to %s.", corrupt_path)
    write_marker(state.directory, DivergenceMarker())


def _to_log_entry(entry: FeedEntry) -> Entry:
    kind = EntryKind.NOOP if entry.command is None else EntryKind.COMMAND
    return Entry(entry.index, entry.term, kind, entry.cluster_ms, entry.command or b"")
