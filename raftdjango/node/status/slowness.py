"""Takes a node out of service while it applies entries so slowly that its transactions stall."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from raftdjango.node.context import Component
from raftdjango.node.problems import ProblemKind
from raftdjango.node.tasks import next_tick

if TYPE_CHECKING:
    from raftdjango.node.context import Context
    from raftdjango.node.database.local import LocalDatabase
    from raftdjango.node.write_lock.fairness import LockFairness

CHECK_INTERVAL_S = 1.0


class SlownessMonitor(Component):
    """Sets and clears the problem `SLOW_DISK` on a member or a replica."""

    def __init__(self, context: Context, database: LocalDatabase, fairness: LockFairness) -> None:
        self._context = context
        self._database = database
        self._fairness = fairness

    async def run(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            self._check()
            due_at = next_tick(loop, CHECK_INTERVAL_S)
            await asyncio.sleep(due_at - loop.time())
            self._fairness.on_timer(max(loop.time() - due_at, 0.0), self._context.now())

    async def close(self) -> None:
        self._fairness.reset()
        self._context.problems[ProblemKind.SLOW_DISK] = ""

    def _check(self) -> None:
        context = self._context
        fairness = self._fairness
        if self._database.long_entry.index or self._database.is_locked:
            fairness.reset_delay()
        now = context.now()
        fairness.update_slowness(now)
        # Stay in service if no other machine can serve requests, because a slow site is better
        # than an outage.
        if fairness.is_slow and not context.another_machine_serves:
            fairness.reset()
        if not fairness.is_slow:
            context.problems[ProblemKind.SLOW_DISK] = ""
        elif fairness.is_late or not context.problems[ProblemKind.SLOW_DISK]:
            context.problems[ProblemKind.SLOW_DISK] = (
                f"The node is slow: it applies writes {fairness.lateness_s(now):.1f} s later than "
                "the other nodes, which delays transactions on this machine."
            )
