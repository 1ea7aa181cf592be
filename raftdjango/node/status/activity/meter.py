"""Measures the commits and locks of this machine's application processes.

The application socket calls the meter for every write, so each call only updates a few counters.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from raftdjango.formats.wire.application_pb2 import LockEvent
from raftdjango.formats.wire.peer_pb2 import Activity

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from raftdjango.formats.wire.application_pb2 import LockRequest, LockState
    from raftdjango.formats.wire.status import CountsStatus, Histogram
    from raftdjango.node.write_lock.node import Locks

BUCKET_BOUNDS_S = (
    0.0005,
    0.001,
    0.0025,
    0.005,
    0.01,
    0.025,
    0.05,
    0.1,
    0.25,
    0.5,
    1,
    2.5,
    5,
    10,
    30,
)
"""The upper bounds of the histogram buckets."""
LOCK_EVENT_NAMES = {number: name.lower() for name, number in LockEvent.Event.items() if number}
CALLERS_MAX = 100
"""Number of callers to keep when pruning. Pruning is triggered at twice this number."""
NAME_LENGTH_MAX = 200
"""Maximum length of a caller name, a process name or the location of a line."""
IDLE_LINES_MAX = 4
"""Number of lines to keep for each caller."""
LISTED_TRANSACTIONS_MAX = 20
"""Maximum number of transactions that a report lists, starting with the lock holder and the
longest waiters. Any further waiters are only counted."""

HOLDS = Activity.Locking.HOLDS
WAITS = Activity.Locking.WAITS
WAITS_FOR_ROWS = Activity.Locking.WAITS_FOR_ROWS


class Durations:
    """A cumulative histogram of durations that can also summarize its most recent samples."""

    __slots__ = ("_longest_s", "_reported_count", "_reported_total_s", "buckets", "total_s")

    def __init__(self) -> None:
        self.buckets = [0] * (len(BUCKET_BOUNDS_S) + 1)
        self.total_s = 0.0
        self._longest_s = 0.0
        self._reported_count = 0
        self._reported_total_s = 0.0

    def add(self, seconds: float) -> None:
        """Record one duration."""
        self.buckets[bisect_left(BUCKET_BOUNDS_S, seconds)] += 1
        self.total_s += seconds
        if seconds > self._longest_s:
            self._longest_s = seconds

    def take_summary(self) -> Activity.Durations | None:
        """Summarize the durations added since the previous call. Return None if there are none."""
        count = sum(self.buckets)
        added_count = count - self._reported_count
        added_s = self.total_s - self._reported_total_s
        longest_s = self._longest_s
        self._reported_count = count
        self._reported_total_s = self.total_s
        self._longest_s = 0.0
        if not added_count:
            return None
        return Activity.Durations(count=added_count, total_s=added_s, longest_s=longest_s)

    def to_json(self) -> Histogram:
        """Return the histogram in the format that the status uses."""
        return {"bounds": BUCKET_BOUNDS_S, "counts": self.buckets[:], "sum": self.total_s}


@dataclass(slots=True)
class Totals:
    """The cumulative statistics since the raftnode started."""

    commits: Durations = field(default_factory=Durations)
    lock_waits: Durations = field(default_factory=Durations)
    events: Counter[str] = field(default_factory=Counter)
    elections: int = 0
    rejected_requests: int = 0

    def to_json(self) -> CountsStatus:
        """Return the `counts` section of the status."""
        return {
            "commit_s": self.commits.to_json(),
            "lock_wait_s": self.lock_waits.to_json(),
            "events": {name: self.events[name] for name in LOCK_EVENT_NAMES.values()},
            "elections": self.elections,
            "rejected_requests": self.rejected_requests,
        }


@dataclass
class Tally:
    """The write lock statistics of one caller, which is a view, a task or a command.

    The field names are used as JSON keys and must match the fields of `Activity.Caller`.
    """

    holds: int = 0
    held_s: float = 0.0
    longest_s: float = 0.0
    idle_s: float = 0.0
    waited_s: float = 0.0
    events: Counter[str] = field(default_factory=Counter)
    idle_lines: dict[str, float] = field(default_factory=dict)
    """The seconds for which the caller was idle at each line of code while it held the lock."""

    def add(self, other: Tally | Activity.Caller) -> None:
        """Add the statistics from another time interval or another machine."""
        self.holds += other.holds
        self.held_s += other.held_s
        self.longest_s = max(self.longest_s, other.longest_s)
        self.idle_s += other.idle_s
        self.waited_s += other.waited_s
        for name in other.events:
            if name in LOCK_EVENT_NAMES.values():
                self.events[name] += other.events[name]
        for line, seconds in other.idle_lines.items():
            self.add_idle_line(line, seconds)

    def add_idle_line(self, line: str, seconds: float) -> None:
        """Add idle time to a line. If there is no room, replace the line with the least time."""
        line = line[-NAME_LENGTH_MAX:]  # The file name and the line number are at the end.
        lines = self.idle_lines
        if line not in lines and len(lines) >= IDLE_LINES_MAX:
            del lines[min(lines, key=lines.__getitem__)]
        lines[line] = lines.get(line, 0.0) + seconds

    def to_message(self, name: str) -> Activity.Caller:
        """Return the statistics as a message for the other members."""
        return Activity.Caller(name=name, **vars(self))

    @property
    def weight(self) -> float:
        """The weight used to rank the caller, based on how many seconds it held the write lock.

        Each event, such as a lost lock or a conflict, counts as one second.
        """
        return self.held_s + self.events.total()


class Tallies(dict[str, Tally]):
    """A bounded map of caller names to statistics that evicts the lowest-ranked callers."""

    def __missing__(self, name: str) -> Tally:
        if len(self) >= 2 * CALLERS_MAX:
            by_weight = sorted(self, key=lambda caller: self[caller].weight)
            for caller in by_weight[:-CALLERS_MAX]:
                del self[caller]
        tally = Tally()
        self[name] = tally
        return tally


@dataclass(slots=True)
class _LockUse:
    """A transaction that is holding the write lock or waiting for a lock."""

    caller: str
    process: str
    state: Activity.Locking.State
    since: float
    sleeper_count: int = 0
    """The number of further waiters in the same process, which have not sent a request yet."""


class Meter:
    """The write statistics of one group on this machine. Use only on the event loop."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self.totals = Totals()
        self._tallies = Tallies()
        self._unreported_rejections = 0
        self._lock_use_by_token: dict[bytes, _LockUse] = {}
        """The transactions that are holding or waiting for a lock, keyed by token."""

    def on_lock_request(self, request: LockRequest) -> None:
        """Start timing a lock wait.

        Repeated requests are ignored, as are row lock requests from the holder of the write lock.
        """
        token = request.proposal_id
        existing = self._lock_use_by_token.get(token)
        if existing is not None:
            existing.sleeper_count = request.sleeper_count
            if existing.state == WAITS or request.rows:
                return
            self.on_end(token)
        state = WAITS_FOR_ROWS if request.rows else WAITS
        caller = request.caller[:NAME_LENGTH_MAX]
        since = self._now() - request.queued_ms / 1000
        self._lock_use_by_token[token] = _LockUse(
            caller, request.holder, state, since, request.sleeper_count
        )

    def on_lock_response(self, token: bytes, response: LockState) -> None:
        """Stop timing a lock wait, and start timing the hold if the write lock was granted."""
        use = self._lock_use_by_token.get(token)
        if use is None or use.state == HOLDS or response.waiting:
            return
        if use.state == WAITS and response.granted:
            use.since = self._record_duration(use)
            use.state = HOLDS
        else:
            self.on_end(token)

    def on_end(self, token: bytes) -> None:
        """Stop timing a transaction's lock hold or wait, if one is in progress."""
        use = self._lock_use_by_token.pop(token, None)
        if use is not None:
            self._record_duration(use)

    def _record_duration(self, use: _LockUse) -> float:
        """Record the duration of a finished lock hold or wait, and return the current time."""
        now = self._now()
        tally = self._tallies[use.caller]
        seconds = now - use.since
        if use.state == HOLDS:
            tally.holds += 1
            tally.held_s += seconds
            tally.longest_s = max(tally.longest_s, seconds)
        else:
            tally.waited_s += seconds
            if use.state == WAITS:
                self.totals.lock_waits.add(seconds)
        return now

    def on_commit(self, requested_at: float) -> None:
        """Record the latency of a write that this machine has just applied."""
        self.totals.commits.add(self._now() - requested_at)

    def on_lock_events(self, events: Iterable[LockEvent]) -> None:
        """Record the lock events and idle times that an application process has reported."""
        for event in events:
            if not event.caller:
                self.totals.rejected_requests += event.rejected_requests
                self._unreported_rejections += event.rejected_requests
                continue
            tally = self._tallies[event.caller[:NAME_LENGTH_MAX]]
            tally.idle_s += event.idle_ms / 1000
            if event.idle_line:
                tally.add_idle_line(event.idle_line, event.idle_line_ms / 1000)
            if name := LOCK_EVENT_NAMES.get(event.event):
                tally.events[name] += 1
                self.totals.events[name] += 1

    def sweep(self, locks: Locks) -> None:
        """Stop timing any holds and waits that were terminated by this node or by the leader."""
        for token, use in list(self._lock_use_by_token.items()):
            is_active = locks.is_held_by([token]) if use.state == HOLDS else token in locks
            if not is_active:
                self.on_end(token)

    def long_running(self, seconds: float) -> set[bytes]:
        """Return the tokens of transactions whose lock hold or wait has reached `seconds`."""
        cutoff = self._now() - seconds
        return {token for token, use in self._lock_use_by_token.items() if use.since <= cutoff}

    def current_locks(self) -> Activity:
        """Return a report that lists the current holder of the write lock and the waiters."""
        now = self._now()
        uses = sorted(
            self._lock_use_by_token.values(), key=lambda use: (use.state != HOLDS, use.since)
        )
        sleepers_by_process = {use.process: use.sleeper_count for use in uses if use.state == WAITS}
        unlisted_count = max(0, len(uses) - LISTED_TRANSACTIONS_MAX)
        activity = Activity(unnamed_waiters=unlisted_count + sum(sleepers_by_process.values()))
        for use in uses[:LISTED_TRANSACTIONS_MAX]:
            activity.locking.add(
                caller=use.caller,
                process=use.process[:NAME_LENGTH_MAX],
                state=use.state,
                seconds=now - use.since,
            )
        return activity

    def take_report(self) -> Activity:
        """Return a report of the current locks and of all activity since the previous call."""
        activity = self.current_locks()
        commits = self.totals.commits.take_summary()
        lock_waits = self.totals.lock_waits.take_summary()
        activity.MergeFrom(Activity(commits=commits, lock_waits=lock_waits))
        activity.rejected_requests = self._unreported_rejections
        self._unreported_rejections = 0
        tallies = self._tallies
        self._tallies = Tallies()
        activity.callers.extend(tally.to_message(name) for name, tally in tallies.items())
        return activity
