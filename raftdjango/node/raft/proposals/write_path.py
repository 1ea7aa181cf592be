"""Connects the four parts that a write passes on its way into the leader's log.

`Proposals` keeps the writes of this node's workers, and `Forwards` those that other nodes have sent
to this one. Both append through `Intake`, which first asks `Locks` whether a lock is in the way.
When a lock ends, `Locks` has the writes that it held back tried again.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.node.link.interface import Forward
from raftdjango.node.raft.proposals.forwarded import Forwards
from raftdjango.node.raft.proposals.leader import Intake
from raftdjango.node.raft.proposals.pending import Proposals
from raftdjango.wire.placement import NotAppended, Placement
from raftdjango.write_lock.node import Locks

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.node.database.applier_runner import AppliedBatch
    from raftdjango.node.database.local import LocalDatabase
    from raftdjango.node.raft.loop import RaftLoop
    from raftdjango.node.raft.state import GroupState


class WritePath:
    """The proposals and locks of one group. Used only on the event loop."""

    def __init__(
        self,
        state: GroupState,
        raft_loop: RaftLoop,
        database: LocalDatabase,
        *,
        overloaded: Callable[[], bool],
    ) -> None:
        """`overloaded` says whether too many entries wait for the log writer or the applier."""
        self._state, self._raft_loop = state, raft_loop
        self.send_lock_message = self._send = state.transport.send
        self.held_up, self.now = database.held_up, state.now
        self.locks = Locks(self, election_timeout_s=state.settings.election_timeout_ms / 1000)
        self._intake = Intake(
            raft_loop.core,
            command_bytes_max=state.settings.transaction_bytes_max,
            overloaded=overloaded,
            admit=self.locks.manager.admit,
        )
        self.forwards = Forwards(state, append=self._append)
        self.proposals = Proposals(
            state, append=self._append, forward=self._forward, held_up=self.held_up
        )

    def on_leader(self) -> None:
        """Start over after a change of leader or term."""
        self._intake.forget()
        self.locks.on_leader(self._raft_loop.core.membership.voters)
        self.forwards.retry_all()
        self.proposals.on_leader()

    def on_applied(self, batch: AppliedBatch) -> None:
        """Answer the workers whose proposals are among these applied entries."""
        for applied in batch.applied:
            if applied.proposal_id is not None:
                self._intake.applied(applied.proposal_id)
        self.proposals.on_applied(batch)

    def _append(self, proposal_id: bytes, command: bytes) -> Placement:
        if self._raft_loop.stopped:  # A stopped core may still believe that it leads.
            return NotAppended.NOT_LEADER
        placement = self._intake.append(proposal_id, command)
        if not isinstance(placement, NotAppended):
            self._raft_loop.touch()
            self.locks.manager.appended(proposal_id, placement[0], command)
        return placement

    def _forward(self, to: str, proposal_id: bytes, command: bytes) -> None:
        self._send(to, Forward(proposal_id=proposal_id, command=command))

    # -- what `Locks` calls and reads, besides three attributes --------------------------------

    def retry_held(self, proposal_id: bytes) -> None:
        """Try again to append a proposal that was held back for a lock."""
        self.forwards.retry(proposal_id)
        self.proposals.place(proposal_id)

    def send_back(self, proposal_id: bytes) -> None:
        """Tell the sender of a proposal that was held back for a lock that it was not appended."""
        self.forwards.send_back(proposal_id)
        self.proposals.on_locked(proposal_id)

    @property
    def node_id(self) -> str:
        return self._state.node_id

    @property
    def leader(self) -> str | None:
        return self._state.leader

    @property
    def has_caught_up(self) -> bool:
        return self._state.has_caught_up

    @property
    def applied_index(self) -> int:
        return self._state.applied_index

    @property
    def commit_index(self) -> int:
        return self._raft_loop.core.commit_index

    @property
    def last_index(self) -> int:
        return self._raft_loop.core.last_index
