"""Lets pages continue while the members apply a migration (see docs/internals/read-index.md).

This module makes three decisions:

1. A read may skip the unapplied entries if none of them is a write that may have returned. Only
   this rule affects what a read sees, and it depends on nothing but the log.
2. The write lock stays with a long migration until every member in service has applied it. A later
   write would otherwise make the reads on the slower members wait.
3. A member that is much slower than the first member leaves service, so that writes can resume.

Every member tracks the migrations in its own log, so a new leader continues where the old leader
has stopped. The members learn of each other's progress from their ordinary reports.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftcore.types import EntryKind
from raftdjango.formats.entries import member_name
from raftdjango.formats.entries.outline import Effect, effect_of
from raftdjango.formats.wire.lock_limits import LONG_MIGRATION_S
from raftdjango.formats.wire.peer_pb2 import MemberReport
from raftdjango.node.database.long_entry import LONG_ENTRY_THRESHOLD_S
from raftdjango.node.problems import Blocks, ProblemKind
from raftdjango.node.raft.state import REPORT_AGE_S_MAX

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftcore.types import Entry
    from raftdjango.node.raft.state import GroupState

ALLOWANCE_S_MIN = 5.0
"""A member may take half as long again as the first member, but at least this much longer."""
NOTICE_S = 5.0
"""Time for the load balancers to notice that a late member has left service."""
_IN_SERVICE_CODES = ("", ProblemKind.NO_LEADER.code)
"""The reasons for not being ready that a serving member may have. An election affects everybody."""


@dataclass(slots=True)
class _Migration:
    """An entry that `migrate` has proposed. Times are in seconds on the monotonic clock."""

    index: int
    received_at: float
    due_at: float = math.inf
    """The time by which a member must have applied the entry in order to stay in service."""

    def record_applied(self, now: float) -> None:
        """Record that some member has applied the entry."""
        allowance_s = max((now - self.received_at) / 2, ALLOWANCE_S_MIN)
        self.due_at = min(self.due_at, now + allowance_s)


class Migrations:
    """Tracks the migrations and the writes in a member's log. Use it only on the event loop."""

    def __init__(self, state: GroupState) -> None:
        self._state = state
        self._last_index = state.core.last_index
        self._unknown_index = self._last_index
        """The entries up to this index predate the opening of the log, and may be writes."""
        self._write_indexes: deque[int] = deque()
        """The unapplied entries whose callers may have returned."""
        self._unapplied: deque[_Migration] = deque()
        self._holder: _Migration | None = None
        """The latest migration, for as long as it keeps the write lock."""

    # -- Events ---------------------------------------------------------------------------------

    def on_append(self, index: int, command: bytes) -> None:
        """Record a proposal that this leader has appended, before it admits the next proposal."""
        if index > self._last_index:  # A repeated proposal keeps its earlier index.
            self._record(index, effect_of(command))

    def on_persist(self, entries: Sequence[Entry]) -> None:
        """Record entries that are about to be written to the log, and may replace other entries."""
        if entries and entries[0].index <= self._last_index:
            self._truncate(entries[0].index)
        for entry in entries:
            is_command = entry.kind is EntryKind.COMMAND
            self._record(entry.index, effect_of(entry.data) if is_command else Effect.HOUSEKEEPING)

    def _record(self, index: int, effect: Effect) -> None:
        self._last_index = index
        if effect is Effect.WRITE:
            self._write_indexes.append(index)
        elif effect is Effect.MIGRATION:
            self._holder = _Migration(index, self._state.now())
            self._unapplied.append(self._holder)

    def _truncate(self, first_index: int) -> None:
        self._unknown_index = min(self._unknown_index, first_index - 1)
        while self._write_indexes and self._write_indexes[-1] >= first_index:
            self._write_indexes.pop()
        while self._unapplied and self._unapplied[-1].index >= first_index:
            self._unapplied.pop()
            self._holder = self._unapplied[-1] if self._unapplied else None

    def on_applied(self) -> bool:
        """Forget the applied entries, and return whether other members may be waiting for them."""
        applied_index = self._state.applied_index
        while self._write_indexes and self._write_indexes[0] <= applied_index:
            self._write_indexes.popleft()
        is_awaited = False
        while self._unapplied and self._unapplied[0].index <= applied_index:
            migration = self._unapplied.popleft()
            now = self._state.now()
            migration.record_applied(now)
            duration_s = now - migration.received_at
            is_awaited |= duration_s >= LONG_MIGRATION_S / 2  # The leader may have taken longer.
            if migration is self._holder and duration_s < LONG_MIGRATION_S:
                self._holder = None
        return is_awaited

    def on_report(self, report: MemberReport) -> None:
        """Record how far another member has applied the log."""
        for migration in self._unapplied:
            if migration.index <= report.applied_index:
                migration.record_applied(self._state.now())

    # -- Decisions ------------------------------------------------------------------------------

    def may_skip_to(self, index: int) -> bool:
        """Return whether a read may skip the unapplied entries up to `index`.

        These entries must be committed and durable, so that `on_persist` has seen all of them.
        """
        has_write = bool(self._write_indexes) and self._write_indexes[0] <= index
        return not has_write and self._state.applied_index >= self._unknown_index

    def awaited_machines(self) -> list[str]:
        """Return the machines for which the latest migration keeps the write lock."""
        migration = self._holder
        if migration is None:
            return []
        state = self._state
        members = [m for m in state.core.membership.members if self._is_awaited(m, migration)]
        is_applied_somewhere = migration.due_at < math.inf
        if state.now() >= migration.due_at + NOTICE_S or (is_applied_somewhere and not members):
            self._holder = None
            return []
        return sorted(map(member_name, members))

    def _is_awaited(self, member: str, migration: _Migration) -> bool:
        state = self._state
        if member == state.node_id:
            if state.applied_index >= migration.index:
                return False
            problem = state.problems.first(Blocks.READINESS)
            return problem is None or problem.kind in {ProblemKind.NO_LEADER, ProblemKind.BEHIND}
        peer = state.peers[member]
        report = peer.last(MemberReport, REPORT_AGE_S_MAX)
        if report is None or peer.gone_at is not None or report.applied_index >= migration.index:
            return False
        has_just_left = report.reason_code == ProblemKind.BEHIND.code and report.state_s < NOTICE_S
        return has_just_left or report.reason_code in _IN_SERVICE_CODES

    def describe_delay(self) -> str:
        """Return the reason why a migration takes this member out of service, or ""."""
        if not self._unapplied:
            return ""
        migration = self._unapplied[0]
        now = self._state.now()
        do_reads_wait = (
            bool(self._write_indexes) and now - migration.received_at >= LONG_ENTRY_THRESHOLD_S
        )
        if (do_reads_wait or now >= migration.due_at) and self._is_served_elsewhere(migration):
            return (
                f"The node is still applying the migration at index {migration.index}, which "
                "another member has finished."
            )
        return ""

    def _is_served_elsewhere(self, migration: _Migration) -> bool:
        return any(
            report.applied_index >= migration.index and report.reason_code in _IN_SERVICE_CODES
            for report in self._state.peers.recent(MemberReport, REPORT_AGE_S_MAX).values()
        )
