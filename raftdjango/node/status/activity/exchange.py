"""Exchanges write statistics between this machine and the other members.

As a result, every raftnode can report the last hour's activity for the whole cluster, including
machines that have since failed. A raftnode requests the earlier statistics from the other members
when it starts, so the data survives a rolling restart. No reports are sent while there are no
writes, and a lost report only leaves a gap in the statistics.
"""

from __future__ import annotations

from collections import defaultdict, deque
from dataclasses import dataclass, field
from heapq import nlargest
from typing import TYPE_CHECKING, Any

from raftdjango.formats.entries import member_name
from raftdjango.formats.wire.peer_pb2 import Activity
from raftdjango.node.context import Component
from raftdjango.node.link.calls import GetActivity
from raftdjango.node.raft.ticker import TICK_INTERVAL_S
from raftdjango.node.status.activity.last_hour import ActivityWindow
from raftdjango.node.status.activity.meter import NAME_LENGTH_MAX, WAITS, Meter, Tallies, Tally

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from raftdjango.formats.wire.status import LoadStatus, Status
    from raftdjango.node.context import Handlers
    from raftdjango.node.raft.state import GroupState
    from raftdjango.node.write_lock.node import Locks

REPORT_INTERVAL_S = 1.0
LONG_LOCK_THRESHOLD_S = 0.1
"""An early report is sent when a lock has been held or awaited for this long, and again when the
hold or wait ends."""
REPORT_AGE_S_MAX = 2.5
"""Time without a report after which a machine's lock holder and waiters are no longer shown."""
BACKFILL_REQUESTS = 3
"""Number of initial reports that request earlier statistics. A single request is not enough,
because the streams to the other members do not all open at the same time."""
BACKFILL_MARGIN_S = 1.0
"""A member sends its earlier statistics only if the period they cover exceeds the requester's
period by this margin."""

PERIOD_S = 30
STEP_S = 5
LONG_WAIT_S = 3.0
SLOW_STEPS_MIN = 3
"""Number of steps whose mean wait must be long. The backlog of a short stall is gone sooner."""
HOLDERS_MAX = 5


class ActivityExchange(Component):
    """Collects the write statistics of one group from all machines.

    When the group is reopened, pass the old instance as `previous` to carry over its statistics.
    """

    def __init__(self, state: GroupState, locks: Locks, previous: ActivityExchange | None) -> None:
        self._state = state
        self._locks = locks
        self.meter = Meter(state.now)
        self._load = RecentLoad(state.now)
        self.expected_wait_s = 0.0
        """How long a new transaction would wait for the write lock, as of the last report."""
        self._last_hour: ActivityWindow = (
            previous._last_hour if previous else ActivityWindow(state.now)
        )
        self._last_election_term: int = previous._last_election_term if previous else state.term
        if previous is not None:
            self.meter.totals = previous.meter.totals
        self._reported_at = state.now()
        self._long_running_tokens: set[bytes] = set()
        self._last_report_had_locks = False
        self._has_had_leader = False
        self._backfill_requests_left = BACKFILL_REQUESTS

    def handlers(self) -> Handlers:
        return {Activity: self.receive, GetActivity: self._handle_get_activity}

    async def run(self) -> None:
        await self._state.ticker.run(self.tick)

    def has_work(self) -> bool:
        must_report = self._backfill_requests_left > 0 or self._last_report_had_locks
        return must_report or self.expected_wait_s > 0

    def status(self) -> Status:
        return {"counts": self.meter.totals.to_json(), "load": self._load.to_json()}

    def on_leader(self) -> None:
        """Record the loss of the leader, or count an election if a new term has a leader."""
        state = self._state
        if state.leader is None:
            # Every node starts without a leader, so do not record that as an outage.
            if self._has_had_leader:
                self._last_hour.add_leaderless()
            return
        self._has_had_leader = True
        if state.term > self._last_election_term:
            self._last_election_term = state.term
            self.meter.totals.elections += 1

    def tick(self) -> None:
        """Send a report if one is due, and record whether the node is without a leader."""
        state = self._state
        now = state.now()
        self.meter.sweep(self._locks)
        long_running_tokens = self.meter.long_running(LONG_LOCK_THRESHOLD_S)
        is_due = now - self._reported_at >= REPORT_INTERVAL_S - TICK_INTERVAL_S / 2
        if is_due or long_running_tokens != self._long_running_tokens:
            self._reported_at = now
            self._long_running_tokens = long_running_tokens
            self._send_report()
        if state.leaderless_since is not None and (self._has_had_leader or state.is_read_only):
            self._last_hour.add_leaderless()

    def record_lags(self, status: Status) -> None:
        """Record the largest replication lag among the members."""
        lags = [row["lag"] for row in status["members"] if row["lag"] is not None]
        if lags:
            self._last_hour.add_lag(max(lags))

    def _send_report(self) -> None:
        activity = self.meter.take_report()
        if self._backfill_requests_left and self._state.has_caught_up:
            self._backfill_requests_left -= 1
            activity.past_threshold_s = self._last_hour.covered_s + BACKFILL_MARGIN_S
        # An empty report is only needed to signal that the previously reported locks have ended.
        if activity.ByteSize() or self._last_report_had_locks:
            self._last_report_had_locks = bool(activity.locking)
            self._last_hour.add(activity)
            self._load.add(activity)
            self._state.send_to_all(activity)
        reports = self._state.peers.recent(Activity, REPORT_AGE_S_MAX).values()
        self.expected_wait_s = self._load.expected_wait_s([activity, *reports])

    def receive(self, sender: str, activity: Activity) -> None:
        """Handle another member's report, or its response to a request for earlier statistics."""
        if activity.HasField("past"):
            self._last_hour.backfill(activity.past)
            return
        self._last_hour.add(activity)
        self._load.add(activity)
        if 0 < activity.past_threshold_s < self._last_hour.covered_s:
            self._state.transport.send(sender, Activity(past=self._last_hour.to_message()))

    async def _handle_get_activity(self, call: GetActivity, caller: object) -> dict[str, Any]:
        return self.to_json()

    def to_json(self) -> dict[str, Any]:
        """Return the statistics in the JSON format that `ops/health/activity.py` reads."""
        state = self._state
        reports = {
            member_name(member): (state.peers[member].age_s(Activity), activity)
            for member, activity in state.peers.recent(Activity, REPORT_AGE_S_MAX).items()
        }
        reports[state.machine] = 0.0, self.meter.current_locks()
        return self._last_hour.to_json() | {
            "node": state.machine,
            "locking": [
                _lock_to_json(lock, node, age_s)
                for node, (age_s, activity) in reports.items()
                for lock in activity.locking
                if lock.state in Activity.Locking.State.values()
            ],
            "unnamed_waiters": sum(activity.unnamed_waiters for _, activity in reports.values()),
        }


def _lock_to_json(lock: Activity.Locking, node: str, report_age_s: float) -> dict[str, Any]:
    return {
        "node": node,
        "caller": lock.caller,
        "process": lock.process,
        "state": Activity.Locking.State.Name(lock.state).lower(),
        "seconds": lock.seconds + report_age_s,
    }


@dataclass(slots=True)
class _Step:
    started_at: float
    rejected_requests: int = 0
    wait_count: int = 0
    waited_s: float = 0.0
    callers: Tallies = field(default_factory=Tallies)


class RecentLoad:
    """The use of one database's write lock during the last `PERIOD_S` seconds.

    A web server that rejects requests is proof of overload. Long waits for the write lock reveal it
    earlier, and also in workers and other web servers, which reject nothing.
    """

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
