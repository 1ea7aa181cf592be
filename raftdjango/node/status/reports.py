"""The status reports that each member sends to every other member about once a second.

Reports do not pass through the leader, so they keep flowing during elections and after the majority
is lost. A report also includes the sender's audit trail if the recipient's audit trail differs.
"""

from __future__ import annotations

import logging
from dataclasses import replace
from typing import TYPE_CHECKING

from raftdjango.conf import is_cache_only
from raftdjango.formats.entries import member_name
from raftdjango.formats.wire.peer_pb2 import MemberReport
from raftdjango.formats.wire.status import MemberState, unreported_row
from raftdjango.node.context import Component
from raftdjango.node.members.versions import version_warnings
from raftdjango.node.problems import Problem, ProblemKind
from raftdjango.node.status.audit_trail.files import sanitize_text
from raftdjango.node.status.audit_trail.rehearsals import last_rehearsal
from raftdjango.node.status.clocks import ROUND_TRIP_S_MAX, describe_wrong_clock
from raftdjango.node.status.condition import LAG_ENTRIES_MAX, ApplyDelay, evaluate_condition
from raftdjango.node.status.readiness import readiness_problem
from raftdjango.node.status.site_checks import RecordReader, parse_record
from raftdjango.node.status.summary import SERVING_STATES, SILENT_STATES, summarize
from raftdjango.utils.wall_clock import wall_time

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from raftdjango.formats.wire.status import CheckRecord, MemberStatus, RehearsalStatus, Status
    from raftdjango.node.context import Handlers
    from raftdjango.node.guards.lost_writes import LostWritesGuard
    from raftdjango.node.raft.state import GroupState
    from raftdjango.node.status.audit_trail.keeper import AuditTrailKeeper
    from raftdjango.node.status.machine import MachineInfo
    from raftdjango.node.write_lock.fairness import LockFairness

logger = logging.getLogger("raftdjango.node")

REPORT_INTERVAL_S = 1.0
TEXT_LENGTH_MAX = 2000
"""Maximum length of a text in a report, so that a report never delays a heartbeat."""


def silence_timeout_s(election_timeout_s: float) -> float:
    """Return how long a member must be out of contact with all nodes to be considered down."""
    # Tolerate one late report, even if the election timeout is very short.
    return REPORT_INTERVAL_S + max(2 * election_timeout_s, REPORT_INTERVAL_S)


def report_phase_s(machine: str, machines: Iterable[str]) -> float:
    """Return when, within each interval, a machine sends its reports.

    Reports measure the round-trip time, so they should not coincide with the other periodic work,
    which runs at the start of each second. Nodes on one host share that clock, so each machine also
    gets a different phase.
    """
    names = sorted({machine, *machines})
    return REPORT_INTERVAL_S * (names.index(machine) + 1) / (len(names) + 1)


class MemberReports(Component):
    """Sends this node's reports, and derives the state of the other members from their reports."""

    def __init__(
        self,
        state: GroupState,
        machine: MachineInfo,
        audit_trail: AuditTrailKeeper,
        lost_writes: LostWritesGuard,
        fairness: LockFairness,
    ) -> None:
        self._state = state
        self._peers = state.peers
        self._machine = machine
        self._lost_writes = lost_writes
        self._fairness = fairness
        self._audit_trail = audit_trail
        self._silence_timeout_s = silence_timeout_s(state.settings.election_timeout_ms / 1000)
        self._apply_delay = ApplyDelay()
        self._started_at = state.now()
        self._state_since = self._started_at
        self._own_report = MemberReport()
        self._record_reader = RecordReader(state.directory)
        self._own_checks = b""
        self._reported_commit_index = 0
        """The highest commit index that any member has reported."""
        state.problems.watch(ProblemKind.CERTIFICATE, machine.certificate_warning)
        state.problems.watch(ProblemKind.CLOCK, self._describe_clock)

    def handlers(self) -> Handlers:
        return {MemberReport: self._receive}

    # -- Sending and receiving -----------------------------------------------------------------

    def are_all_members_current(self) -> bool:
        """Return whether no member lags, and all other members report that they are up."""
        state = self._state
        others = state.core.membership.members - {state.node_id}
        return self._commit_index <= state.applied_index and all(map(self._is_current, others))

    def _is_current(self, member: str) -> bool:
        peer = self._peers[member]
        report = peer.last(MemberReport, self._silence_timeout_s)
        is_up = report is not None and report.state == MemberState.UP and peer.gone_at is None
        return is_up and not peer.lag

    def rebuild_own_report(self, status: Status) -> str:
        """Combine an earlier status with this node's current problems. Return the node's state."""
        self._own_report = self._build_own_report(status, 0, self._state.now())
        return self._own_report.state

    def send(self, status: Status, replicas: bytes) -> None:
        """Send a report to every other member. `status` must have been passed to `describe`."""
        self._own_report.replicas = replicas
        self._own_checks = self._record_reader.read()
        row_by_peer = {row["member"]: row for row in status["members"]}
        row_by_peer.pop(self._state.node_id, None)
        for member in self._peers.keys() - row_by_peer.keys() - self._state.roster.rows.keys():
            del self._peers[member]
        for member, row in row_by_peer.items():
            if row["state"] == MemberState.DOWN and row["heard_ms"] is not None:
                self._own_report.silent_ms[member] = row["heard_ms"]
        for member in row_by_peer:
            self._send_to(member)

    def _send_to(self, member: str) -> None:
        peer = self._peers[member]
        report = MemberReport()
        report.CopyFrom(self._own_report)
        report.sent_s = self._state.now()
        report.audit_trail_digest = self._audit_trail.digest
        report.wall_s = wall_time()
        report.checks = self._own_checks
        self._lost_writes.add_to_report(member, report)
        peer_report = peer.last(MemberReport)
        if peer_report is not None:
            age_s = peer.age_s(MemberReport)
            report.echo_s = peer_report.sent_s + age_s
            trail_differs = peer_report.audit_trail_digest != report.audit_trail_digest
            if age_s < self._silence_timeout_s and trail_differs:
                report.audit_trail.events.extend(self._audit_trail.events)
        self._state.transport.send(member, report)

    def _receive(self, sender: str, report: MemberReport) -> None:
        """Process a report. Reply immediately if the sender is still missing this node's report."""
        peer = self._peers[sender]
        now = self._state.now()
        is_new = peer.versions is None or peer.gone_at is not None
        versions = dict(sorted(report.versions.items()))
        if peer.versions != versions:
            for difference in version_warnings(member_name(sender), versions):
                logger.warning("%s", difference)
        self._lost_writes.on_report(sender, report)
        peer.versions = versions
        peer.heard_at = now
        peer.gone_at = None
        self._record_progress(sender, report, now)
        self._record_timing(sender, report, now)
        self._record_silent_members(report, now)
        if report.HasField("audit_trail"):
            self._audit_trail.add(report.audit_trail.events)
        if self._own_report.state and (is_new or not report.HasField("echo_s")):
            self._send_to(sender)

    def _record_progress(self, sender: str, report: MemberReport, now: float) -> None:
        """Update the sender's lag, and compare this node's progress with the sender's."""
        peer = self._peers[sender]
        # Log indexes from a diverged history cannot be used to measure this node's lag.
        self._reported_commit_index = (
            0 if peer.diverged_at else max(self._reported_commit_index, report.commit_index)
        )
        peer.lag = max(0, self._commit_index - report.applied_index)
        if report.state in SERVING_STATES and not peer.diverged_at:
            self._fairness.on_peer_applied(report.applied_index, self._state.applied_index, now)

    def _record_timing(self, sender: str, report: MemberReport, now: float) -> None:
        """Update the round-trip time to the sender and the offset between the two wall clocks."""
        peer = self._peers[sender]
        # Check the range, because the echoed timestamp may predate a reboot of this machine.
        if report.HasField("echo_s") and self._started_at <= report.echo_s <= now:
            peer.round_trip_s = now - report.echo_s
            if peer.round_trip_s < ROUND_TRIP_S_MAX:
                peer.clock_ahead_s = wall_time() - report.wall_s

    def _record_silent_members(self, report: MemberReport, now: float) -> None:
        """Use the report's last contact time for each member that this node has not heard from."""
        for member, silent_ms in report.silent_ms.items():
            if member in self._peers and self._peers[member].heard_at is None:
                self._peers[member].heard_at = now - silent_ms / 1000

    # -- The status ----------------------------------------------------------------------------

    def describe(self, status: Status) -> None:
        """Add the state of each member and the health of the cluster to this node's status."""
        now = self._state.now()
        node_id = self._state.node_id
        others = [row for row in status["members"] if row["member"] != node_id]
        for row in others:
            self._describe_peer(row, now)
        status["unreached"] = [row["id"] for row in others if row["is_unreached"]]
        lag = max(0, self._commit_index - self._state.applied_index)
        self._own_report = self._build_own_report(status, lag, now)
        for row in status["members"]:
            if row["member"] == node_id:
                row.update(_reported_row(self._own_report, age_s=0.0))
                row["lag"] = lag
                row["heard_ms"] = 0
        self._clear_deposed_leader_roles(status, others)
        status["last_backup"] = self._audit_trail.latest("backup")
        if is_cache_only(self._state.name):
            # A manual backup must not make Prometheus expect further backups of the cache.
            status["last_backup"] = None
        status["last_alert"] = self._audit_trail.latest_alert()
        status["last_comparison"] = self._audit_trail.latest("comparison")
        status["last_rehearsal"] = self._describe_rehearsal()
        status["checks"] = self._describe_checks(others)
        status["health"] = summarize(status)

    def _describe_checks(self, others: list[MemberStatus]) -> dict[str, CheckRecord]:
        encoded = {self._state.machine: self._own_checks}
        for row in others:
            report = self._peers[row["member"]].last(MemberReport)
            if report is not None and row["state"] not in SILENT_STATES:
                encoded[row["id"]] = report.checks
        return {name: record for name, data in encoded.items() if (record := parse_record(data))}

    def _describe_rehearsal(self) -> RehearsalStatus | None:
        last = last_rehearsal(self._audit_trail.events)
        # Without an archive, no later rehearsal could clear a failure.
        if last is None or not self._state.settings.archive:
            return None
        return {
            "time": round(last.time),
            "node": last.node,
            "text": last.text,
            "failed": last.has_failed,
        }

    def _describe_clock(self) -> str:
        ahead_s_by_peer = {}
        for member in self._peers.recent(MemberReport, self._silence_timeout_s):
            offset_s = self._peers[member].clock_ahead_s
            if offset_s is not None:
                ahead_s_by_peer[member] = offset_s
        return describe_wrong_clock(self._state.machine, ahead_s_by_peer)

    def _build_own_report(self, status: Status, lag: int, now: float) -> MemberReport:
        state = self._state
        reason = readiness_problem(state)
        is_late = self._apply_delay.is_late(now, self._commit_index, state.applied_index)
        is_catching_up = self._own_report.state != MemberState.UP and lag > LAG_ENTRIES_MAX
        warnings = [*state.problems.warnings(), *self._network_problems(status)]
        condition = evaluate_condition(
            reason,
            warnings,
            is_behind=is_late or is_catching_up,
            has_diverged=bool(state.problems[ProblemKind.DIFFERS]),
        )
        if condition.state != self._own_report.state:
            self._state_since = now
        report = MemberReport(
            state=condition.state,
            state_s=now - self._state_since,
            role=status["role"],
            term=status["term"],
            commit_index=status["commit_index"],
            applied_index=status["applied_index"],
            log_bytes=status["log_disk_bytes"],
        )
        if reason is not None:
            report.reason = sanitize_text(reason.detail, TEXT_LENGTH_MAX)
            report.reason_code = reason.code
        self._machine.describe(state, report)
        for problem in condition.problems:
            shortened = replace(problem, text=sanitize_text(problem.text, TEXT_LENGTH_MAX))
            report.problems.add(**shortened.to_member_json())
        return report

    def _network_problems(self, status: Status) -> Iterator[Problem]:
        """Yield a problem for each member that this node cannot communicate with."""
        problems = self._state.problems
        faults = status["peer_faults"]
        for peer, fault in faults.items():
            detail = f"{self._state.machine} cannot communicate with {peer}. {fault}"
            yield problems.record(ProblemKind.PEER_FAULT, detail)
        for peer in status["unreached"]:
            if peer not in faults:
                # Both machines must report the same text, so that `summary.py` shows it only once.
                machines = " and ".join(sorted([status["node"], peer]))
                detail = f"{machines} cannot reach each other, although the leader can reach both."
                yield problems.record(ProblemKind.UNREACHED, detail)

    def _describe_peer(self, row: MemberStatus, now: float) -> None:
        """Complete another member's status row from its latest report and its last contact."""
        peer = self._peers[row["member"]]
        if (contact_ms := row["last_contact_ms"]) is not None:
            contact_at = now - contact_ms / 1000
            peer.heard_at = contact_at if peer.heard_at is None else max(peer.heard_at, contact_at)
        report = peer.last(MemberReport)
        age_s = peer.age_s(MemberReport)
        row.update(_reported_row(report, age_s))
        row["heard_ms"] = None if peer.heard_at is None else round(1000 * (now - peer.heard_at))
        if report is not None and peer.gone_at is None and age_s < self._silence_timeout_s:
            self._describe_reporting_peer(row, report)
        else:
            self._describe_silent_peer(row, report, age_s, now)

    def _describe_reporting_peer(self, row: MemberStatus, report: MemberReport) -> None:
        peer = self._peers[row["member"]]
        round_trip_s = peer.round_trip_s
        row["round_trip_ms"] = None if round_trip_s is None else round(1000 * round_trip_s, 1)
        # If this node's disk is full, it knows of no leader even though the other members have one.
        if not row["role"]:
            row["role"] = report.role if row["voter"] else "observer"
        row["lag"] = peer.lag

    def _describe_silent_peer(
        self, row: MemberStatus, report: MemberReport | None, age_s: float, now: float
    ) -> None:
        """Complete the row of a member whose latest report is missing or outdated."""
        peer = self._peers[row["member"]]
        heard_at = peer.heard_at
        row.update(
            {"reason": "", "reason_code": "", "problems": [], "since": None, "uptime_s": None}
        )
        if report is not None:
            row["lag"] = max(0, self._commit_index - report.applied_index)
        silent_since = self._started_at if heard_at is None else heard_at
        # The leader's report is delayed, so the contact times in that report appear too recent.
        is_disconnected = (
            peer.gone_at is not None and silent_since <= peer.gone_at + REPORT_INTERVAL_S
        )
        if self._state.roster.is_outside_cluster:
            # Members send reports only to other members, so their silence does not imply an outage.
            row["state"] = MemberState.UNKNOWN.value
        elif is_disconnected or now - silent_since >= self._silence_timeout_s:
            row["state"] = MemberState.DOWN.value
            row["is_unresponsive"] = self._state.transport.may_be_running(row["id"])
            row["since"] = None if heard_at is None else round(wall_time() - (now - heard_at))
        else:
            # Only the leader has had recent contact with the member. That contact may predate a
            # disconnect, so do not report a network problem until the member's report is outdated.
            row["state"] = MemberState.UNKNOWN.value
            row["is_unreached"] = age_s >= self._silence_timeout_s

    def _clear_deposed_leader_roles(self, status: Status, rows: list[MemberStatus]) -> None:
        """Correct the role of a leader that has been deposed since its last report."""
        reports = self._peers.recent(MemberReport)
        term_by_member = {member: report.term for member, report in reports.items()}
        latest_term = max([status["term"] or 0, *term_by_member.values()])
        for row in rows:
            claims_leadership = row["role"] == "leader" and row["id"] != status["leader"]
            if claims_leadership and (
                status["leader"] or term_by_member.get(row["member"], 0) < latest_term
            ):
                row["role"] = None

    @property
    def _commit_index(self) -> int:
        """The highest commit index that is known to any member.

        This node's own commit index is not enough, because a full disk stops its Raft core.
        """
        return max(self._state.commit_index, self._reported_commit_index)


def _reported_row(report: MemberReport | None, age_s: float) -> MemberStatus:
    """Return the fields of a member's status row that come from its latest report."""
    row = unreported_row(MemberState.UNKNOWN)
    if report is None:
        return row
    return row | {
        "state": report.state,
        "reason": report.reason,
        "reason_code": report.reason_code,
        "problems": [
            {"code": problem.code, "text": problem.text, "next_step": problem.next_step}
            for problem in report.problems
        ],
        "since": round(wall_time() - report.state_s - age_s),
        "uptime_s": round(report.uptime_s + age_s),
        "versions": dict(sorted(report.versions.items())),
        "database_bytes": report.database_bytes if report.HasField("database_bytes") else None,
        "log_bytes": report.log_bytes if report.HasField("log_bytes") else None,
        "free_bytes": report.free_bytes if report.HasField("free_bytes") else None,
    }
