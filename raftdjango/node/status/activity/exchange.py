"""Sends this machine's figures to all members, and collects theirs.

So each raftnode can give the last hour of the whole cluster, also of a machine that has died
since. A raftnode that starts asks the others for the past, which so outlasts a rolling restart.
Nothing is sent while nobody writes. A report that is lost leaves a gap, and nothing else.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftdjango.entries import member_name
from raftdjango.node.context import Part
from raftdjango.node.link.calls import GetActivity
from raftdjango.node.status.activity.last_hour import LastHour
from raftdjango.node.status.activity.meter import Meter
from raftdjango.node.tasks import run_periodically
from raftdjango.wire.peer_pb2 import Activity

if TYPE_CHECKING:
    from raftdjango.node.context import Handlers
    from raftdjango.node.raft.state import GroupState
    from raftdjango.wire.status import Status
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
TICK_S = 0.2


class ActivityExchange(Part):
    """The figures of one group, for all machines."""

    def __init__(self, state: GroupState, locks: Locks, former: ActivityExchange | None) -> None:
        """Go on from the figures of the `former` opening, if there was one."""
        self._state, self._locks = state, locks
        self.meter = Meter(state.now)
        self._last_hour: LastHour = former._last_hour if former else LastHour(state.now)
        self._elected_term: int = former._elected_term if former else state.term
        if former is not None:
            self.meter.totals = former.meter.totals
        self._reported_at = state.now()
        self._lasting: set[bytes] = set()
        self._was_locking = False
        self._has_had_leader = False
        self._asks_left = ASKS

    def handlers(self) -> Handlers:
        return {Activity: self.receive, GetActivity: self._give_facts}

    async def run(self) -> None:
        await run_periodically(TICK_S, self.tick)

    def status(self) -> Status:
        return {"counts": self.meter.totals.facts()}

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
        """Report if that is due."""
        state, now = self._state, self._state.now()
        self.meter.sweep(self._locks)
        lasting = self.meter.lasting(LASTING_S)
        if now - self._reported_at >= REPORT_S - TICK_S / 2 or lasting != self._lasting:
            self._reported_at, self._lasting = now, lasting
            self._report()
        if state.leaderless_since is not None and (self._has_had_leader or state.is_read_only):
            self._last_hour.add_leaderless()

    def note_lags(self, status: Status) -> None:
        """Note how far the members are behind."""
        if lags := [row["lag"] for row in status["members"] if row["lag"] is not None]:
            self._last_hour.add_lag(max(lags))

    def _report(self) -> None:
        activity = self.meter.take()
        if self._asks_left and self._state.has_caught_up:
            self._asks_left -= 1
            activity.past_threshold_s = self._last_hour.seconds + LONGER_S
        if activity.ByteSize() or self._was_locking:
            self._was_locking = bool(activity.locking)
            self._last_hour.add(activity)
            self._state.send_to_all(activity)

    def receive(self, sender: str, activity: Activity) -> None:
        """Add another machine's report, or take the past from it."""
        if activity.HasField("past"):
            self._last_hour.adopt(activity.past)
            return
        self._last_hour.add(activity)
        if 0 < activity.past_threshold_s < self._last_hour.seconds:
            self._state.transport.send(sender, Activity(past=self._last_hour.past()))

    async def _give_facts(self, call: GetActivity, caller: object) -> dict[str, Any]:
        return self.facts()

    def facts(self) -> dict[str, Any]:
        """Return what `ops/health/activity.py` reads, ready to be encoded as JSON."""
        state = self._state
        reports = {
            member_name(member): (state.peers[member].age_s(Activity), activity)
            for member, activity in state.peers.recent(Activity, STALE_S).items()
        } | {state.machine: (0.0, self.meter.locking())}
        return self._last_hour.facts() | {
            "node": state.machine,
            "locking": [
                {
                    "node": name,
                    "caller": each.caller,
                    "process": each.process,
                    "state": Activity.Locking.State.Name(each.state).lower(),
                    "seconds": each.seconds + age_s,
                }
                for name, (age_s, activity) in reports.items()
                for each in activity.locking
                if each.state in Activity.Locking.State.values()
            ],
            "unnamed_waiters": sum(activity.unnamed_waiters for _, activity in reports.values()),
        }
