"""The reports in which each member tells every other how it is, about once a second.

They do not pass through the leader, so they survive elections and a lost majority. They also
carry the audit trail to members that have another one.
"""

from __future__ import annotations

import logging
from dataclasses import replace
from typing import TYPE_CHECKING

from raftdjango.entries import member_name
from raftdjango.node.context import Part
from raftdjango.node.members.versions import differences
from raftdjango.node.problems import Kind, Problem
from raftdjango.node.status.audit_trail.files import storable, wall_time
from raftdjango.node.status.clocks import ROUND_TRIP_S_MAX, describe_wrong_clock
from raftdjango.node.status.condition import LAG_ENTRIES_MAX, Lateness, condition_of
from raftdjango.node.status.readiness import why_not_ready
from raftdjango.node.status.summary import SERVING, summarize
from raftdjango.wire.peer_pb2 import MemberReport
from raftdjango.wire.status import MemberState

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftdjango.node.context import Handlers
    from raftdjango.node.guards.lost_writes import LostWrites
    from raftdjango.node.raft.state import GroupState
    from raftdjango.node.status.audit_trail.keeper import AuditTrailKeeper
    from raftdjango.node.status.machine import MachineInfo
    from raftdjango.wire.status import MemberStatus, Status
    from raftdjango.write_lock.fairness import LockFairness

logger = logging.getLogger("raftdjango.node")

REPORT_S = 1.0
TEXT_MAX = 2000
"""Longer texts are cut, so that a report never delays a heartbeat."""


def silence_s(election_timeout_s: float) -> float:
    """Return for how long nobody must have heard a member until it is down."""
    # However short the election timeout is, one late report must not count.
    return REPORT_S + max(2 * election_timeout_s, REPORT_S)


class MemberReports(Part):
    """Sends this node's reports, and tells from the others' how each member is."""

    def __init__(
        self,
        state: GroupState,
        machine: MachineInfo,
        audit_trail: AuditTrailKeeper,
        lost_writes: LostWrites,
        turns: LockFairness,
    ) -> None:
        self._state, self._peers = state, state.peers
        self._machine, self._lost_writes, self._turns = machine, lost_writes, turns
        self._audit_trail = audit_trail
        self._silent_s = silence_s(state.settings.election_timeout_ms / 1000)
        self._lateness = Lateness()
        self._began = self._own_since = state.now()
        self._own = MemberReport()
        self._committed = 0
        """The highest commit index that any member has reported."""
        state.problems.watch(Kind.CERTIFICATE, machine.certificate_warning)
        state.problems.watch(Kind.CLOCK, self._describe_clock)

    def handlers(self) -> Handlers:
        return {MemberReport: self._receive}

    # -- sending and receiving -----------------------------------------------------------------

    def send(self, status: Status, replicas: bytes) -> None:
        """Send all other members a report, given this node's status after `describe`."""
        self._own.replicas = replicas
        others = {row["member"]: row for row in status["members"]}
        others.pop(self._state.node_id, None)
        for member in self._peers.keys() - others.keys() - self._state.roster.rows.keys():
            del self._peers[member]
        for member, row in others.items():
            if row["state"] == MemberState.DOWN and row["heard_ms"] is not None:
                self._own.silent_ms[member] = row["heard_ms"]
        for member in others:
            self._send_to(member)

    def _send_to(self, member: str) -> None:
        peer, report = self._peers[member], MemberReport()
        report.CopyFrom(self._own)
        report.sent_s, report.audit_trail_digest = self._state.now(), self._audit_trail.digest
        report.wall_s = wall_time()
        self._lost_writes.describe(member, report)
        if (theirs := peer.last(MemberReport)) is not None:
            report.echo_s = theirs.sent_s + (age_s := peer.age_s(MemberReport))
            if age_s < self._silent_s and theirs.audit_trail_digest != report.audit_trail_digest:
                report.audit_trail.events.extend(self._audit_trail.events)
        self._state.transport.send(member, report)

    def _receive(self, sender: str, report: MemberReport) -> None:
        """Answer at once if that member has not heard this node yet."""
        peer, now = self._peers[sender], self._state.now()
        is_new = peer.versions is None or peer.gone_at is not None
        if peer.versions != (versions := dict(sorted(report.versions.items()))):
            for difference in differences(member_name(sender), versions):
                logger.warning("%s", difference)
        self._lost_writes.on_report(sender, report)
        # The indexes of another history say nothing of this node's lag.
        self._committed = 0 if peer.diverged_at else max(self._committed, report.commit_index)
        peer.versions, peer.heard_at, peer.gone_at = versions, now, None
        peer.lag = max(0, self._commit_index - report.applied_index)
        if report.state in SERVING and not peer.diverged_at:
            self._turns.compare(report.applied_index, self._state.applied_index, now)
        # After a reboot, an echo may be of the clock that this machine had before.
        if report.HasField("echo_s") and self._began <= report.echo_s <= now:
            peer.round_trip_s = now - report.echo_s
            if report.HasField("wall_s") and peer.round_trip_s < ROUND_TRIP_S_MAX:
                peer.clock_ahead_s = wall_time() - report.wall_s
        for member, silent_ms in report.silent_ms.items():
            if member in self._peers and self._peers[member].heard_at is None:
                self._peers[member].heard_at = now - silent_ms / 1000
        if report.HasField("audit_trail"):
            self._audit_trail.add(report.audit_trail.events)
        if self._own.state and (is_new or not report.HasField("echo_s")):
            self._send_to(sender)

    # -- the status ----------------------------------------------------------------------------

    def describe(self, status: Status) -> None:
        """Add to this node's status how each member is, and the health of the cluster."""
        now, me = self._state.now(), self._state.node_id
        others = [row for row in status["members"] if row["member"] != me]
        for row in others:
            self._describe_peer(row, now)
        status["unreached"] = [row["id"] for row in others if row["is_unreached"]]
        lag = max(0, self._commit_index - self._state.applied_index)
        self._own = self._make_own(status, lag, now)
        for row in status["members"]:
            if row["member"] == me:
                row.update(_facts_of(self._own, 0.0))
                row["lag"], row["heard_ms"] = lag, 0
        self._drop_former_leaders(status, others)
        status["last_backup"] = self._audit_trail.latest("backup")
        status["last_comparison"] = self._audit_trail.latest("comparison")
        status["health"] = summarize(status)

    def _describe_clock(self) -> str:
        heard = self._peers.recent(MemberReport, self._silent_s)
        ahead_s = {m: s for m in heard if (s := self._peers[m].clock_ahead_s) is not None}
        return describe_wrong_clock(self._state.machine, ahead_s)

    def _make_own(self, status: Status, lag: int, now: float) -> MemberReport:
        state = self._state
        reason = why_not_ready(state)
        is_late = self._lateness.is_late(now, self._commit_index, state.applied_index)
        is_catching_up = self._own.state != MemberState.UP and lag > LAG_ENTRIES_MAX
        warnings = [*state.problems.warnings(), *self._network_problems(status)]
        condition = condition_of(reason, warnings, is_behind=is_late or is_catching_up)
        if condition.state != self._own.state:
            self._own_since = now
        report = MemberReport(
            state=condition.state,
            state_s=now - self._own_since,
            role=status["role"],
            term=status["term"],
            commit_index=status["commit_index"],
            applied_index=status["applied_index"],
            log_bytes=status["log_disk_bytes"],
        )
        if reason is not None:
            report.reason = storable(reason.detail, TEXT_MAX)
            report.reason_code = reason.code
        self._machine.describe(state, report)
        for problem in condition.problems:
            shortened = replace(problem, text=storable(problem.text, TEXT_MAX))
            report.problems.add(**shortened.to_member_json())
        return report

    def _network_problems(self, status: Status) -> Iterator[Problem]:
        """Yield the problems between this node and other members. Each peer may have its own."""
        problems = self._state.problems
        faults = status["peer_faults"]
        for peer, fault in faults.items():
            yield problems.record(Kind.PEER_FAULT, f"{peer} {fault}")
        for peer in status["unreached"]:
            if peer not in faults:
                yield problems.record(Kind.UNREACHED, " and ".join(sorted([status["node"], peer])))

    def _describe_peer(self, row: MemberStatus, now: float) -> None:
        peer = self._peers[row["member"]]
        if (contact_ms := row["last_contact_ms"]) is not None:
            contact_at = now - contact_ms / 1000
            peer.heard_at = contact_at if peer.heard_at is None else max(peer.heard_at, contact_at)
        heard_at, report, age_s = peer.heard_at, peer.last(MemberReport), peer.age_s(MemberReport)
        row.update(_facts_of(report, age_s))
        row["heard_ms"] = None if heard_at is None else round(1000 * (now - heard_at))
        if report is not None and peer.gone_at is None and age_s < self._silent_s:
            round_trip_s = peer.round_trip_s
            row["round_trip_ms"] = None if round_trip_s is None else round(1000 * round_trip_s, 1)
            # A node whose disk is full knows no leader, although the others have one.
            row["role"] = row["role"] or (report.role if row["voter"] else "observer")
            row["lag"] = peer.lag
            return
        row.update(
            {"reason": "", "reason_code": "", "problems": [], "since": None, "uptime_s": None}
        )
        if report is not None:
            row["lag"] = max(0, self._commit_index - report.applied_index)
        last = self._began if heard_at is None else heard_at
        # The leader's facts arrive with a delay, which makes its last contact look more recent.
        is_gone = peer.gone_at is not None and last <= peer.gone_at + REPORT_S
        if is_gone or now - last >= self._silent_s:
            row["state"] = MemberState.DOWN.value
            row["is_unresponsive"] = self._state.transport.may_be_running(row["id"])
            row["since"] = None if heard_at is None else round(wall_time() - (now - heard_at))
        else:
            # Only the leader hears it. Just after its connections have ended, that is old news.
            row["state"], row["is_unreached"] = MemberState.UNKNOWN.value, age_s >= self._silent_s

    def _drop_former_leaders(self, status: Status, rows: list[MemberStatus]) -> None:
        """Correct the role of a leader that has been deposed since its last report."""
        terms = {member: each.term for member, each in self._peers.recent(MemberReport).items()}
        term = max([status["term"] or 0, *terms.values()])
        for row in rows:
            is_reported = row["role"] == "leader" and row["id"] != status["leader"]
            if is_reported and (status["leader"] or terms.get(row["member"], 0) < term):
                row["role"] = None

    @property
    def _commit_index(self) -> int:
        """The last entry that any member knows to be committed. A full disk stops the core."""
        return max(self._state.commit_index, self._committed)


def _facts_of(report: MemberReport | None, age_s: float) -> MemberStatus:
    """Return the keys of a member's row that its last report gives."""
    facts = unreported(MemberState.UNKNOWN)
    if report is None:
        return facts
    return facts | {
        "state": report.state,
        "reason": report.reason,
        "reason_code": report.reason_code,
        "problems": [
            {"code": each.code, "text": each.text, "next_step": each.next_step}
            for each in report.problems
        ],
        "since": round(wall_time() - report.state_s - age_s),
        "uptime_s": round(report.uptime_s + age_s),
        "versions": dict(sorted(report.versions.items())),
        "database_bytes": report.database_bytes if report.HasField("database_bytes") else None,
        "log_bytes": report.log_bytes if report.HasField("log_bytes") else None,
        "free_bytes": report.free_bytes if report.HasField("free_bytes") else None,
    }


def unreported(state: MemberState) -> MemberStatus:
    """Return the keys of a member's row for a member that has sent no report."""
    return {
        "state": state.value,
        "reason": "",
        "reason_code": "",
        "problems": [],
        "versions": {},
        "is_unreached": False,
        "is_unresponsive": False,
        "since": None,
        "heard_ms": None,
        "round_trip_ms": None,
        "uptime_s": None,
        "database_bytes": None,
        "log_bytes": None,
        "free_bytes": None,
    }
