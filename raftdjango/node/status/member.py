"""A member's section of the status: its role, its log, the other members and selected problems.

A follower learns the progress of the other members only from the leader's reports. The key
`members_told_ms` is the age of the latest report.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from raftdjango.formats.entries import MemberRole, member_name
from raftdjango.node.context import Component
from raftdjango.node.problems import ProblemKind, join_sentences
from raftdjango.node.raft.leader_info import current_leader_info
from raftdjango.node.raft.loop import monotonic_ms

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftcore import MemberStatus as CoreMemberStatus
    from raftcore import Status as CoreStatus
    from raftdjango.formats.system_tables.members import MemberRow
    from raftdjango.formats.wire.peer_pb2 import MemberInfo, MemberProgress
    from raftdjango.formats.wire.status import MemberStatus, Status
    from raftdjango.node.database.local import LocalDatabase
    from raftdjango.node.raft.replication import RaftReplication
    from raftdjango.node.raft.state import GroupState


@dataclass(frozen=True)
class RaftStatus(Component):
    """Builds the status on demand, so that the write path does not spend time maintaining it."""

    state: GroupState
    raft: RaftReplication
    database: LocalDatabase

    def status(self) -> Status:
        state = self.state
        raft = self.raft
        store = state.opened.store
        problems = state.problems
        status = state.core.status(monotonic_ms())
        # A core that was stopped by a full disk still reports its old role and leader.
        if (status.role, status.leader) != (state.role, state.leader):
            status = replace(status, role=state.role, leader=state.leader)
        report, age_ms = current_leader_info(state.peers, status) or (None, None)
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
            "log_held_up_by": raft.compaction.lagging_members(report) if report is not None else [],
            "log_syncs": raft.log.syncs,
            "members": member_rows(status, state.roster.rows, report, age_ms or 0),
            "expected": self._expected_members(),
            "peer_faults": state.transport.faults(),
            "members_told_ms": age_ms,
            "read_only": state.is_read_only,
            "has_serving_peer": state.has_serving_peer,
            # These keys duplicate some problems for backward compatibility. New kinds of problem
            # appear only under `health`.
            "disk_low": problems[ProblemKind.DISK_LOW] or problems[ProblemKind.DISK_FULL],
            "differs": problems[ProblemKind.DIFFERS],
            "damage": self._describe_corruption(),
            "other_cluster": problems[ProblemKind.OTHER_CLUSTER],
            "old_worker": problems[ProblemKind.OLD_WORKER],
            "certificate_warning": problems[ProblemKind.CERTIFICATE],
            "queues": {
                "proposals": len(raft.proposals),
                "proposal_bytes": raft.proposals.waiting_bytes,
                "reads": len(raft.reads),
                "log_bytes": raft.log.pending_bytes,
                "apply_bytes": self.database.runner.pending_bytes,
            },
            "turns": raft.locks.manager.status(),
            "migrating_members": raft.migrations.awaited_machines(),
            "long_row_lock": self._describe_long_row_lock(report),
        }

    def _describe_long_row_lock(self, report: MemberInfo | None) -> str:
        if self.state.leader == self.state.node_id:
            return self.raft.locks.manager.describe_long_row_lock()
        return report.long_row_lock if report is not None else ""

    def _expected_members(self) -> dict[str, str]:
        """Return the name and address of each machine that is expected to join."""
        return {
            member_name(row.node_id): row.url
            for row in self.state.roster.rows.values()
            if row.role is MemberRole.EXPECTED
        }

    def _describe_corruption(self) -> str:
        problems = self.state.problems
        if detail := problems[ProblemKind.DAMAGED]:
            return join_sentences(detail, self.state.wait_reason)
        return problems[ProblemKind.MAY_BE_DAMAGED]


def member_rows(
    status: CoreStatus, rows: Mapping[str, MemberRow], report: MemberInfo | None, age_ms: int
) -> list[MemberStatus]:
    """Return the status row of each member.

    `report` is the leader's latest report, and `age_ms` is the age of that report.
    """
    progress_by_member = _known_progress(status, report)
    last_index = report.last_index if report is not None else 0
    status_rows: list[MemberStatus] = []
    for member in status.members:
        progress = progress_by_member.get(member.id)
        row = rows.get(member.id)
        status_rows.append(
            {
                "id": member_name(member.id),
                "address": row.url if row is not None else "",
                "role": _role(status, member, progress),
                "voter": member.voter,
                "member": member.id,
                "wanted": row.role.name.lower() if row is not None else None,
                "match_index": _match_index(status, member, progress),
                "lag": max(0, last_index - progress.match_index) if progress is not None else None,
                "last_contact_ms": _last_contact_ms(member, progress, age_ms),
            }
        )
    return status_rows


def _known_progress(status: CoreStatus, report: MemberInfo | None) -> dict[str, MemberProgress]:
    """Return the progress of each member according to the leader's report.

    Followers that have never responded to the leader are omitted, because the report contains only
    default values for them.
    """
    if report is None:
        return {}
    return {
        progress.id: progress
        for progress in report.members
        if progress.id == status.leader or progress.HasField("last_contact_ms")
    }


def _role(
    status: CoreStatus, member: CoreMemberStatus, progress: MemberProgress | None
) -> str | None:
    if member.id == status.node_id:
        role = status.role.name.lower()
    elif member.id == status.leader:
        role = "leader"
    elif progress is not None:
        role = "follower"
    else:
        return None
    if role == "follower" and not member.voter:
        return "observer"
    return role


def _match_index(
    status: CoreStatus, member: CoreMemberStatus, progress: MemberProgress | None
) -> int | None:
    if progress is not None:
        return progress.match_index
    return status.last_index if member.id == status.node_id else None


def _last_contact_ms(
    member: CoreMemberStatus, progress: MemberProgress | None, age_ms: int
) -> int | None:
    """Return the time since the last contact, preferring this node's own data to the leader's."""
    if member.last_contact_ms is not None:
        return member.last_contact_ms
    if progress is not None and progress.HasField("last_contact_ms"):
        return progress.last_contact_ms + age_ms
    return None
