"""Aggregates the last hour's write statistics from all machines in a bounded amount of memory.

Each report is attributed to the time of its arrival, so the machines' clocks do not need to be
synchronized.
"""

from __future__ import annotations

from collections import defaultdict, deque
from dataclasses import dataclass, field
from heapq import nlargest
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from raftdjango.formats.wire.peer_pb2 import Activity
from raftdjango.node.status.activity.meter import NAME_LENGTH_MAX, Tallies, Tally

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

HOUR_S = 3600
STEP_S = 10
"""The time interval that one point in a chart represents."""
CALLERS_STEP_S = 300
"""The time interval in which per-caller statistics are aggregated and expired."""
CALLERS_SHOWN = 10
"""Number of top callers that are reported for each measure in `_RANKINGS`."""
_RANKINGS: tuple[Callable[[Tally], float], ...] = (
    lambda tally: tally.longest_s,
    lambda tally: tally.held_s,
    lambda tally: tally.events.total(),
    lambda tally: sum(tally.idle_lines.values()),
)

T = TypeVar("T")


@dataclass(slots=True)
class _DurationSummary:
    count: int = 0
    total_s: float = 0.0
    longest_s: float = 0.0

    def add(self, durations: Activity.Durations) -> None:
        self.count += durations.count
        self.total_s += durations.total_s
        self.longest_s = max(self.longest_s, durations.longest_s)

    def to_message(self) -> Activity.Durations:
        return Activity.Durations(count=self.count, total_s=self.total_s, longest_s=self.longest_s)

    def in_microseconds(self) -> tuple[int, int] | tuple[None, None]:
        """Return the mean and maximum durations in whole microseconds.

        Integers are used because they are ten times faster than floats to encode as JSON.
        """
        if not self.count:
            return None, None
        return int(1e6 * self.total_s / self.count), int(1e6 * self.longest_s)


@dataclass(slots=True)
class _ChartPoint:
    commits: _DurationSummary = field(default_factory=_DurationSummary)
    lock_waits: _DurationSummary = field(default_factory=_DurationSummary)
    lag: int | None = None
    is_leaderless: bool = False

    @classmethod
    def from_message(cls, message: Activity.Past.Point) -> _ChartPoint:
        lag = message.lag if message.HasField("lag") else None
        point = cls(lag=lag, is_leaderless=message.is_leaderless)
        point.commits.add(message.commits)
        point.lock_waits.add(message.lock_waits)
        return point


class _TimeSeries(Generic[T]):
    """One value for each time interval in the last hour. The last interval is still in progress."""

    def __init__(self, step_s: int, factory: Callable[[], T], now: float) -> None:
        self._step_s = step_s
        self._factory = factory
        self._size = HOUR_S // step_s
        self.values = deque([factory()], maxlen=self._size)
        self.last_started_at = now

    def replace(self, values: Iterable[T], last_started_at: float) -> None:
        """Replace the series with values from another node. `values` must not be empty."""
        self.values = deque(values, maxlen=self._size)
        self.last_started_at = last_started_at

    def advance(self, now: float) -> T:
        """Advance the series to the given time, and return the value of the current interval."""
        steps = int((now - self.last_started_at) // self._step_s)
        self.last_started_at += steps * self._step_s
        self.values.extend(self._factory() for _ in range(min(steps, self._size)))
        return self.values[-1]


class ActivityWindow:
    """The last hour's chart data and per-caller statistics. Use only on the event loop."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._points = _TimeSeries(STEP_S, _ChartPoint, now())
        self._callers = _TimeSeries(CALLERS_STEP_S, Tallies, now())

    def add(self, activity: Activity) -> None:
        """Add one machine's report to the current interval."""
        point = self._points.advance(self._now())
        point.commits.add(activity.commits)
        point.lock_waits.add(activity.lock_waits)
        _add_callers(self._callers.advance(self._now()), activity)

    def add_lag(self, lag: int) -> None:
        """Record the number of entries by which a member is currently behind."""
        point = self._points.advance(self._now())
        point.lag = max(point.lag or 0, lag)

    def add_leaderless(self) -> None:
        """Record that this node currently has no leader and may be missing reports from peers."""
        self._points.advance(self._now()).is_leaderless = True

    @property
    def covered_s(self) -> float:
        """The length of the period that the statistics cover."""
        now = self._now()
        self._points.advance(now)
        return STEP_S * (len(self._points.values) - 1) + now - self._points.last_started_at

    def to_message(self) -> Activity.Past:
        """Return the statistics as a message for a member that has restarted."""
        now = self._now()
        self._points.advance(now)
        self._callers.advance(now)
        past = Activity.Past(
            last_point_ms=int(1000 * (now - self._points.last_started_at)),
            last_callers_ms=int(1000 * (now - self._callers.last_started_at)),
        )
        for point in self._points.values:
            past.points.add(
                commits=point.commits.to_message(),
                lock_waits=point.lock_waits.to_message(),
                lag=point.lag,
                is_leaderless=point.is_leaderless,
            )
        for tallies in self._callers.values:
            callers = [tally.to_message(name) for name, tally in _top_callers(tallies).items()]
            past.callers.add(callers=callers)
        return past

    def backfill(self, past: Activity.Past) -> None:
        """Adopt another member's statistics if they cover a longer period than the local data.

        The two sets are not added together, because the other member has also received this
        machine's reports, which would then be counted twice.
        """
        last_point_s = past.last_point_ms / 1000
        now = self._now()
        if not (past.points and past.callers):
            return
        if STEP_S * (len(past.points) - 1) + last_point_s <= self.covered_s:
            return
        points = [_ChartPoint.from_message(message) for message in past.points]
        self._points.replace(points, now - last_point_s)
        callers = [_add_callers(Tallies(), step) for step in past.callers]
        self._callers.replace(callers, now - past.last_callers_ms / 1000)

    def to_json(self) -> dict[str, Any]:
        """Return the chart points, oldest first, and the statistics of the top callers."""
        now = self._now()
        self._points.advance(now)
        self._callers.advance(now)
        return {
            "step_s": STEP_S,
            "last_step_s": now - self._points.last_started_at,
            "points": [
                (
                    point.commits.count,
                    *point.commits.in_microseconds(),
                    *point.lock_waits.in_microseconds(),
                    point.lag,
                    point.is_leaderless,
                )
                for point in self._points.values
            ],
            **self._callers_to_json(),
        }

    def _callers_to_json(self) -> dict[str, dict[str, Any]]:
        total_by_caller: defaultdict[str, Tally] = defaultdict(Tally)
        for tallies in self._callers.values:
            for name, tally in tallies.items():
                total_by_caller[name].add(tally)
        callers = {name: dict(vars(tally)) for name, tally in _top_callers(total_by_caller).items()}
        # The lines have a key of their own, where the admin of release 0.9 looks for them.
        idle_lines = {name: fields.pop("idle_lines") for name, fields in callers.items()}
        return {"callers": callers, "idle_lines": idle_lines}


def _add_callers(tallies: Tallies, activity: Activity) -> Tallies:
    for caller in activity.callers:
        tallies[caller.name[:NAME_LENGTH_MAX]].add(caller)
    return tallies


def _top_callers(tallies: dict[str, Tally]) -> dict[str, Tally]:
    """Return the callers that rank highest by at least one of the measures in `_RANKINGS`."""
    top_callers = {}
    for measure in _RANKINGS:
        score_by_caller = {
            name: measure(tally) for name, tally in tallies.items() if measure(tally)
        }
        for name in nlargest(CALLERS_SHOWN, score_by_caller, key=score_by_caller.__getitem__):
            top_callers[name] = tallies[name]
    return top_callers
