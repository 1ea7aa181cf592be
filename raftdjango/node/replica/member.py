"""Makes a member the source of replicas: what it tells them, and when it must not feed them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.entries import member_name
from raftdjango.wire.peer_pb2 import CopyPart
from raftdjango.wire.replica_pb2 import SourceFacts

if TYPE_CHECKING:
    from raftdjango.node.database.comparing import Verifier
    from raftdjango.node.database.copies import SnapshotSender
    from raftdjango.node.raft.state import GroupState
    from raftdjango.node.status.readiness import Readiness


def member_facts(state: GroupState, readiness: Readiness) -> SourceFacts:
    """Return a member's facts. One that has only lost its leader still feeds its replicas."""
    is_fit = (
        state.has_caught_up
        and readiness.may_serve_reads()
        and not (state.applier_fault or state.disk_full)
    )
    return SourceFacts(
        refusal=SourceFacts.NONE if is_fit else SourceFacts.OUT_OF_SERVICE,
        reason=readiness.not_ready_reason(),
        name=state.machine,
        cluster_id=state.cluster_id,
        level=state.level,
        cluster_time_ms=state.cluster_time_ms(),
        commit_index=state.commit_index,
        leader=member_name(state.leader or ""),
        is_read_only=state.is_read_only,
    )


def member_copy_part(verifier: Verifier, sender: SnapshotSender, request: CopyPart) -> CopyPart:
    """Answer a replica's request for digests or for a copy. Threads call this."""
    if not request.compared:
        refusal = verifier.answer(CopyPart())
        return sender.part(request) if refusal is None else refusal
    answer = verifier.answer(CopyPart(compared=request.compared))
    assert answer is not None
    # The replica will believe these digests, so the other members must have confirmed them.
    return answer if answer.refusal or verifier.equal_at >= request.compared else CopyPart()
