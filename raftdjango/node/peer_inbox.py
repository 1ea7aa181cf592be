"""Passes each item that arrives from another node to the part of the group that handles it."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from raftcore.messages import AppendEntries, Message
from raftdjango.node.link.interface import Forward
from raftdjango.wire.peer_pb2 import ClusterFacts, ForwardAnswer, LockMessage

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from raftdjango.node.link.interface import PeerItem
    from raftdjango.node.raft.loop import RaftLoop
    from raftdjango.node.raft.proposals.write_path import WritePath
    from raftdjango.node.raft.state import GroupState
    from raftdjango.node.status.reports import MemberReports


class PeerInbox:
    """The `Receiver` of one group's transport. Used only on the event loop."""

    def __init__(
        self,
        state: GroupState,
        raft_loop: RaftLoop,
        writes: WritePath,
        *,
        reports: MemberReports,
        handlers: Mapping[type, Callable[[str, Any], None]],
        overloaded: Callable[[], bool],
        on_not_member: Callable[[int], None],
        on_cluster_facts: Callable[[ClusterFacts], ClusterFacts],
    ) -> None:
        """`handlers` take the items that are no part of a write, by their type."""
        self._state = state
        self._handlers = handlers
        self._raft_loop = raft_loop
        self._proposals = writes.proposals
        self._forwards = writes.forwards
        self._locks = writes.locks
        self._reports = reports
        self._overloaded = overloaded
        self._on_not_member = on_not_member
        self._on_cluster_facts = on_cluster_facts

    def on_batch(self, sender: str, items: Sequence[PeerItem]) -> None:
        """Handle the items that a peer has sent, in their order."""
        raft_loop = self._raft_loop
        for item in items:
            if isinstance(item, Message):
                # A follower that cannot keep up drops entries: the leader sends them again.
                if not (type(item) is AppendEntries and item.entries and self._overloaded()):
                    raft_loop.receive(item)
            elif isinstance(item, Forward):
                append = partial(self._on_forward, sender, item)
                has_write_lock = item.proposal_id == self._locks.keeper.holder
                raft_loop.group_commit.add(append, len(item.command), at_once=has_write_lock)
            elif isinstance(item, ForwardAnswer):
                self._proposals.on_forward_answer(item)
            elif isinstance(item, LockMessage):
                raft_loop.hurry(sender)
                self._locks.on_lock_message(sender, item)
            else:
                self._handlers[type(item)](sender, item)

    def on_undelivered(self, to: str, items: Sequence[PeerItem]) -> None:
        """Schedule a retry of the proposals among items that may not have arrived."""
        for item in items:
            if isinstance(item, Forward):
                self._proposals.on_undelivered(item.proposal_id)

    def on_cut_off(self, to: str) -> None:
        """Schedule a retry of unanswered proposals if the connection to the leader has broken."""
        if to == self._state.leader:
            self._proposals.on_cut_off()

    def on_gone(self, peer: str) -> None:
        """Tell the core, the locks and the reports that no connection to this peer is left."""
        self._raft_loop.peer_gone(peer)
        self._locks.keeper.forget_node(peer)
        self._reports.on_gone(peer)

    def on_no_member(self, applied_index: int) -> None:
        """Report that a peer, as of this applied index, does not count this node as a member."""
        self._on_not_member(applied_index)

    def on_cluster_facts(self, theirs: ClusterFacts) -> ClusterFacts:
        """Answer what a node says of its cluster with the facts of this one."""
        return self._on_cluster_facts(theirs)

    def _on_forward(self, sender: str, item: Forward) -> None:
        self._raft_loop.hurry(sender)
        self._forwards.receive(sender, item)
