"""What a node tells of one of its groups: the facts of `raftctl status --json`.

What a follower knows of the others is the leader's word (`leader_facts`), and `members_told_ms` says how
old that is.  What is not known is null, never a guess.
"""

from __future__ import annotations

import time
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from raftdjango.entries import MemberRole, member_name
from raftdjango.node.limits import DISK_STALL_S
from raftdjango.node.raft.loop import monotonic_ms
from raftdjango.node.sqlite_lock_holder import process_with_lock

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftcore import Status
    from raftdjango.node.group import Group
    from raftdjango.node.startup import OpenedGroup
    from raftdjango.node.startup_checks import MemberRow
    from raftdjango.wire.peer_pb2 import MemberFact, MemberFacts


def member_facts(
    status: Status, rows: Mapping[str, MemberRow], told: MemberFacts | None, told_ms: int
) -> list[dict[str, Any]]:
    """One dictionary per member; `told` is the leader's word, `told_ms` old."""
    said = {fact.id: fact for fact in told.members} if told is not None else {}
    last_index = told.last_index if told is not None else 0
    facts = []
    for member in status.members:
        me = member.id == status.node_id
        leads = member.id == status.leader
        fact = said.get(member.id)
        if fact is not None and not leads and not fact.HasField("last_contact_ms"):
            # Not heard by this leader: what it would say is only what every leader begins with.
            fact = None
        contact = member.last_contact_ms  # what was heard first-hand is the better word
        if contact is None and fact is not None and fact.HasField("last_contact_ms"):
            contact = fact.last_contact_ms + told_ms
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


READY_LAG_MAX = 10_000
"""Committed entries that a node may still have to apply and call itself ready."""
LOCK_WAIT_S = 1.0
"""After so long beyond the applier's own patience without the database's write lock, a node is not ready and names the holder."""


def not_ready_reason(group: Group, opened: OpenedGroup) -> str:
    """Why the group does not serve writes and fresh reads now; empty when it does."""
    status = group.core.status(monotonic_ms())
    if group.disk_full:
        return group.disk_full
    if group.stopping:
        return "stopping"
    if group.applier_fault:
        return f"stopped applying: {group.applier_fault}"
    if why := group.forming.evicted or group.comparing.differs:
        return why
    if (stalled_s := group.log.stalled_s) > DISK_STALL_S:
        return f"the disk has not answered for {stalled_s:.0f} s"
    if holder := lock_holder(group, opened):
        return f"the database's write lock is held by {holder}"
    if group.forming.is_left_out:
        return group.forming.left_out
    if status.leader is None:
        return "no leader is known: most likely no majority of the nodes can be reached"
    if not group.cluster_id:
        return "the cluster has not formed yet"
    return _lag(group, status)


def _lag(group: Group, status: Status) -> str:
    """What the database lacks; empty if it is no more than usual."""
    told, _ = group.leader_facts.under(status, monotonic_ms()) or (None, 0)
    if told is not None and any(m.copy_from for m in told.members if m.id == group.node_id):
        return "it lacks entries that the leader has no more, and takes a copy of the database"
    if status.commit_index - group.applied_index > READY_LAG_MAX:
        return f"{status.commit_index - group.applied_index} committed entries are not applied yet"
    if not group.has_caught_up:
        return f"it is at index {group.applied_index} and still applies what was committed before it started"
    return ""


def lock_holder(group: Group, opened: OpenedGroup) -> str:
    """The process that keeps the applier from the write lock for too long; empty while none does."""
    since = group.applier.locked_since
    if not since or time.monotonic() - since < LOCK_WAIT_S:
        return ""
    # The holder of the cluster's write lock may keep it: only entries that change no rows wait for it.
    return "" if group.locks.is_held_here else process_with_lock(opened.database)


def group_status(group: Group, opened: OpenedGroup) -> dict[str, Any]:
    """All facts of one group."""
    now_ms = monotonic_ms()
    # A core that was stopped for want of room still takes itself for what it was.
    status = replace(group.core.status(now_ms), role=group.role, leader=group.leader)
    told, told_ms = group.leader_facts.under(status, now_ms) or (None, None)
    reason = not_ready_reason(group, opened)
    return {
        "node": member_name(group.node_id),
        "group": group.name,
        "cluster_id": group.cluster_id.hex(),
        "role": status.role.name.lower(),
        "term": status.term,
        "leader": member_name(status.leader) if status.leader else None,
        "level": group.level,
        "commit_index": status.commit_index,
        "applied_index": group.applied_index,
        "last_index": status.last_index,
        "log_bytes": opened.store.content_bytes,
        "log_disk_bytes": opened.store.size_bytes,
        "log_first_index": opened.store.first_index,
        "log_compacted": opened.store.first_index > 1,
        "log_held_up_by": group.compaction.held_up_by(told) if told is not None else [],
        "log_syncs": group.log.syncs,
        "members": member_facts(status, group.forming.rows, told, told_ms or 0),
        "expected": {
            member_name(row.node_id): row.url
            for row in group.forming.rows.values()
            if row.role is MemberRole.EXPECTED
        },
        "members_told_ms": told_ms,
        "disk_low": group.disk_low or group.disk_full,
        "ready": not reason,
        "not_ready_reason": reason,
        "differs": group.comparing.differs,
        "from_copy": group.is_from_copy,
        "suspect": group.comparing.is_suspect,
        "compared_index": group.comparing.equal_at or None,
        "queues": {
            "proposals": len(group.proposals),
            "proposal_bytes": group.proposals.waiting_bytes,
            "reads": len(group.reads),
            "log_bytes": group.log.pending_bytes,
            "apply_bytes": group.applier.pending_bytes,
            "connections": len(group.channel),
        },
        "turns": group.locks.keeper.status(),
        "write_lock_holder": lock_holder(group, opened) or None,
    }
