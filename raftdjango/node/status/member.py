"""Collects the facts about a group that `raftctl status --json` prints.

A follower knows about the other members only from the leader's reports (`LeaderFacts`), and
`members_told_ms` is the age of the last report. An unknown value is null, never a guess.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from raftdjango.entries import MemberRole, member_name
from raftdjango.node.raft.loop import monotonic_ms
from raftdjango.wire.old_releases import OLD_WORKER

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from raftcore import Status
    from raftcore.storage.wal import WriteAheadLog
    from raftdjango.node.database.comparing import Verifier
    from raftdjango.node.database.long_entry import LongEntry
    from raftdjango.node.link.roster import Roster
    from raftdjango.node.raft.compaction import LogCompactor
    from raftdjango.node.raft.leader_facts import LeaderFacts
    from raftdjango.node.raft.log_writer import LogWriter
    from raftdjango.node.raft.state import GroupState
    from raftdjango.node.raft.stuck.rejection import Rejection
    from raftdjango.node.status.readiness import Readiness
    from raftdjango.system_tables.members import MemberRow
    from raftdjango.wire.peer_pb2 import MemberFact, MemberFacts
    from raftdjango.write_lock.node import Locks


@dataclass(frozen=True, slots=True, kw_only=True)
class StatusReport:
    """Collects the status of one group from its parts. Used only on the event loop."""

    state: GroupState
    roster: Roster
    leader_facts: LeaderFacts
    store: WriteAheadLog
    log: LogWriter
    compaction: LogCompactor
    readiness: Readiness
    verifier: Verifier
    locks: Locks
    held_up: Callable[[], str]
    """Names the process that keeps the applier waiting, or returns ""."""
    long_entry: LongEntry
    rejection: Rejection
    queues: Callable[[], dict[str, int]]

    def facts(self) -> dict[str, Any]:
        """Return the present status, ready to be encoded as JSON."""
        state, store, now_ms = self.state, self.store, monotonic_ms()
        # A core that was stopped by a full disk still reports its old role and leader.
        status = replace(state.core.status(now_ms), role=state.role, leader=state.leader)
        report, age_ms = self.leader_facts.under(status, now_ms) or (None, None)
        reason = self.readiness.not_ready_reason()
        return {
            "node": state.machine,
            "group": state.name,
            "cluster_id": state.cluster_id.hex(),
            "role": status.role.name.lower(),
            "term": status.term,
            "leader": member_name(status.leader) if status.leader else None,
            "level": state.level,
            "commit_index": status.commit_index,
            "applied_index": state.applied_index,
            "last_index": status.last_index,
            "log_bytes": store.content_bytes,
            "log_disk_bytes": store.size_bytes,
            "log_first_index": store.first_index,
            "log_compacted": store.first_index > 1,
            "log_held_up_by": self.compaction.held_up_by(report) if report is not None else [],
            "log_syncs": self.log.syncs,
            "members": member_facts(status, self.roster.rows, report, age_ms or 0),
            "expected": {
                member_name(row.node_id): row.url
                for row in self.roster.rows.values()
                if row.role is MemberRole.EXPECTED
            },
            "peer_faults": self.readiness.peer_faults(),
            "members_told_ms": age_ms,
            "disk_low": state.disk_low or state.disk_full,
            "ready": not reason,
            "not_ready_reason": reason,
            "may_serve_reads": self.readiness.may_serve_reads(),
            "being_added": self.readiness.is_being_added(),
            "read_only": state.is_read_only,
            "differs": self.verifier.differs,
            "other_cluster": state.other_cluster,
            "old_worker": OLD_WORKER if state.has_old_worker else "",
            "damage": state.damage,
            "healed": state.healed,
            "from_copy": state.is_from_copy,
            "suspect": self.verifier.is_suspect,
            "compared_index": self.verifier.equal_at or None,
            "long_entry": self.long_entry.facts(),
            **self.rejection.facts(),
            "queues": self.queues(),
            "turns": self.locks.keeper.status(),
            "write_lock_holder": self.held_up() or None,
        }


def member_facts(
    status: Status, rows: Mapping[str, MemberRow], report: MemberFacts | None, age_ms: int
) -> list[dict[str, Any]]:
    """Return one dictionary per member. `report` is the leader's last one, `age_ms` old."""
    reported = {fact.id: fact for fact in report.members} if report is not None else {}
    last_index = report.last_index if report is not None else 0
    facts = []
    for member in status.members:
        me = member.id == status.node_id
        leads = member.id == status.leader
        fact = reported.get(member.id)
        if fact is not None and not leads and not fact.HasField("last_contact_ms"):
            # This leader has never heard from the member, so its figures are only initial values.
            fact = None
        contact = member.last_contact_ms  # This node's own contact is the better source.
        if contact is None and fact is not None and fact.HasField("last_contact_ms"):
            contact = fact.last_contact_ms + age_ms
        role: str | None = None
        if me:
            role = status.role.name.lower()
        elif leads:
            role = "leader"
        elif fact is not None:
            role = "follower"
        if role == "follower" and not member.voter:
            role = "observer"
        row = rows.get(member.id)
        facts.append(
            {
                "id": member_name(member.id),
                "address": row.url if row is not None else "",
                "role": role,
                "voter": member.voter,
                "member": member.id,
                "wanted": row.role.name.lower() if row is not None else None,
                "match_index": _match_index(status, fact, me=me),
                "lag": max(0, last_index - fact.match_index) if fact is not None else None,
                "last_contact_ms": contact,
            }
        )
    return facts


def _match_index(status: Status, fact: MemberFact | None, *, me: bool) -> int | None:
    if fact is not None:
        return fact.match_index
    return status.last_index if me else None
