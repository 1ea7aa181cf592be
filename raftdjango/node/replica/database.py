"""A replica's database: applies entries to it, notices what is wrong with it, and replaces it.

Whatever is wrong, a new copy mends it. Only if the cluster has lost entries may the old file have
something that the cluster lacks, and then it is kept.
"""

from __future__ import annotations

import asyncio
import logging
import sqlite3
import time
from collections import deque
from contextlib import ExitStack, closing
from dataclasses import replace
from typing import TYPE_CHECKING

from raftcore.types import Entry, EntryKind
from raftdjango.applier import Applier, EnvironmentFault, Locked, open_database
from raftdjango.applier.restoring import FileMissing, copy_into
from raftdjango.client.damage_report import drop_damage_report, is_damage_reported, report_damage
from raftdjango.entries import MemberRole, member_name
from raftdjango.files.space import is_full
from raftdjango.node.database.applier_runner import ApplierRunner
from raftdjango.node.database.aside import is_lost, set_database_aside
from raftdjango.node.database.damage import CHECK_AGAIN_S, check_file, file_identities
from raftdjango.node.database.divergence_marker import DivergenceMarker, read_marker, write_marker
from raftdjango.node.errors import StartRefused
from raftdjango.node.raft.opening import APPLIER_LOCK_TIMEOUT_S
from raftdjango.node.replica.applied import position_of
from raftdjango.sql.integrity import describe, may_be_damage
from raftdjango.system_tables.members import read_members
from raftdjango.system_tables.schema import AppliedState, proposal_at, read_state
from raftdjango.wire.replica_pb2 import Position

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    from raftdjango.entries import Command
    from raftdjango.entries.feed import FeedEntry
    from raftdjango.node.database.applier_runner import AppliedBatch
    from raftdjango.node.replica.state import ReplicaState
    from raftdjango.system_tables.members import MemberRow

logger = logging.getLogger("raftdjango.node")

JOIN_S = 0.5
LOCK_WAIT_S = 2.0
"""How long a copy waits for SQLite's write lock before that is logged."""
MARK_BYTES = 128
"""So many of the first bytes of a command include its proposal id."""
RECOVERED = "its cluster was recovered"
GONE_BACK = "its cluster has gone back to an earlier state"
"""These two texts are stored in the marker file, and `has_forked` reads them after a restart."""


class ReplicaDatabase:
    """The database file of one group. Used only on the event loop."""

    def __init__(
        self,
        state: ReplicaState,
        path: Path,
        group_dir: Path,
        *,
        on_opened: Callable[[Applier], None],
        on_applied: Callable[[Sequence[FeedEntry]], None],
        on_stopped: Callable[[], None],
    ) -> None:
        """`on_stopped` is called when it stops applying. The state then says what it needs."""
        self._state = state
        self.path = path
        self._group_dir = group_dir
        self._on_opened = on_opened
        self._on_applied = on_applied
        self._on_stopped = on_stopped
        self._opened: tuple[sqlite3.Connection, Applier] | None = None
        self.runner: ApplierRunner | None = None
        """None while the database is closed or has stopped applying."""
        self._last_runner: ApplierRunner | None = None
        self._unapplied: deque[FeedEntry] = deque()
        self.received = Position()
        """The last entry that the database shows, or that waits for the applier."""
        self.mark = b""
        """What tells that entry from another at the same position: see `Follow.mark`."""
        self._is_damaged = False
        self._files: list[int | None] = []
        self._check_at = 0.0
        self._checking: asyncio.Task[None] | None = None

    # -- opening and closing ---------------------------------------------------------------------

    def open(self) -> None:
        """Begin to apply, or note that a copy is needed. Raise `StartRefused` for a newer file."""
        state = self._state
        if is_lost(self.path):
            state.needs_copy = "its database is missing"
            return
        with ExitStack() as on_error:
            try:
                connection = on_error.enter_context(closing(open_database(self.path)))
                applied = read_state(connection) or AppliedState()
                index = applied.applied_index
                self.mark = proposal_at(connection, index) if index else b""
            except (sqlite3.Error, EnvironmentFault, UnicodeDecodeError) as error:
                if not may_be_damage(error):
                    why = f"Database file {self.path} cannot be used: {error}"
                    raise StartRefused(why) from error
                state.needs_copy = f"its database is damaged ({describe(error)})"
                self._is_damaged = True
                return
            state.applied = applied
            state.needs_copy = read_marker(self._group_dir).differs
            if not applied.applied_index:
                state.needs_copy = "its database is empty"
            if state.needs_copy:
                return
            applier = Applier(connection, lock_timeout_s=APPLIER_LOCK_TIMEOUT_S)
            applier.prepare()
            self._note_members(read_members(connection))
            on_error.pop_all()
        self._opened, self._files = (connection, applier), file_identities(self.path)
        self.received = Position(
            index=applied.applied_index, term=applied.applied_term, cluster_ms=applied.time_ms
        )
        self._on_opened(applier)
        self.runner = self._last_runner = ApplierRunner(
            applier,
            asyncio.get_running_loop(),
            members=lambda: read_members(connection),
            on_applied=self._on_batch,
            on_fault=self._on_fault,
            name=f"raft-apply-{state.name}",
        )
        self.runner.start()

    async def close(self) -> None:
        """Stop applying, and close the file when no thread uses it."""
        runner, self.runner = self._last_runner, None
        if self._checking is not None:
            self._checking.cancel()
        if runner is not None and self._opened is not None:
            connection, applier = self._opened
            runner.stop()
            while not await asyncio.to_thread(runner.join, JOIN_S):
                applier.interrupt()  # Its entry may never end.
            await asyncio.to_thread(applier.finish_checkpoint)
            connection.close()
        self._opened = self._last_runner = None
        self._unapplied.clear()

    # -- applying --------------------------------------------------------------------------------

    def put(self, entries: Sequence[FeedEntry]) -> None:
        """Apply those of the entries that follow `received`."""
        entries = [each for each in entries if each.index > self.received.index]
        if not entries or self.runner is None or self._opened is None:
            return
        for each in entries:
            if each.rejection:
                self._opened[1].gate.reject(each.index, each.rejection)
        self.received = position_of(entries[-1])
        self.mark = (entries[-1].command or b"")[:MARK_BYTES]
        self._unapplied += entries
        self.runner.put([_log_entry(each) for each in entries])

    def current_entry(self) -> tuple[int, Command | None] | None:
        """Return the index and the command of the entry that is being applied, if any."""
        return self._opened[1].current if self._opened and self.runner else None

    def _on_batch(self, batch: AppliedBatch) -> None:
        if self.runner is None:
            return
        entries = [self._unapplied.popleft() for _ in batch.applied]
        for entry, applied in zip(entries, batch.applied, strict=True):
            if entry.verdict and not entry.has_effect_of(applied.recorded):
                self.differs(f"its database gives entry {entry.index} another verdict")
                return
        before = self._state.applied
        self._state.applied = AppliedState(
            batch.last_index,
            batch.last_term,
            entries[-1].cluster_ms,
            batch.schema_version,
            before.cluster_id,
            before.group_name,
            batch.level,
        )
        if batch.members:
            self._note_members(batch.members)
        self._on_applied(entries)

    def _note_members(self, rows: Sequence[MemberRow]) -> None:
        self._state.members = {
            member_name(row.node_id): row.url
            for row in rows
            if row.url and row.role in {MemberRole.VOTER, MemberRole.OBSERVER}
        }

    def _on_fault(self, error: BaseException) -> None:
        if self.runner is None:
            return
        if isinstance(error, FileMissing):
            self.stop("the cluster's database was restored")
        elif is_full(error, self.path.parent):
            self._state.fault = f"the disk of {self.path} is full"
            self.stop("")
        else:
            self._is_damaged = may_be_damage(error) or self._has_lost_a_file()
            self.stop(f"its applier has stopped: {str(error).rstrip('.')}")

    def stop(self, needs_copy: str) -> None:
        """Apply nothing more until the database is opened anew, perhaps as a new copy."""
        if (runner := self.runner) is not None:
            runner.stop()
        self.runner, self._state.needs_copy = None, needs_copy
        self._on_stopped()

    # -- what may be wrong -----------------------------------------------------------------------

    def differs(self, why: str) -> None:
        """Have the database replaced, also after a restart, because it is not the cluster's."""
        self.stop(why)
        write_marker(self._group_dir, DivergenceMarker(differs=why))

    @property
    def has_forked(self) -> bool:
        """Whether the database waits to be replaced because the cluster's history has changed."""
        return read_marker(self._group_dir).differs in {RECOVERED, GONE_BACK}

    def tick(self) -> None:
        """Look for lost files, and for workers' reports of damage. Call this once a second."""
        if self.runner is None:
            return
        if self._has_lost_a_file():
            self._on_damage("its database file was deleted or replaced")
        elif time.monotonic() >= self._check_at and is_damage_reported(self._group_dir):
            self._check_at = float("inf")
            self._checking = asyncio.create_task(self._check())

    def _has_lost_a_file(self) -> bool:
        return is_lost(self.path) or file_identities(self.path) != self._files

    async def _check(self) -> None:
        began = time.monotonic()
        try:
            finding = await asyncio.to_thread(check_file, self.path)
        except (sqlite3.Error, ValueError, MemoryError) as error:
            logger.warning("%s could not be checked for damage: %s", self.path, error)
            finding = ""
        finally:
            now = time.monotonic()
            self._check_at = now + max(CHECK_AGAIN_S, 10 * (now - began))
        if finding:
            self._on_damage(f"its database is damaged ({finding})")
        else:
            drop_damage_report(self._group_dir)

    def _on_damage(self, why: str) -> None:
        self._is_damaged = True
        report_damage(self._group_dir)  # After a restart the file is checked again.
        self.stop(why)

    # -- replacing -------------------------------------------------------------------------------

    async def install(self, copy: Path) -> None:
        """Replace the content of the closed database in one transaction, and open it."""
        if self.has_forked:
            await asyncio.to_thread(self._keep_former)
            self._state.applied = replace(self._state.applied, applied_index=0)
        while True:
            try:
                await asyncio.to_thread(self._copy_in, copy)
                break
            except Locked:
                logger.warning(
                    "A copy cannot replace %s: another program keeps its write lock. End that "
                    "program's transaction.",
                    self.path,
                )
            except (sqlite3.Error, UnicodeDecodeError) as error:
                if self._is_damaged or not may_be_damage(error):
                    raise
                self._is_damaged = True
        self._is_damaged = False
        write_marker(self._group_dir, DivergenceMarker())
        drop_damage_report(self._group_dir)
        self.open()

    def _keep_former(self) -> None:
        # A new file also makes workers forget the log indexes that they have seen in this one.
        if kept := set_database_aside(self.path, "former"):
            logger.warning("%s is kept: it may have writes that the cluster has lost.", kept)
        write_marker(self._group_dir, DivergenceMarker())

    def _copy_in(self, copy: Path) -> None:
        # A file that is only empty stays, since workers that started with the replica have it open.
        has_leftovers = is_lost(self.path) and any(file_identities(self.path)[1:])
        if (self._is_damaged or has_leftovers) and (kept := set_database_aside(self.path)):
            logger.warning("The damaged database is kept as %s.", kept)
        source = sqlite3.connect(f"{copy.as_uri()}?immutable=1", uri=True)
        with closing(source), closing(open_database(self.path)) as target:
            copy_into(target, source, LOCK_WAIT_S)


def _log_entry(entry: FeedEntry) -> Entry:
    kind = EntryKind.NOOP if entry.command is None else EntryKind.COMMAND
    return Entry(entry.index, entry.term, kind, entry.cluster_ms, entry.command or b"")
