"""Adds up what all machines have reported of their writes in the last hour, in bounded memory.

A report counts for the time at which it arrives, so the machines' clocks need not agree.
"""

from __future__ import annotations

from collections import defaultdict, deque
from dataclasses import dataclass, field
from heapq import nlargest
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from raftdjango.node.status.activity.meter import NAME_MAX, Tallies, Tally
from raftdjango.wire.peer_pb2 import Activity

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

HOUR_S = 3600
STEP_S = 10
"""The time that one point of a plot covers."""
CALLERS_STEP_S = 300
"""The callers leave the account in steps of this time."""
CALLERS_SHOWN = 10
"""So many are reported by each of the measures in `_RANKINGS`."""
_RANKINGS: tuple[Callable[[Tally], float], ...] = (
    lambda tally: tally.longest_s,
    lambda tally: tally.held_s,
    lambda tally: tally.events.total(),
)

T = TypeVar("T")


@dataclass(slots=True)
class _Summary:
    count: int = 0
    total_s: float = 0.0
    longest_s: float = 0.0

    def add(self, durations: Activity.Durations) -> None:
        self.count += durations.count
        self.total_s += durations.total_s
        self.longest_s = max(self.longest_s, durations.longest_s)

    def message(self) -> Activity.Durations:
        return Activity.Durations(count=self.count, total_s=self.total_s, longest_s=self.longest_s)

    def in_microseconds(self) -> tuple[int, int] | tuple[None, None]:
        """Return the mean and the longest. JSON takes a tenth of the time for whole numbers."""
        if not self.count:
            return None, None
        return int(1e6 * self.total_s / self.count), int(1e6 * self.longest_s)


@dataclass(slots=True)
class _Point:
    commits: _Summary = field(default_factory=_Summary)
    lock_waits: _Summary = field(default_factory=_Summary)
    lag: int | None = None
    is_leaderless: bool = False


class _Steps(Generic[T]):
    """One value for each step of the last hour. The last one is still being filled."""

    def __init__(self, step_s: int, new: Callable[[], T], now: float) -> None:
        self._step_s, self._new, self._size = step_s, new, HOUR_S // step_s
        self.values = deque([new()], maxlen=self._size)
        self.last_began = now

    def replace(self, values: Iterable[T], last_began: float) -> None:
        """Take another node's values, of which there must be at least one."""
        self.values, self.last_began = deque(values, maxlen=self._size), last_began

    def at(self, now: float) -> T:
        """Move on to the present, and return its value."""
        steps = int((now - self.last_began) // self._step_s)
        self.last_began += steps * self._step_s
        self.values.extend(self._new() for _ in range(min(steps, self._size)))
        return self.values[-1]


class LastHour:
    """The points of the plots and the callers' tallies. Used only on the event loop."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._points = _Steps(STEP_S, _Point, now())
        self._callers = _Steps(CALLERS_STEP_S, Tallies, now())

    def add(self, activity: Activity) -> None:
        """Add one machine's report."""
        point = self._points.at(self._now())
        point.commits.add(activity.commits)
        point.lock_waits.add(activity.lock_waits)
        _add_callers(self._callers.at(self._now()), activity)

    def add_lag(self, lag: int) -> None:
        """Note by how many entries a member is behind now."""
        point = self._points.at(self._now())
        point.lag = max(point.lag or 0, lag)

    def add_leaderless(self) -> None:
        """Note that this node knows no leader now, and so may miss the others' reports."""
        self._points.at(self._now()).is_leaderless = True

    @property
    def seconds(self) -> float:
        """The time that the figures cover."""
        now = self._now()
        self._points.at(now)
        return STEP_S * (len(self._points.values) - 1) + now - self._points.last_began

    def past(self) -> Activity.Past:
        """Return the figures for a member that has restarted."""
        now = self._now()
        self._points.at(now)
        self._callers.at(now)
        past = Activity.Past(
            last_point_ms=int(1000 * (now - self._points.last_began)),
            last_callers_ms=int(1000 * (now - self._callers.last_began)),
        )
        for each in self._points.values:
            past.points.add(
                commits=each.commits.message(),
                lock_waits=each.lock_waits.message(),
                lag=each.lag,
                is_leaderless=each.is_leaderless,
            )
        for tallies in self._callers.values:
            past.callers.add(callers=[each.message(name) for name, each in _first(tallies).items()])
        return past

    def adopt(self, past: Activity.Past) -> None:
        """Replace the figures with another member's, if those reach further back.

        That member has had this machine's reports too, so adding would count them twice.
        """
        last_point_s, now = past.last_point_ms / 1000, self._now()
        if not (past.points and past.callers):
            return
        if STEP_S * (len(past.points) - 1) + last_point_s <= self.seconds:
            return
        points = []
        for each in past.points:
            point = _Point(
                lag=each.lag if each.HasField("lag") else None, is_leaderless=each.is_leaderless
            )
            point.commits.add(each.commits)
            point.lock_waits.add(each.lock_waits)
            points.append(point)
        self._points.replace(points, now - last_point_s)
        callers = [_add_callers(Tallies(), step) for step in past.callers]
        self._callers.replace(callers, now - past.last_callers_ms / 1000)

    def facts(self) -> dict[str, Any]:
        """Return the points from the oldest on, and the callers that matter most."""
        now = self._now()
        self._points.at(now)
        self._callers.at(now)
        return {
            "step_s": STEP_S,
            "last_step_s": now - self._points.last_began,
            "points": [
                (
                    each.commits.count,
                    *each.commits.in_microseconds(),
                    *each.lock_waits.in_microseconds(),
                    each.lag,
                    each.is_leaderless,
                )
                for each in self._points.values
            ],
            "callers": self._caller_facts(),
        }

    def _caller_facts(self) -> dict[str, dict[str, Any]]:
        whole: defaultdict[str, Tally] = defaultdict(Tally)
        for tallies in self._callers.values:
            for name, tally in tallies.items():
                whole[name].add(tally)
        return {name: vars(tally) for name, tally in _first(whole).items()}


def _add_callers(tallies: Tallies, activity: Activity) -> Tallies:
    for caller in activity.callers:
        tallies[caller.name[:NAME_MAX]].add(caller)
    return tallies


def _first(tallies: dict[str, Tally]) -> dict[str, Tally]:
    """Return the callers that come first by any of `_RANKINGS`."""
    first = {}
    for rank in _RANKINGS:
        ranks = {name: rank(tally) for name, tally in tallies.items() if rank(tally)}
        for name in nlargest(CALLERS_SHOWN, ranks, key=ranks.__getitem__):
            first[name] = tallies[name]
    return first
