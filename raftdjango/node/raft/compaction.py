"""Discards the beginning of the Raft log, in the background.

No copy of the database is made, because the file itself stands for the discarded entries.
An applied entry is kept while one of these needs it:

* This node's database, until it is synced past the entry. SQLite's commits are not synced, because
  the log restores them after a power cut.
* A member that lacks the entry in its own log. The leader knows that, and tells the other nodes
  (`leader_facts.py`). For a member that is down, only so much is kept. If it misses more, it
  fetches a copy of the database when it is back (`node/members/fetching.py`).
* A reader of this node's feed, within a bound (`node/archiving/feed.py`).

Nothing else is lost with the entries. The database has the verdicts, proposal ids, members and
cluster time, and the log's new base has the core's membership.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING

from raftcore.storage.errors import LogNotCompacted
from raftdjango.node.limits import AWAY_MS, LOG_COMPACT_BYTES, LOG_HELD_UP_BYTES, LOG_KEPT_BYTES
from raftdjango.node.raft.loop import monotonic_ms

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine
    from typing import Any

    from raftcore import RaftCore, Status
    from raftcore.effects import Compact
    from raftcore.storage.protocol import LogStore
    from raftdjango.wire.peer_pb2 import MemberFacts

logger = logging.getLogger("raftdjango.node")


class LogCompactor:
    """Compacts one group's log. It is used on the event loop, and syncs in threads."""

    def __init__(
        self,
        core: RaftCore,
        store: LogStore,
        *,
        sync_database: Callable[[], None],
        touch: Callable[[], None],
        on_failure: Callable[[BaseException], None],
        unneeded_by_readers: Callable[[int], int] = lambda index: index,
    ) -> None:
        """Take the callbacks for the database and the core.

        `sync_database` makes all applied entries durable, and is called in a thread. `touch`
        schedules a step, which carries out the core's effects. `unneeded_by_readers(index)` lowers
        an index to what the feed's readers have read.
        """
        self._core = core
        self._store = store
        self._sync_database = sync_database
        self._touch = touch
        self._on_failure = on_failure
        self._unneeded_by_readers = unneeded_by_readers
        self._task: asyncio.Task[None] | None = None
        self._stopped = False
        self._synced_index = store.snapshot.index if store.snapshot is not None else 0
        """The index up to which the core knows the database to be durable."""
        self._unneeded_index = 0
        """No member needs the entries up to this index. A restarted node has to learn it again."""

    def lead(self, status: Status, led_ms: int) -> int:
        """On the leader, compute and return the index up to which no member needs the log.

        `led_ms` is how long this node has been the leader.
        """
        needed = status.commit_index
        for member in status.members:
            silent_ms = led_ms if member.last_contact_ms is None else member.last_contact_ms
            lacks = self._store.bytes_after(member.match_index)
            # For a member that is up, keep all it lacks. Otherwise it might need one copy of the
            # database after another.
            if silent_ms < AWAY_MS or lacks < LOG_KEPT_BYTES:
                needed = min(needed, member.match_index)
        self.hold(needed)
        return needed

    def hold(self, held: int) -> None:
        """Record the leader's report that no member needs the entries up to `held`."""
        self._unneeded_index = max(self._unneeded_index, held)

    def held_up_by(self, facts: MemberFacts) -> list[str]:
        """Return the members for whose sake much of the log is kept, by the leader's `facts`."""
        index = self._core.applied_index
        kept = self._bytes_through(index) - self._bytes_through(min(index, self._unneeded_index))
        if kept < LOG_HELD_UP_BYTES:
            return []
        return [member.id for member in facts.members if member.match_index <= self._unneeded_index]

    def look(self) -> None:
        """Start a compaction if enough can be discarded. Call this periodically: it is cheap."""
        index = self._core.applied_index
        is_idle = self._task is None and not self._stopped
        if (
            is_idle
            and index > self._synced_index
            and self._bytes_through(self._discardable_index(index)) >= LOG_COMPACT_BYTES
        ):
            self._begin(self._sync(index))

    def carry_out(self, effect: Compact) -> None:
        """Delete from the disk the entries that the core has discarded."""
        if not self._stopped:
            self._begin(self._compact(effect))

    def end(self) -> None:
        """Start no further compaction, so that the log keeps all after the applied index."""
        self._stopped = True

    async def stop(self) -> None:
        """Start no further compaction, and wait for the one that is running."""
        self.end()
        if self._task is not None:
            await asyncio.wait([self._task])

    def _discardable_index(self, index: int) -> int:
        # Keep one more entry. A leader needs its term to send the entry after it, and after a
        # restart it knows no term of a discarded entry.
        return min(self._unneeded_by_readers(index), self._unneeded_index - 1)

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
            await asyncio.to_thread(self._sync_database)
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
        self._touch()

    async def _compact(self, effect: Compact) -> None:
        try:
            await asyncio.to_thread(self._store.compact, effect.meta, effect.through)
        except LogNotCompacted as error:
            logger.warning("%s", error)
        except Exception as error:
            self._on_failure(error)
        self._task = None
