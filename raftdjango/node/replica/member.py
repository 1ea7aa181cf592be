"""The component that lets a member act as a source for replicas."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.formats.entries import member_name
from raftdjango.formats.wire.replica_pb2 import SourceInfo
from raftdjango.node.app_socket.sessions import AppSession
from raftdjango.node.context import Component
from raftdjango.node.database.snapshots import SnapshotServer
from raftdjango.node.problems import Blocks
from raftdjango.node.replica.applied import LogEntries
from raftdjango.node.replica.source import Source, replica_call_handlers
from raftdjango.node.replica.tree.member import MemberTree
from raftdjango.node.status.readiness import may_serve_reads, not_ready_reason

if TYPE_CHECKING:
    from raftdjango.formats.wire.status import Status
    from raftdjango.node.app_socket.server import Responder, Session
    from raftdjango.node.app_socket.sessions import ServedGroup
    from raftdjango.node.database.applier_runner import AppliedBatch
    from raftdjango.node.database.comparing import Comparer


class MemberSource(Component):
    """The implementation of `SourceHost` for a member."""

    def __init__(self, group: ServedGroup, comparer: Comparer) -> None:
        self._group = group
        self._state = group.state
        self._entries = LogEntries(group.state)
        # Replicas use a separate snapshot server so that their requests cannot replace a snapshot
        # that a member is downloading.
        self.snapshots = SnapshotServer(group.state, None)
        self.call_handlers = replica_call_handlers(self.snapshots, comparer)
        self.tree = MemberTree(group.state)
        self.source = Source(group.state, self._entries, self)

    async def run(self) -> None:
        await self.snapshots.run()

    def status(self) -> Status:
        return {"replicas": self.tree.status()}

    async def close(self) -> None:
        await self.snapshots.close()

    def on_applied(self, batch: AppliedBatch) -> None:
        """Schedule the newly applied entries to be sent to the replicas, if there are any."""
        if self.source.streams:
            self._entries.record_results(batch.applied)
            self.source.on_applied()

    def report(self, status: Status) -> bytes:
        """Notify the replicas of this member's state, and return a tree report for the peers."""
        self.source.broadcast_info()
        return self.tree.report(status)

    def relayed_session(self, connection: Responder) -> Session:
        return AppSession(connection, self._group, has_valid_hello=True)

    def source_info(self) -> SourceInfo:
        """Return this member's state. A member without a leader can still act as a source."""
        state = self._state
        can_feed = (
            state.has_caught_up
            and may_serve_reads(state)
            and not state.problems.blocking(Blocks.FEEDING)
        )
        return SourceInfo(
            error=SourceInfo.NONE if can_feed else SourceInfo.OUT_OF_SERVICE,
            reason=not_ready_reason(state),
            name=state.machine,
            cluster_id=state.cluster_id,
            format_version=state.format_version,
            cluster_time_ms=state.cluster_time_ms(),
            commit_index=state.commit_index,
            leader=member_name(state.leader or ""),
            is_read_only=state.is_read_only,
        )
