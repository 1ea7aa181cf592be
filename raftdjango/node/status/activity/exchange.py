"""Sends this machine's figures to all members, and collects theirs.

So each raftnode can give the last hour of the whole cluster, also of a machine that has died
since. A raftnode that starts asks the others for the past, which so outlasts a rolling restart.
Nothing is sent while nobody writes. A report that is lost leaves a gap, and nothing else.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftdjango.entries import member_name
from raftdjango.node.status.activity.last_hour import LastHour
from raftdjango.node.status.activity.meter import Meter
from raftdjango.wire.peer_pb2 import Activity

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from raftdjango.node.raft.state import GroupState
    from raftdjango.write_lock.node import Locks

REPORT_S = 1.0
LASTING_S = 0.1
"""A hold or a wait that lasts this long is reported at once, and so is its end."""
STALE_S = 2.5
"""After this time without a report, a machine's holder and waiters are no longer shown."""
ASKS = 3
"""So many of the first reports ask for the past, since not all streams open at once."""
LONGER_S = 1.0
"""A member answers a request for the past only if its own reaches back further by this much."""
LAG_S = 5.0
"""How often the members' lag is noted."""


class ActivityExchange:
    """The figures of one group, for all machines. Used only on the event loop."""

    def __init__(
        self,
        state: GroupState,
        locks: Locks,
        *,
        peers: Callable[[], Iterable[str]],
        send: Callable[[str, Activity], None],
        status: Callable[[], dict[str, Any]],
    ) -> None:
        self._state = state
        self._locks = locks
        self._peers = peers
        self._send = send
        self._status = status
        self.meter = Meter(state.now)
        self._last_hour = LastHour(state.now)
        self._reports: dict[str, tuple[float, Activity]] = {}
        """The latest report of each other machine, with the time when it came."""
        self._reported_at = self._lag_at = state.now()
        self._lasting: set[bytes] = set()
        self._was_locking = False
        self._elected_term = state.term
        self._has_had_leader = False
        self._asks_left = ASKS

    def continue_from(self, old: ActivityExchange) -> None:
        """Keep the figures of the group that this one replaces."""
        self.meter.totals, self._last_hour = old.meter.totals, old._last_hour
        self._elected_term = old._elected_term

    def on_leader(self) -> None:
        """Count an election, if a leader is known in a new term."""
        state = self._state
        if state.leader is None:
            if self._has_had_leader:  # Every start begins without one, which is no news.
                self._last_hour.add_leaderless()
            return
        self._has_had_leader = True
        if state.term > self._elected_term:
            self._elected_term = state.term
            self.meter.totals.elections += 1

    def tick(self) -> None:
        """Report if that is due. The group calls this several times a second."""
        state, now = self._state, self._state.now()
        self.meter.sweep(self._locks)
        lasting = self.meter.lasting(LASTING_S)
        if now - self._reported_at >= REPORT_S or lasting != self._lasting:
            self._reported_at, self._lasting = now, lasting
            self._report()
        if state.leaderless_since is not None and (self._has_had_leader or state.is_read_only):
            self._last_hour.add_leaderless()
        if now - self._lag_at >= LAG_S:
            self._lag_at = now
            for member in self._status()["members"]:
                if member["lag"] is not None:
                    self._last_hour.add_lag(member["lag"])

    def _report(self) -> None:
        activity = self.meter.take()
        if self._asks_left and self._state.has_caught_up:
            self._asks_left -= 1
            activity.wants_more_than_s = self._last_hour.seconds + LONGER_S
        if activity.ByteSize() or self._was_locking:
            self._was_locking = bool(activity.locking)
            self._last_hour.add(activity)
            for peer in self._peers():
                if peer != self._state.node_id:
                    self._send(peer, activity)

    def receive(self, sender: str, activity: Activity) -> None:
        """Add another machine's report, or take the past from it."""
        if activity.HasField("past"):
            self._last_hour.adopt(activity.past)
            return
        self._last_hour.add(activity)
        self._reports[member_name(sender)] = self._state.now(), activity
        if 0 < activity.wants_more_than_s < self._last_hour.seconds:
            self._send(sender, Activity(past=self._last_hour.past()))

    def facts(self) -> dict[str, Any]:
        """Return what `ops/activity.py` reads, ready to be encoded as JSON."""
        state, now = self._state, self._state.now()
        self._reports = {
            name: each for name, each in self._reports.items() if now - each[0] < STALE_S
        }
        reports = {**self._reports, state.machine: (now, self.meter.locking())}
        return self._last_hour.facts() | {
            "node": state.machine,
            "locking": [
                {
                    "node": name,
                    "caller": each.caller,
                    "process": each.process,
                    "state": Activity.Locking.State.Name(each.state).lower(),
                    "seconds": each.seconds + now - came_at,
                }
                for name, (came_at, activity) in reports.items()
                for each in activity.locking
                if each.state in Activity.Locking.State.values()
            ],
            "unnamed_waiters": sum(activity.unnamed_waiters for _, activity in reports.values()),
        }
