"""Measures the commits and the locks of this machine's workers.

The worker socket calls this for every write, so each call only adds to a few numbers.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from raftdjango.wire.application_pb2 import LockEvent
from raftdjango.wire.peer_pb2 import Activity

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from raftdjango.wire.application_pb2 import LockRequest, LockState
    from raftdjango.wire.status import CountsStatus, Histogram
    from raftdjango.write_lock.node import Locks

BOUNDS_S = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30)
"""The upper bounds of the histograms' buckets."""
EVENTS = {number: name.lower() for name, number in LockEvent.Event.items() if number}
CALLERS_MAX = 100
"""So many callers are kept whenever there are twice as many."""
NAME_MAX = 200
LOCKING_MAX = 20
"""Of a longer queue, only the holder and the first to wait are named."""

HOLDS, WAITS, WAITS_FOR_ROWS = (
    Activity.Locking.HOLDS,
    Activity.Locking.WAITS,
    Activity.Locking.WAITS_FOR_ROWS,
)


class Durations:
    """A histogram since the raftnode's start, and a summary since the last `take`."""

    __slots__ = ("_longest_s", "_taken", "buckets", "total_s")

    def __init__(self) -> None:
        self.buckets = [0] * (len(BOUNDS_S) + 1)
        self.total_s = self._longest_s = 0.0
        self._taken = 0, 0.0

    def add(self, seconds: float) -> None:
        """Count one duration."""
        self.buckets[bisect_left(BOUNDS_S, seconds)] += 1
        self.total_s += seconds
        if seconds > self._longest_s:
            self._longest_s = seconds

    def take(self) -> Activity.Durations | None:
        """Return what was added since the last call, or None if nothing was."""
        (count, total_s), self._taken = self._taken, (sum(self.buckets), self.total_s)
        longest_s, self._longest_s = self._longest_s, 0.0
        if count == self._taken[0]:
            return None
        return Activity.Durations(
            count=self._taken[0] - count, total_s=self.total_s - total_s, longest_s=longest_s
        )

    def facts(self) -> Histogram:
        """Return the histogram as the status has it."""
        return {"bounds": BOUNDS_S, "counts": self.buckets[:], "sum": self.total_s}


@dataclass(slots=True)
class Totals:
    """The counts since the raftnode's start."""

    commits: Durations = field(default_factory=Durations)
    lock_waits: Durations = field(default_factory=Durations)
    events: Counter[str] = field(default_factory=Counter)
    elections: int = 0

    def facts(self) -> CountsStatus:
        """Return the counts as the status has them."""
        return {
            "commit_s": self.commits.facts(),
            "lock_wait_s": self.lock_waits.facts(),
            "events": {name: self.events[name] for name in EVENTS.values()},
            "elections": self.elections,
        }


@dataclass
class Tally:
    """What one view, task or command has done with the write lock. See `Activity.Caller`."""

    holds: int = 0
    held_s: float = 0.0
    longest_s: float = 0.0
    idle_s: float = 0.0
    waited_s: float = 0.0
    events: Counter[str] = field(default_factory=Counter)

    def add(self, other: Tally | Activity.Caller) -> None:
        """Add another stretch of time, or another machine."""
        self.holds += other.holds
        self.held_s += other.held_s
        self.longest_s = max(self.longest_s, other.longest_s)
        self.idle_s += other.idle_s
        self.waited_s += other.waited_s
        for name in other.events:
            if name in EVENTS.values():
                self.events[name] += other.events[name]

    def message(self, name: str) -> Activity.Caller:
        """Return the tally as other members get it."""
        return Activity.Caller(name=name, **vars(self))

    @property
    def weight(self) -> float:
        """How much the caller matters: a lost lock or a conflict counts as a second."""
        return self.held_s + self.events.total()


class Tallies(dict[str, Tally]):
    """The tallies by caller. Those that matter least make room for new ones."""

    def __missing__(self, name: str) -> Tally:
        if len(self) >= 2 * CALLERS_MAX:
            for least in sorted(self, key=lambda each: self[each].weight)[:-CALLERS_MAX]:
                del self[least]
        tally = self[name] = Tally()
        return tally


@dataclass(slots=True)
class _Locking:
    caller: str
    process: str
    state: Activity.Locking.State
    since: float


class Meter:
    """The figures of one group on this machine. Used only on the event loop."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self.totals = Totals()
        self._tallies = Tallies()
        self._locking: dict[bytes, _Locking] = {}
        """The transactions that hold the write lock or wait for a lock, by token."""

    def on_lock_request(self, take: LockRequest) -> None:
        """Begin a wait, unless the worker asks again or asks for rows while it has the lock."""
        token = take.proposal_id
        if (known := self._locking.get(token)) is not None:
            if known.state == WAITS or take.rows:
                return
            self.on_end(token)
        state = WAITS_FOR_ROWS if take.rows else WAITS
        caller = take.caller[:NAME_MAX]
        self._locking[token] = _Locking(caller, take.holder, state, self._now())

    def on_lock_answer(self, token: bytes, answer: LockState) -> None:
        """End a wait, and begin a hold if the write lock was granted."""
        locking = self._locking.get(token)
        if locking is None or locking.state == HOLDS or answer.waiting:
            return
        if locking.state == WAITS and answer.granted:
            locking.since = self._count(locking)
            locking.state = HOLDS
        else:
            self.on_end(token)

    def on_end(self, token: bytes) -> None:
        """End a transaction's hold or wait, if it has one."""
        if (locking := self._locking.pop(token, None)) is not None:
            self._count(locking)

    def _count(self, locking: _Locking) -> float:
        """Count a hold or a wait that ends now, and return the time."""
        now, tally = self._now(), self._tallies[locking.caller]
        seconds = now - locking.since
        if locking.state == HOLDS:
            tally.holds += 1
            tally.held_s += seconds
            tally.longest_s = max(tally.longest_s, seconds)
        else:
            tally.waited_s += seconds
            if locking.state == WAITS:
                self.totals.lock_waits.add(seconds)
        return now

    def on_commit(self, asked_at: float) -> None:
        """Count a write that this machine has applied."""
        self.totals.commits.add(self._now() - asked_at)

    def on_notes(self, notes: Iterable[LockEvent]) -> None:
        """Count what only the worker can know."""
        for note in notes:
            tally = self._tallies[note.caller[:NAME_MAX]]
            tally.idle_s += note.idle_ms / 1000
            if event := EVENTS.get(note.event):
                tally.events[event] += 1
                self.totals.events[event] += 1

    def sweep(self, locks: Locks) -> None:
        """End the holds and waits that the node or the leader has ended without the worker."""
        for token, each in list(self._locking.items()):
            if not (locks.is_held_by([token]) if each.state == HOLDS else token in locks):
                self.on_end(token)

    def lasting(self, seconds: float) -> set[bytes]:
        """Return the transactions that have held or waited for at least so long."""
        since = self._now() - seconds
        return {token for token, each in self._locking.items() if each.since <= since}

    def locking(self) -> Activity:
        """Return who holds the write lock and who waits now."""
        now = self._now()
        first = sorted(self._locking.values(), key=lambda each: (each.state != HOLDS, each.since))
        activity = Activity(unnamed_waiters=max(0, len(first) - LOCKING_MAX))
        for each in first[:LOCKING_MAX]:
            activity.locking.add(
                caller=each.caller,
                process=each.process[:NAME_MAX],
                state=each.state,
                seconds=now - each.since,
            )
        return activity

    def take(self) -> Activity:
        """Return `locking`, and what has happened since the last call."""
        activity, totals = self.locking(), self.totals
        activity.MergeFrom(
            Activity(commits=totals.commits.take(), lock_waits=totals.lock_waits.take())
        )
        tallies, self._tallies = self._tallies, Tallies()
        activity.callers.extend(each.message(name) for name, each in tallies.items())
        return activity
