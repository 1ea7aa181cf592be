"""The reports in which each member tells every other how it is, about once a second.

They do not pass through the leader, so they survive elections and a lost majority. They also
carry the audit trail to members that have another one.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from raftdjango.entries import member_name
from raftdjango.node.members.versions import corrected, differences
from raftdjango.node.status.audit_trail.files import storable, wall_time
from raftdjango.node.status.condition import LAG_ENTRIES_MAX, Lateness, condition_of
from raftdjango.node.status.summary import summarize
from raftdjango.wire.peer_pb2 import MemberReport
from raftdjango.wire.status import MemberState

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from raftdjango.node.raft.state import GroupState
    from raftdjango.node.status.audit_trail.keeper import AuditTrailKeeper
    from raftdjango.node.status.machine import MachineFacts

logger = logging.getLogger("raftdjango.node")

REPORT_S = 1.0
TEXT_MAX = 2000
"""Longer texts are cut, so that a report never delays a heartbeat."""
MACHINE_KEYS = ("database_bytes", "log_bytes", "free_bytes")


def silence_s(election_timeout_s: float) -> float:
    """Return for how long nobody must have heard a member until it is down."""
    # However short the election timeout is, one late report must not count.
    return REPORT_S + max(2 * election_timeout_s, REPORT_S)


@dataclass(slots=True)
class _Peer:
    """What this node knows of another member. Times are monotonic seconds."""

    reported_at: float
    """When its last report came or, without one, when this node learned of the member."""
    report: MemberReport | None = None
    lag: int = 0
    """The committed entries that the member had not applied when its report came."""
    round_trip_s: float | None = None
    heard_at: float | None = None
    """When it was last heard by this node, or by a member that has said so."""
    gone_at: float | None = None
    """When its connections ended, unless it has reported since."""


class MemberReports:
    """Sends this node's reports and keeps the others'. Used only on the event loop."""

    def __init__(
        self,
        state: GroupState,
        machine: MachineFacts,
        audit_trail: AuditTrailKeeper,
        *,
        send: Callable[[str, MemberReport], None],
        election_timeout_s: float,
    ) -> None:
        self._state = state
        self._machine = machine
        self._audit_trail = audit_trail
        self._send = send
        self._silent_s = silence_s(election_timeout_s)
        self._lateness = Lateness()
        self._peers: dict[str, _Peer] = {}
        self._began = self._own_since = state.now()
        self._own = MemberReport()
        self._committed = 0
        """The highest commit index that any member has reported."""

    # -- sending and receiving -----------------------------------------------------------------

    def send(self, status: Mapping[str, Any], replicas: bytes = b"") -> None:
        """Send all other members a report, given this node's status after `describe`."""
        self._own.replicas = replicas
        others = [row for row in status["members"] if row["member"] != self._state.node_id]
        self._peers = {row["member"]: self._peer(row["member"]) for row in others}
        for row in others:
            if row["state"] == MemberState.DOWN and row["heard_ms"] is not None:
                self._own.silent_ms[row["member"]] = row["heard_ms"]
        for member in self._peers:
            self._send_to(member)

    def _send_to(self, member: str) -> None:
        peer, now = self._peer(member), self._state.now()
        report = MemberReport()
        report.CopyFrom(self._own)
        report.sent_s, report.audit_trail_digest = now, self._audit_trail.digest
        if peer.report is not None:
            report.echo_s = peer.report.sent_s + (now - peer.reported_at)
            is_heard = now - peer.reported_at < self._silent_s
            if is_heard and peer.report.audit_trail_digest != report.audit_trail_digest:
                report.audit_trail.events.extend(self._audit_trail.events)
        self._send(member, report)

    def receive(self, sender: str, report: MemberReport) -> None:
        """Keep a member's report. Answer at once if that member has not heard this node yet."""
        peer, now = self._peer(sender), self._state.now()
        is_new = peer.report is None or peer.gone_at is not None
        if peer.report is None or peer.report.versions != report.versions:
            for difference in differences(member_name(sender), report.versions):
                logger.warning("%s", difference)
        self._committed = max(self._committed, report.commit_index)
        peer.report, peer.reported_at, peer.heard_at, peer.gone_at = report, now, now, None
        peer.lag = max(0, self._commit_index - report.applied_index)
        # After a reboot, an echo may be of the clock that this machine had before.
        if report.HasField("echo_s") and self._began <= report.echo_s <= now:
            peer.round_trip_s = now - report.echo_s
        for member, silent_ms in report.silent_ms.items():
            if member in self._peers and self._peers[member].heard_at is None:
                self._peers[member].heard_at = now - silent_ms / 1000
        if report.HasField("audit_trail"):
            self._audit_trail.add(report.audit_trail.events)
        if self._own.state and (is_new or not report.HasField("echo_s")):
            self._send_to(sender)

    def on_gone(self, member: str) -> None:
        """Note that no connection to this member is left, which makes it down at once."""
        peer = self._peer(member)
        if peer.gone_at is None:
            peer.gone_at = self._state.now()

    # -- the status ----------------------------------------------------------------------------

    def describe(self, status: dict[str, Any]) -> None:
        """Add to this node's status how each member is, and the health of the cluster."""
        now, me = self._state.now(), self._state.node_id
        others = [row for row in status["members"] if row["member"] != me]
        for row in others:
            row.update(self._describe_peer(row, now))
        status["unreached"] = [row["id"] for row in others if row["is_unreached"]]
        status["certificate_warning"] = self._machine.certificate_warning()
        lag = max(0, self._commit_index - self._state.applied_index)
        self._own = self._make_own(status, lag, now)
        for row in status["members"]:
            if row["member"] == me:
                row.update(_facts_of(self._own, 0.0), lag=lag, heard_ms=0)
        self._drop_former_leaders(status, others)
        status["last_backup"] = self._audit_trail.latest("backup")
        status["last_comparison"] = self._audit_trail.latest("comparison")
        status["health"] = summarize(status)

    def _make_own(self, status: Mapping[str, Any], lag: int, now: float) -> MemberReport:
        is_late = self._lateness.is_late(now, self._commit_index, self._state.applied_index)
        is_catching_up = self._own.state != MemberState.UP and lag > LAG_ENTRIES_MAX
        condition = condition_of(status, is_behind=is_late or is_catching_up)
        if condition.state != self._own.state:
            self._own_since = now
        report = MemberReport(
            state=condition.state,
            reason=storable(condition.reason, TEXT_MAX),
            state_s=now - self._own_since,
            role=status["role"],
            term=status["term"],
            commit_index=status["commit_index"],
            applied_index=status["applied_index"],
            log_bytes=status["log_disk_bytes"],
            **self._machine.facts(),
        )
        for text, next_step in condition.problems:
            report.problems.add(text=storable(text, TEXT_MAX), next_step=next_step)
        return report

    def _describe_peer(self, row: Mapping[str, Any], now: float) -> dict[str, Any]:
        peer = self._peer(row["member"])
        if (contact_ms := row["last_contact_ms"]) is not None:
            contact_at = now - contact_ms / 1000
            peer.heard_at = contact_at if peer.heard_at is None else max(peer.heard_at, contact_at)
        heard_at, report = peer.heard_at, peer.report
        facts = _facts_of(report, now - peer.reported_at)
        facts["heard_ms"] = None if heard_at is None else round(1000 * (now - heard_at))
        if report is not None and peer.gone_at is None and now - peer.reported_at < self._silent_s:
            round_trip_s = peer.round_trip_s
            facts["round_trip_ms"] = None if round_trip_s is None else round(1000 * round_trip_s, 1)
            # A node whose disk is full knows no leader, although the others have one.
            role = report.role if row["voter"] else "observer"
            return facts | {"lag": peer.lag, "role": row["role"] or role}
        facts |= {"reason": "", "problems": [], "since": None, "uptime_s": None}
        if report is not None:
            facts["lag"] = max(0, self._commit_index - report.applied_index)
        if self._is_down(peer, now):
            since = None if heard_at is None else round(wall_time() - (now - heard_at))
            return facts | {"state": MemberState.DOWN.value, "since": since}
        # Only the leader hears it. Just after its connections have ended, that is old news.
        is_unreached = now - peer.reported_at >= self._silent_s
        return facts | {"state": MemberState.UNKNOWN.value, "is_unreached": is_unreached}

    def _is_down(self, peer: _Peer, now: float) -> bool:
        last = self._began if peer.heard_at is None else peer.heard_at
        if now - last >= self._silent_s:
            return True
        return peer.gone_at is not None and last <= peer.gone_at

    def _drop_former_leaders(self, status: Mapping[str, Any], rows: list[dict[str, Any]]) -> None:
        """Correct the role of a leader that has been deposed since its last report."""
        terms = {member: peer.report.term for member, peer in self._peers.items() if peer.report}
        term = max([status["term"], *terms.values()])
        for row in rows:
            is_reported = row["role"] == "leader" and row["id"] != status["leader"]
            if is_reported and (status["leader"] or terms.get(row["member"], 0) < term):
                row["role"] = None

    def _peer(self, member: str) -> _Peer:
        return self._peers.setdefault(member, _Peer(self._state.now()))

    @property
    def _commit_index(self) -> int:
        """The last entry that any member knows to be committed. A full disk stops the core."""
        return max(self._state.commit_index, self._committed)


def _facts_of(report: MemberReport | None, age_s: float) -> dict[str, Any]:
    """Return the keys of a member's row that its last report gives."""
    facts = unreported(MemberState.UNKNOWN)
    if report is None:
        return facts
    return facts | {
        "state": report.state,
        "reason": report.reason,
        "problems": [{"text": each.text, "next_step": each.next_step} for each in report.problems],
        "since": round(wall_time() - report.state_s - age_s),
        "uptime_s": round(report.uptime_s + age_s),
        "versions": corrected(report.versions),
        **{key: getattr(report, key) if report.HasField(key) else None for key in MACHINE_KEYS},
    }


def unreported(state: MemberState) -> dict[str, Any]:
    """Return the keys of a member's row for a member that has sent no report."""
    return {
        "state": state.value,
        "reason": "",
        "problems": [],
        "versions": {},
        "is_unreached": False,
        **dict.fromkeys(("since", "heard_ms", "round_trip_ms", "uptime_s", *MACHINE_KEYS)),
    }
