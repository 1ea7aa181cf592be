"""Takes a node out of service while it is too slow to give its transactions their turns."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.node.context import Part
from raftdjango.node.problems import Kind
from raftdjango.node.tasks import every

if TYPE_CHECKING:
    from raftdjango.node.context import Context
    from raftdjango.node.database.local import LocalDatabase
    from raftdjango.write_lock.fairness import LockFairness

JUDGE_S = 1.0


class Slowness(Part):
    """Sets and ends the problem `SLOW_DISK`, on a member or a replica."""

    def __init__(self, context: Context, database: LocalDatabase, turns: LockFairness) -> None:
        self._context, self._database, self._turns = context, database, turns

    async def run(self) -> None:
        await every(JUDGE_S, self._judge)

    async def close(self) -> None:
        self._turns.forget()
        self._context.problems[Kind.SLOW_DISK] = ""

    def _judge(self) -> None:
        context, database, turns = self._context, self._database, self._turns
        if database.long_entry.index or database.is_locked:
            turns.excuse()
        turns.judge(now := context.now())
        if turns.is_slow and not context.another_serves:  # A slow node is better than none.
            turns.forget()
        if not turns.is_slow:
            context.problems[Kind.SLOW_DISK] = ""
        elif turns.is_late or not context.problems[Kind.SLOW_DISK]:
            context.problems[Kind.SLOW_DISK] = (
                f"it is slow: it {turns.describe(now)}, which keeps its transactions waiting"
            )
