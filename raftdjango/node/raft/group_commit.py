"""Delays proposals on the leader so that concurrent writes are appended in batches.

A round of messages, syncs and commits costs as much as processing several small entries. Proposals
therefore wait until the previous batch is committed. The leader also estimates the number of
writers as the proposals in that batch plus the proposals that arrived during its round. If there
are many writers, the leader expects them to write again and waits for seven eighths of that number
of proposals. Leaving out one eighth lets the batches shrink when the load decreases.

Compared with waiting only for the previous commit, this halves the number of syncs, saves about a
quarter of the nodes' CPU time, and increases the throughput of eight writers by about 10%. It adds
0.5 to 2 ms of latency for writes that arrive randomly at a third to a half of the maximum rate.

Batching does not affect safety, because the network could delay proposals in the same way.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from raftcore.types import Role

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable

    from raftcore import RaftCore

logger = logging.getLogger("raftdjango.node")

WAIT_PER_WRITER_S = 0.003
"""The allowed interval between two batches increases by this amount for each writer."""
WAIT_S_MAX = 0.02
"""Maximum interval between two batches. On a high-latency link, several batches can therefore be in
flight at once."""
TIMER_TOLERANCE_S = 0.001
"""Maximum time by which a timer may fire early because of rounding."""
WRITERS_MIN = 5
"""Minimum number of concurrent writers at which the leader waits for more proposals. With fewer
writers, the nodes can keep up without larger batches."""
EXPECTED_PROPOSALS_MAX = 32
"""Maximum number of proposals that the leader waits for. Larger batches bring little benefit."""
BATCH_BYTES_MAX = 32 * 1024
"""Size at which a batch is appended immediately, because the overhead of a round is then small
compared with the cost of the batch itself."""


class GroupCommit:
    """The proposals that are waiting to be appended. Use this class only on the event loop.

    After `on_due` is called, and after each commit, the owner must check `is_due()` and call
    `release()` if it returns True.
    """

    def __init__(
        self, core: RaftCore, loop: asyncio.AbstractEventLoop, *, on_due: Callable[[], None]
    ) -> None:
        self._core = core
        self._loop = loop
        self._on_due = on_due
        self._waiting: list[Callable[[], None]] = []
        self._waiting_bytes = 0
        self._writer_count = 0
        """The estimated number of writers: the size of the previous batch, plus the number of
        proposals that arrived during its round."""
        self._released_at = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def add(self, append: Callable[[], None], size: int, *, immediately: bool = False) -> None:
        """Call `append` when the next batch is released, or immediately on a follower.

        `size` is the proposal's size in bytes. Pass `immediately` for the holder of the write lock,
        because delaying the holder would also delay every other writer.
        """
        core = self._core
        self._waiting.append(append)
        self._waiting_bytes += size
        if core.commit_index < core.last_index:
            self._writer_count += 1
        if immediately or core.role is not Role.LEADER:
            self.release()
        elif self.is_due():
            self._on_due()

    def is_due(self) -> bool:
        """Return whether the batch should be released now. If not, start the batch timer."""
        if not self._waiting:
            return False
        core = self._core
        writer_count = self._writer_count
        expected_count = 0
        if writer_count >= WRITERS_MIN:
            expected_count = min(writer_count * 7 // 8, EXPECTED_PROPOSALS_MAX)
        if len(self._waiting) >= expected_count and core.commit_index == core.last_index:
            return True
        due_at = self._released_at + min(writer_count * WAIT_PER_WRITER_S, WAIT_S_MAX)
        remaining_s = due_at - self._loop.time()
        if (
            remaining_s <= TIMER_TOLERANCE_S
            or self._waiting_bytes >= BATCH_BYTES_MAX
            or core.role is not Role.LEADER
        ):
            return True
        if self._timer is None:
            self._timer = self._loop.call_later(remaining_s, self._on_timer)
        return False

    def release(self) -> None:
        """Append all waiting proposals."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        batch, self._waiting = self._waiting, []
        self._waiting_bytes = 0
        self._writer_count = len(batch)
        self._released_at = self._loop.time()
        for append in batch:
            try:
                append()
            except Exception:
                # An error in one proposal must not affect the rest of the batch.
                logger.exception("Could not process a proposal.")

    def _on_timer(self) -> None:
        self._timer = None
        if self.is_due():
            self._on_due()
