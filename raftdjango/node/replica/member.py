"""Makes a member the source of replicas: what it tells them, and when it must not feed them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.entries import member_name
from raftdjango.node.app_socket.sessions import AppSession
from raftdjango.node.context import Part
from raftdjango.node.database.snapshots import SnapshotServer
from raftdjango.node.problems import Blocks
from raftdjango.node.replica.applied import LogEntries
from raftdjango.node.replica.source import Source, calls_of_replicas
from raftdjango.node.replica.tree.member import MemberTree
from raftdjango.node.status.readiness import may_serve_reads, not_ready_reason
from raftdjango.wire.replica_pb2 import SourceInfo

if TYPE_CHECKING:
    from raftdjango.node.app_socket.server import Responder, Session
    from raftdjango.node.app_socket.sessions import ServedGroup
    from raftdjango.node.database.applier_runner import AppliedBatch
    from raftdjango.node.database.comparing import Comparer
    from raftdjango.wire.status import Status


class MemberSource(Part):
    """The `SourceHost` of a member."""

    def __init__(self, group: ServedGroup, comparer: Comparer) -> None:
        self._group, self._state = group, group.state
        self._entries = LogEntries(group.state)
        # A replica must not replace the copy that a member is downloading.
        self.copies = SnapshotServer(group.state, None)
        self.calls = calls_of_replicas(self.copies, comparer)
        self.tree = MemberTree(group.state)
        self.source = Source(group.state, self._entries, self)

    async def run(self) -> None:
        await self.copies.run()

    def status(self) -> Status:
        return {"replicas": self.tree.facts()}

    async def close(self) -> None:
        await self.copies.close()

    def on_applied(self, batch: AppliedBatch) -> None:
        """Have new entries sent to the replicas, if there are any."""
        if self.source.streams:
            self._entries.note(batch.applied)
            self.source.on_applied()

    def report(self, status: Status) -> bytes:
        """Tell the replicas how this member is, and return what the other members hear of them."""
        self.source.announce()
        return self.tree.report(status)

    def relayed_session(self, connection: Responder) -> Session:
        return AppSession(connection, self._group, is_greeted=True)

    def facts(self) -> SourceInfo:
        """A member that has only lost its leader still feeds its replicas."""
        state = self._state
        is_fit = (
            state.has_caught_up
            and may_serve_reads(state)
            and not state.problems.blocking(Blocks.FEEDING)
        )
        return SourceInfo(
            error=SourceInfo.NONE if is_fit else SourceInfo.OUT_OF_SERVICE,
            reason=not_ready_reason(state),
            name=state.machine,
            cluster_id=state.cluster_id,
            format_version=state.format_version,
            cluster_time_ms=state.cluster_time_ms(),
            commit_index=state.commit_index,
            leader=member_name(state.leader or ""),
            is_read_only=state.is_read_only,
        )
