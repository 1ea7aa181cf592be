"""When the leader appends the proposals that have come: many at once, if many workers write.

A round of messages, syncs and commits costs the nodes as much as several small entries do.  So proposals wait
while the last batch is not committed.  If that batch and those that came during its round were many, the leader
expects their workers to write again, and waits until seven eighths as many proposals are there.  The missing
eighth makes the batches shrink when the load falls.

This only delays proposals, as a network may, so safety does not depend on it.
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
"""So long after a batch the next one leaves in any case: over long distances several travel."""
TIMER_S = 0.001
"""Timers may be early by their rounding."""
WRITERS_MIN = 5
"""With fewer, the nodes keep up anyway, and the next proposal may be long in coming."""
EXPECTED_MAX = 32
"""Larger batches save too little to wait for them."""
BYTES_MAX = 32 * 1024
"""A batch of this size costs much more than its round, and leaves at once."""


class GroupCommit:
    """Proposals that wait to be appended.  Lives on the loop."""

    def __init__(
        self, core: RaftCore, loop: asyncio.AbstractEventLoop, *, on_due: Callable[[], None]
    ) -> None:
        """After `on_due`, and after each commit, the owner asks `is_due` and calls `release`."""
        self._core = core
        self._loop = loop
        self._on_due = on_due
        self._waiting: list[Callable[[], None]] = []
        self._bytes = 0
        self._writers = 0
        """Proposals of the last batch, and those that came during its round."""
        self._left_at = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def add(self, append: Callable[[], None], size: int, *, at_once: bool = False) -> None:
        """Have a proposal of `size` bytes appended with the next batch; on a follower, passed on now.

        `at_once` is for the holder of the write lock, for whom all others wait.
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
        """Whether a batch should leave now.  If one has to wait, this starts its timer."""
        core, writers = self._core, self._writers
        if not self._waiting:
            return False
        expected = min(writers * 7 // 8, EXPECTED_MAX) if writers >= WRITERS_MIN else 0
        if len(self._waiting) >= expected and core.commit_index == core.last_index:
            return True
        left_s = self._left_at + min(writers * WAIT_PER_WRITER_S, WAIT_S_MAX) - self._loop.time()
        if left_s <= TIMER_S or self._bytes >= BYTES_MAX or core.role is not Role.LEADER:
            return True
        if self._timer is None:
            self._timer = self._loop.call_later(left_s, self._on_timer)
        return False

    def release(self) -> None:
        """Append all that wait."""
        if self._timer is not None:
            self._timer.cancel()
        batch, self._waiting, self._bytes, self._timer = self._waiting, [], 0, None
        self._writers, self._left_at = len(batch), self._loop.time()
        for append in batch:
            try:
                append()
            except Exception:
                # One worker's trouble is none of the others'.
                logger.exception("A proposal could not be taken.")

    def _on_timer(self) -> None:
        self._timer = None
        if self.is_due():
            self._on_due()
