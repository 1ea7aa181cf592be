"""Discards the beginning of the Raft log, in the background.

No copy of the database is made, because the file itself stands for the discarded entries.
An applied entry is kept while one of these needs it:

* This node's database, until it is synced past the entry. SQLite's commits are not synced, because
  the log restores them after a power cut.
* A member that lacks the entry in its own log. The leader knows that, and tells the other nodes
  (`leader_info.py`). For a member that is down, only so much is kept. If it misses more, it
  fetches a copy of the database when it is back (`node/members/plans.py`).
* The archive, within a bound (`node/archiving/feed.py`).

Nothing else is lost with the entries. The database has the verdicts, proposal ids, members and
cluster time, and the log's new base has the core's membership.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from typing import TYPE_CHECKING

from raftcore.storage.errors import LogNotCompacted
from raftdjango.entries import MemberRole
from raftdjango.fileio.durable import sync_database
from raftdjango.node.context import Part
from raftdjango.node.guards.history import save_history
from raftdjango.node.limits import (
    ABSENCE_DATABASE_BYTES,
    ABSENCE_MS,
    LOG_COMPACT_BYTES,
    LOG_HELD_UP_BYTES,
    LOG_KEPT_BYTES,
)
from raftdjango.node.raft.loop import monotonic_ms
from raftdjango.node.tasks import offload, run_periodically

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine
    from typing import Any

    from raftcore import Status
    from raftcore.effects import Compact
    from raftdjango.node.raft.loop import RaftLoop
    from raftdjango.node.raft.state import GroupState
    from raftdjango.wire.peer_pb2 import MemberInfo

logger = logging.getLogger("raftdjango.node")


COMPACTION_LEVEL = 2
"""Below this level, members may be unable to receive copies, so no log is compacted."""


class LogCompactor(Part):
    """Compacts one group's log. It is used on the event loop, and syncs in threads."""

    def __init__(
        self, state: GroupState, raft_loop: RaftLoop, *, on_failure: Callable[[BaseException], None]
    ) -> None:
        self._state, self._raft_loop, self._on_failure = state, raft_loop, on_failure
        self._core, self._store = state.core, (store := state.opened.store)
        self.unneeded_by_feed: Callable[[int], int] = lambda index: index
        """Lowers an index to what the archive has read."""
        self._task: asyncio.Task[None] | None = None
        self._synced_index = store.snapshot.index if store.snapshot is not None else 0
        """The index up to which the core knows the database to be durable."""
        self._unneeded_index = 0
        """No member needs the entries up to this index. A restarted node has to learn it again."""

    def lead(self, status: Status, led_ms: int) -> int:
        """On the leader, compute and return the index up to which no member needs the log.

        `led_ms` is how long this node has been the leader.
        """
        state, needed, away_ms = self._state, status.commit_index, ABSENCE_MS
        with suppress(OSError):
            away_ms += ABSENCE_MS * state.database.stat().st_size // ABSENCE_DATABASE_BYTES
        for member in status.members:
            if (silent_ms := member.last_contact_ms) is None:
                known_s = state.now() - state.peers[member.id].known_since
                silent_ms = min(led_ms, round(1000 * known_s))
            lacks = self._store.bytes_after(member.match_index)
            # For a member that is up, keep all it lacks. Otherwise it might need one copy of the
            # database after another.
            if silent_ms < away_ms or lacks < LOG_KEPT_BYTES:
                needed = min(needed, member.match_index)
        # A machine begins its download as soon as it is admitted, but Raft tracks it only once it
        # is a learner. Without the entries in between, it would need a second snapshot.
        if self._has_untracked_member(status):
            written_since_admission = self._store.bytes_after(state.roster.rows_index)
            if written_since_admission < LOG_KEPT_BYTES:
                needed = min(needed, self._unneeded_index)
        self.hold(needed)
        return needed

    def _has_untracked_member(self, status: Status) -> bool:
        """Return whether a machine has been admitted, but is not yet in Raft's membership."""
        return any(
            row.role in {MemberRole.VOTER, MemberRole.OBSERVER}
            and row.node_id not in status.membership.members
            for row in self._state.roster.rows.values()
        )

    def hold(self, held: int) -> None:
        """Record the leader's report that no member needs the entries up to `held`."""
        self._unneeded_index = max(self._unneeded_index, held)

    def held_up_by(self, facts: MemberInfo) -> list[str]:
        """Return the members for whose sake much of the log is kept, by the leader's `facts`."""
        index = self._core.applied_index
        kept = self._bytes_through(index) - self._bytes_through(min(index, self._unneeded_index))
        if kept < LOG_HELD_UP_BYTES:
            return []
        return [member.id for member in facts.members if member.match_index <= self._unneeded_index]

    async def run(self) -> None:
        await run_periodically(1.0, self._look)

    async def close(self) -> None:
        """Wait for the compaction that is running."""
        if self._task is not None:
            await asyncio.wait([self._task])

    def carry_out(self, effect: Compact) -> None:
        """Delete from the disk the entries that the core has discarded."""
        if self._may_compact:
            self._begin(self._compact(effect))

    @property
    def _may_compact(self) -> bool:
        # A copy that this node fetches may be as old as the applied index. The log must keep all
        # later entries then.
        state = self._state
        return state.format_version >= COMPACTION_LEVEL and not (
            state.snapshot_needed or state.tasks.is_closed
        )

    def _look(self) -> None:
        index = self._core.applied_index
        if (
            self._task is None
            and self._may_compact
            and index > self._synced_index
            and self._bytes_through(self._discardable_index(index)) >= LOG_COMPACT_BYTES
        ):
            self._begin(self._sync(index))

    def _discardable_index(self, index: int) -> int:
        # Keep one more entry. A leader needs its term to send the entry after it, and after a
        # restart it knows no term of a discarded entry.
        return min(self.unneeded_by_feed(index), self._unneeded_index - 1)

    def _bytes_through(self, through: int) -> int:
        first = self._store.first_index
        if through < first:
            return 0
        return self._store.bytes_after(first - 1) - self._store.bytes_after(through)

    def _begin(self, work: Coroutine[Any, Any, None]) -> None:
        self._task = asyncio.get_running_loop().create_task(work)

    async def _sync(self, index: int) -> None:
        """Sync the database up to `index`, then tell the core, which answers with `Compact`."""
        try:
            await offload(sync_database, self._state.database)
        except OSError as error:
            logger.warning(
                "The raftnode cannot sync the database to disk, so it keeps the whole log. Check "
                "the disk: %s",
                error,
            )
            self._task = None
            return
        meta = self._core.snapshot_meta(index)
        assert meta is not None, "a newer snapshot than any that was begun here"
        self._core.snapshot_taken(meta, monotonic_ms(), through=self._discardable_index(index))
        self._synced_index = index
        self._raft_loop.touch()

    async def _compact(self, effect: Compact) -> None:
        state = self._state
        try:
            with suppress(OSError):  # A full disk needs the compaction more than the terms.
                await offload(save_history, state.directory, state.history.SerializeToString())
            await offload(self._store.compact, effect.meta, effect.through)
        except LogNotCompacted as error:
            logger.warning("%s", error)
        except Exception as error:
            self._on_failure(error)
        self._task = None
