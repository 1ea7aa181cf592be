"""Lets the beginning of the log go, beside all other work.

No copy of the database is made: the file itself stands for the entries before.  Two may still need
an entry.  One is this node's own database, until it is synced behind it: SQLite's commits are not,
since after a power cut the log replays what was lost.  The other is a member that does not have it in
its own log; the leader knows, and tells (`leader_facts`).  For one that is away much is kept, but not
without end: when it is back it takes a copy of the database (`copies`).

What else the log once told is in the database, and with that in force: verdicts and proposal ids,
members, cluster time; the core's membership goes into the log's new base.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING

from raftcore.storage.errors import LogNotCompacted
from raftdjango.node.limits import AWAY_MS, LOG_GOES_BYTES, LOG_HELD_UP_BYTES, LOG_KEPT_BYTES
from raftdjango.node.raft.loop import monotonic_ms

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine
    from typing import Any

    from raftcore import RaftCore, Status
    from raftcore.effects import Compact
    from raftcore.storage.protocol import LogStore
    from raftdjango.wire.peer_pb2 import MemberFacts

logger = logging.getLogger("raftdjango.node")


class Compaction:
    """Of one group's log.  Lives on the loop; what waits for the disk runs in threads."""

    def __init__(
        self,
        core: RaftCore,
        store: LogStore,
        *,
        sync_database: Callable[[], None],
        touch: Callable[[], None],
        on_failure: Callable[[BaseException], None],
    ) -> None:
        """`sync_database` makes durable what the database shows; called in a thread.

        `touch` has the core's effects carried out.
        """
        self._core = core
        self._store = store
        self._sync_database = sync_database
        self._touch = touch
        self._on_failure = on_failure
        self._task: asyncio.Task[None] | None = None
        self._stopped = False
        self._covered = store.snapshot.index if store.snapshot is not None else 0
        """The core knows the database to be durable up to here."""
        self._held = 0
        """No member needs entries up to here any more; learnt anew after a start."""

    def lead(self, status: Status, led_ms: int) -> int:
        """As the leader for so long, find out up to where no member needs the log; tell that to all."""
        needed = status.commit_index
        for member in status.members:
            silent_ms = led_ms if member.last_contact_ms is None else member.last_contact_ms
            lacks = self._store.bytes_after(member.match_index)
            # One that is there gets what it lacks, or it might need one copy after the other.
            if silent_ms < AWAY_MS or lacks < LOG_KEPT_BYTES:
                needed = min(needed, member.match_index)
        self.hold(needed)
        return needed

    def hold(self, held: int) -> None:
        """A leader has said so."""
        self._held = max(self._held, held)

    def held_up_by(self, told: MemberFacts) -> list[str]:
        """Members for which much of the log is kept; `told` is the leader's word on all."""
        index = self._core.applied_index
        kept = self._bytes_through(index) - self._bytes_through(self._through(index))
        if kept < LOG_HELD_UP_BYTES:
            return []
        return [member.id for member in told.members if member.match_index <= self._held]

    def look(self) -> None:
        """Begin if it is worth it; called now and then, cheap when it is not."""
        index = self._core.applied_index
        is_idle = self._task is None and not self._stopped
        if (
            is_idle
            and index > self._covered
            and self._bytes_through(self._through(index)) >= LOG_GOES_BYTES
        ):
            self._begin(self._sync(index))

    def carry_out(self, effect: Compact) -> None:
        """The core has let go of entries."""
        if not self._stopped:
            self._begin(self._compact(effect))

    def end(self) -> None:
        """Begin nothing more: the log keeps all behind the present applied index."""
        self._stopped = True

    async def stop(self) -> None:
        """End, and wait for what is under way."""
        self.end()
        if self._task is not None:
            await asyncio.wait([self._task])

    def _through(self, index: int) -> int:
        # One less than that: to send the entry behind it, a leader must know the term of this one,
        # and after a restart it knows no term of what is gone.
        return min(index, self._held - 1)

    def _bytes_through(self, through: int) -> int:
        first = self._store.first_index
        if through < first:
            return 0
        return self._store.bytes_after(first - 1) - self._store.bytes_after(through)

    def _begin(self, work: Coroutine[Any, Any, None]) -> None:
        self._task = asyncio.get_running_loop().create_task(work)

    async def _sync(self, index: int) -> None:
        """Make the database durable up to `index`.  Then the core forgets, and says what."""
        try:
            await asyncio.to_thread(self._sync_database)
        except OSError as error:
            logger.warning(
                "The raftnode cannot sync the database to disk, so it keeps the whole log. Check the disk: %s",
                error,
            )
            self._task = None
            return
        meta = self._core.snapshot_meta(index)
        assert meta is not None, "a newer snapshot than any that was begun here"
        self._core.snapshot_taken(meta, monotonic_ms(), through=self._through(index))
        self._covered = index
        self._touch()

    async def _compact(self, effect: Compact) -> None:
        try:
            await asyncio.to_thread(self._store.compact, effect.meta, effect.through)
        except LogNotCompacted as error:
            logger.warning("%s", error)
        except Exception as error:
            self._on_failure(error)
        self._task = None
