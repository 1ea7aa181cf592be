"""Determines from all machines' recent reports whether a database is overloaded.

A web server that rejects requests is proof of overload. Long waits for the write lock reveal it
earlier, and also in workers and other web servers, which reject nothing.
"""

from __future__ import annotations

from collections import defaultdict, deque
from dataclasses import dataclass, field
from heapq import nlargest
from typing import TYPE_CHECKING

from raftdjango.node.status.activity.meter import NAME_LENGTH_MAX, WAITS, Tallies, Tally

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from raftdjango.formats.wire.peer_pb2 import Activity
    from raftdjango.formats.wire.status import LoadStatus

PERIOD_S = 30
STEP_S = 5
LONG_WAIT_S = 3.0
SLOW_STEPS_MIN = 3
"""Number of steps whose mean wait must be long. The backlog of a short stall is gone sooner."""
HOLDERS_MAX = 5


@dataclass(slots=True)
class _Step:
    started_at: float
    rejected_requests: int = 0
    wait_count: int = 0
    waited_s: float = 0.0
    callers: Tallies = field(default_factory=Tallies)


class RecentLoad:
    """The use of one database's write lock during the last `PERIOD_S` seconds."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._steps: deque[_Step] = deque(maxlen=PERIOD_S // STEP_S + 1)

    def add(self, activity: Activity) -> None:
        """Add one machine's report."""
        now = self._now()
        if not self._steps or now - self._steps[-1].started_at >= STEP_S:
            self._steps.append(_Step(now))
        step = self._steps[-1]
        step.rejected_requests += activity.rejected_requests
        step.wait_count += activity.lock_waits.count
        step.waited_s += activity.lock_waits.total_s
        for caller in activity.callers:
            if caller.holds:
                step.callers[caller.name[:NAME_LENGTH_MAX]].add(caller)

    def expected_wait_s(self, reports: Collection[Activity]) -> float:
        """Return how long the waiters in all machines' reports will probably hold the lock."""
        names = [
            lock.caller for report in reports for lock in report.locking if lock.state == WAITS
        ]
        if not names:
            return 0.0
        tallies = _sum_callers(self._recent_steps())
        mean_hold_s = sum(_usual_hold_s(tallies[name]) for name in names) / len(names)
        return mean_hold_s * (len(names) + sum(report.unnamed_waiters for report in reports))

    def _recent_steps(self) -> list[_Step]:
        now = self._now()
        return [step for step in self._steps if now - step.started_at <= PERIOD_S]

    def to_json(self) -> LoadStatus:
        """Return the `load` section of the status."""
        steps = self._recent_steps()
        rejected_requests = sum(step.rejected_requests for step in steps)
        wait_count = sum(step.wait_count for step in steps)
        slow_steps = sum(step.waited_s > LONG_WAIT_S * step.wait_count for step in steps)
        return {
            "overloaded": bool(rejected_requests) or slow_steps >= SLOW_STEPS_MIN,
            "rejected_requests": rejected_requests,
            "lock_wait_s": round(sum(step.waited_s for step in steps) / max(wait_count, 1), 3),
            "lock_held_s": _top_holders(steps),
        }


def _sum_callers(steps: list[_Step]) -> defaultdict[str, Tally]:
    totals: defaultdict[str, Tally] = defaultdict(Tally)
    for step in steps:
        for name, tally in step.callers.items():
            totals[name].add(tally)
    return totals


def _usual_hold_s(tally: Tally) -> float:
    """Return a caller's mean hold time without its longest hold, which may have been a stall."""
    return max(tally.held_s - tally.longest_s, 0) / max(tally.holds - 1, 1)


def _top_holders(steps: list[_Step]) -> dict[str, float]:
    top = nlargest(HOLDERS_MAX, _sum_callers(steps).items(), key=lambda item: item[1].held_s)
    return {name: round(tally.held_s, 3) for name, tally in top}
