"""A member's piece of the status: its role, its log, the other members, and its problems by key.

A follower knows how far the other members are only from the leader's facts, and `members_told_ms`
is their age.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from raftdjango.entries import MemberRole, member_name
from raftdjango.node.context import Part
from raftdjango.node.problems import Kind
from raftdjango.node.raft.leader_info import leader_facts
from raftdjango.node.raft.loop import monotonic_ms

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftcore import Status as CoreStatus
    from raftdjango.node.database.local import LocalDatabase
    from raftdjango.node.raft.replication import Replication
    from raftdjango.node.raft.state import GroupState
    from raftdjango.system_tables.members import MemberRow
    from raftdjango.wire.peer_pb2 import MemberInfo, MemberProgress
    from raftdjango.wire.status import MemberStatus, Status


@dataclass(frozen=True)
class RaftStatus(Part):
    """Reads the status off the write path, which has no time to keep one."""

    state: GroupState
    raft: Replication
    database: LocalDatabase

    def status(self) -> Status:
        state, raft, store, problems = (
            self.state,
            self.raft,
            self.state.opened.store,
            self.state.problems,
        )
        # A core that was stopped by a full disk still reports its old role and leader.
        status = replace(state.core.status(monotonic_ms()), role=state.role, leader=state.leader)
        facts, age_ms = leader_facts(state.peers, status) or (None, None)
        damage = problems[Kind.DAMAGED]
        return {
            "role": status.role.name.lower(),
            "term": status.term,
            "leader": member_name(status.leader) if status.leader else None,
            "commit_index": status.commit_index,
            "last_index": status.last_index,
            "log_bytes": store.content_bytes,
            "log_disk_bytes": store.size_bytes,
            "log_first_index": store.first_index,
            "log_compacted": store.first_index > 1,
            "log_held_up_by": raft.compaction.held_up_by(facts) if facts is not None else [],
            "log_syncs": raft.log.syncs,
            "members": member_facts(status, state.roster.rows, facts, age_ms or 0),
            "expected": {
                member_name(row.node_id): row.url
                for row in state.roster.rows.values()
                if row.role is MemberRole.EXPECTED
            },
            "peer_faults": state.transport.faults(),
            "members_told_ms": age_ms,
            "read_only": state.is_read_only,
            # Released keys that repeat some problems. New kinds appear only under `health`.
            "disk_low": problems[Kind.DISK_LOW] or problems[Kind.DISK_FULL],
            "differs": problems[Kind.RESYNCING] or problems[Kind.DIFFERS],
            "damage": damage + state.waits_for if damage else problems[Kind.MAY_BE_DAMAGED],
            "other_cluster": problems[Kind.OTHER_CLUSTER],
            "old_worker": problems[Kind.OLD_WORKER],
            "certificate_warning": problems[Kind.CERTIFICATE],
            "queues": {
                "proposals": len(raft.proposals),
                "proposal_bytes": raft.proposals.waiting_bytes,
                "reads": len(raft.reads),
                "log_bytes": raft.log.pending_bytes,
                "apply_bytes": self.database.runner.pending_bytes,
            },
            "turns": raft.locks.keeper.status(),
        }


def member_facts(
    status: CoreStatus, rows: Mapping[str, MemberRow], report: MemberInfo | None, age_ms: int
) -> list[MemberStatus]:
    """Return one dictionary per member. `report` is the leader's last one, `age_ms` old."""
    reported = {fact.id: fact for fact in report.members} if report is not None else {}
    last_index = report.last_index if report is not None else 0
    facts: list[MemberStatus] = []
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


def _match_index(status: CoreStatus, fact: MemberProgress | None, *, me: bool) -> int | None:
    if fact is not None:
        return fact.match_index
    return status.last_index if me else None
