"""Delays proposals on the leader, so that it appends many at once when many workers write.

A round of messages, syncs and commits costs the nodes as much as several small entries do. So
proposals wait until the previous batch is committed. The leader also estimates the number of
writers: the proposals of that batch plus those that arrived during its round. If there are many, it
expects them to write again, and waits for seven eighths as many proposals. The missing eighth makes
the batches shrink when the load falls.

Compared with waiting only for the previous commit, this halves the syncs, saves about a quarter of
the nodes' processor time, and gives eight writers about a tenth more rows per second. Writers that
arrive at random, at a third to half of the full rate, wait 0.5 to 2 ms longer.

Safety does not depend on any of this, because a network may delay proposals as well.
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

WAIT_PER_WRITER_S, WAIT_S_MAX = 0.003, 0.02
"""The longest time between two batches. Over long distances several are then in flight at once."""
TIMER_S = 0.001
"""By how much a timer may fire early because of rounding."""
WRITERS_MIN = 5
"""The leader does not wait for fewer writers, since the nodes keep up with them anyway."""
EXPECTED_MAX = 32
"""The most proposals that the leader waits for. Larger batches save too little."""
BYTES_MAX = 32 * 1024
"""A batch of this size is appended at once, because it costs much more than its round does."""


class GroupCommit:
    """The proposals that wait to be appended. It is used on the event loop only."""

    def __init__(
        self, core: RaftCore, loop: asyncio.AbstractEventLoop, *, on_due: Callable[[], None]
    ) -> None:
        """After `on_due` and after each commit, the owner must call `release` if `is_due()`."""
        self._core = core
        self._loop = loop
        self._on_due = on_due
        self._waiting: list[Callable[[], None]] = []
        self._bytes = 0
        self._writers = 0
        """The number of proposals in the previous batch, plus those that came during its round."""
        self._released_at = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def add(self, append: Callable[[], None], size: int, *, at_once: bool = False) -> None:
        """Call `append` when the next batch is released. On a follower, that is at once.

        `size` is the proposal's size in bytes. `at_once` is for the holder of the write lock,
        because all other writers are waiting for it.
        """
        core = self._core
        self._waiting.append(append)
        self._bytes += size
        self._writers += core.commit_index < core.last_index
        if at_once or core.role is not Role.LEADER:
            self.release()
        elif self.is_due():
            self._on_due()

    def is_due(self) -> bool:
        """Return whether to release the batch now. If it has to wait, start its timer."""
        core, writers = self._core, self._writers
        if not self._waiting:
            return False
        expected = min(writers * 7 // 8, EXPECTED_MAX) if writers >= WRITERS_MIN else 0
        if len(self._waiting) >= expected and core.commit_index == core.last_index:
            return True
        left_s = (
            self._released_at + min(writers * WAIT_PER_WRITER_S, WAIT_S_MAX) - self._loop.time()
        )
        if left_s <= TIMER_S or self._bytes >= BYTES_MAX or core.role is not Role.LEADER:
            return True
        if self._timer is None:
            self._timer = self._loop.call_later(left_s, self._on_timer)
        return False

    def release(self) -> None:
        """Append all waiting proposals."""
        if self._timer is not None:
            self._timer.cancel()
        batch, self._waiting, self._bytes, self._timer = self._waiting, [], 0, None
        self._writers, self._released_at = len(batch), self._loop.time()
        for append in batch:
            try:
                append()
            except Exception:
                # One failing proposal must not affect the others.
                logger.exception("A proposal could not be taken.")

    def _on_timer(self) -> None:
        self._timer = None
        if self.is_due():
            self._on_due()
