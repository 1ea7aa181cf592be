"""Checks, in every simulation, that the work which an idle node omits would have had no effect."""

from __future__ import annotations

from copy import copy

from raftdjango.formats.wire.peer_pb2 import MemberReport
from raftdjango.node.raft.ticker import TICK_INTERVAL_S, Ticker
from raftdjango.node.status.reuse import ReportedStatus
from raftdjango.node.tasks import next_tick
from tests.support.simulated_nodes.clockwork import PROCESS, Violation, the_loop

OBSERVED_KEYS = ("healed", "differs", "compared_index", "cluster_id", "role")
"""The keys of the status from which the audit trail derives events."""
OBSERVED_MEMBER_KEYS = ("member", "id", "address", "wanted", "state", "lag")

_reuse = ReportedStatus.reuse


class CheckedTicker(Ticker):
    """Replaces `Ticker`. During a pause, it runs each omitted tick and checks that nothing happens.

    Asking `has_work()` is not enough, because that method could overlook the same work as `wake()`.
    """

    _check_timer = None

    def on_idle_check(self) -> None:
        super().on_idle_check()
        if self._timer is None and self._check_timer is None:
            self._schedule_check()

    def _schedule_check(self) -> None:
        loop = the_loop()
        self._check_timer = loop.call_at(next_tick(loop, TICK_INTERVAL_S), self._check)

    def _check(self) -> None:
        self._check_timer = None
        machine = PROCESS.get().machine
        groups = filter(None, map(machine.group, machine.databases))
        group = next((group for group in groups if group.state.ticker is self), None)
        if self._timer is not None or group is None or group.state.tasks.is_closed:
            return
        self._schedule_check()
        if group._components.has_work():
            raise Violation(f"the ticker of {machine.name} has paused, but there is work")
        reported_at = group.activity._reported_at
        before = _observe(group)
        for work in self._works:
            work()
        # An empty report is not sent, so its time only delays the next report.
        group.activity._reported_at = reported_at
        after = _observe(group)
        if changed := [name for name in before if before[name] != after[name]]:
            raise Violation(f"an omitted tick of {machine.name} would have changed {changed}")
        machine.cluster.coverage["a tick was omitted"] += 1


def _observe(group) -> dict[str, object]:
    """Return the state that the work of a tick can change."""
    loop = the_loop()
    raft = group.raft
    components = group.rejection, group.activity, group._readiness, raft
    return {
        # To send, respond or start a task, the work has to schedule a callback.
        "the scheduled callbacks": (len(loop.ready), len(loop._timers)),
        "the requests": (len(raft.proposals), len(raft.reads), raft.locks.is_idle),
        "the timed locks": len(group.activity.meter._lock_use_by_token),
        "the unreported callers": len(group.activity.meter._tallies),
        "the problems": copy(group.state.problems._detail_by_kind),
    } | {type(component).__name__: copy(vars(component)) for component in components}


def checked_reuse(reported: ReportedStatus):
    """Replace `ReportedStatus.reuse`, and check that a new status would give the same report."""
    status = _reuse(reported)
    machine = PROCESS.get().machine
    group = machine.group(reported._state.name)
    if status is None or group is None:
        return status
    reports = reported._reports
    reused = _effects(status, reports._own_report)
    heard_at = {member: peer.heard_at for member, peer in group.state.peers.items()}
    current = _effects(group.status(), reports._own_report)
    # Building a status updates these times, which a real node would not have done.
    for member, time in heard_at.items():
        group.state.peers[member].heard_at = time
    if reused != current:
        raise Violation(f"{machine.name} reports {reused} instead of {current}")
    machine.cluster.coverage["a status was reused"] += 1
    return status


def _effects(status, report: MemberReport) -> tuple:
    members = [[row[key] for key in OBSERVED_MEMBER_KEYS] for row in status["members"]]
    return report, [status[key] for key in OBSERVED_KEYS], members
