"""Connects the four components that a write passes through on its way to the leader's log.

`Proposals` tracks the writes that originate on this node, and `Forwards` handles the writes that
other nodes have forwarded. Both append through `Intake`, which first checks with `Locks` whether a
lock blocks the write. When a lock is released, `Locks` retries the writes that it had blocked.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftcore.types import Role
from raftdjango.formats.wire.peer_pb2 import ForwardResponse, MemberReport
from raftdjango.formats.wire.placement import NotAppended, Placement
from raftdjango.node.limits import HELD_BYTES_MAX, HELD_FORWARDS_MAX
from raftdjango.node.link.interface import Forward
from raftdjango.node.raft.loop import monotonic_ms
from raftdjango.node.raft.migrations import Migrations
from raftdjango.node.raft.proposals.leader import Intake
from raftdjango.node.raft.proposals.pending import Proposals
from raftdjango.node.raft.state import REPORT_AGE_S_MAX
from raftdjango.node.write_lock.node import Locks

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from raftdjango.node.database.applier_runner import AppliedBatch
    from raftdjango.node.database.local import LocalDatabase
    from raftdjango.node.raft.loop import RaftLoop
    from raftdjango.node.raft.state import GroupState

_ACCEPTED = ForwardResponse.ACCEPTED
_RESULT_BY_REASON = {
    NotAppended.BUSY: ForwardResponse.BUSY,
    NotAppended.HELD: ForwardResponse.BUSY,
    NotAppended.LOCKED: ForwardResponse.LOCKED,
    NotAppended.TRANSFERRING: ForwardResponse.TRANSFERRING,
    NotAppended.TOO_LARGE: ForwardResponse.TOO_LARGE,
    NotAppended.NOT_LEADER: ForwardResponse.NOT_LEADER,
}


class WritePath:
    """The proposals and locks of one group. Use this class only on the event loop.

    `overloaded(size)` must return whether the log or the applier cannot take that many more bytes.
    """

    def __init__(
        self,
        state: GroupState,
        raft_loop: RaftLoop,
        database: LocalDatabase,
        *,
        overloaded: Callable[[int], bool],
    ) -> None:
        self._state = state
        self._raft_loop = raft_loop
        self._send = state.transport.send
        # `Locks` uses the next three attributes, as well as the methods at the end of this class.
        self.send_lock_message = state.transport.send
        self.sqlite_lock_holder = database.sqlite_lock_holder
        self.now = state.now
        self.locks = Locks(
            self,
            election_timeout_s=state.settings.election_timeout_ms / 1000,
            drain=state.process.drain,
        )
        self.migrations = Migrations(state)
        self.locks.manager.migrating_machines = self.migrations.awaited_machines
        self.handover_term = 0
        """The latest term in which a leader has asked this node to take over."""
        self._intake = Intake(
            raft_loop.core,
            command_bytes_max=state.settings.transaction_bytes_max,
            overloaded=overloaded,
            admit=self.locks.manager.admit,
        )
        self.forwards = Forwards(state, append=self._append)
        self.proposals = Proposals(
            state,
            append=self._append,
            forward=self._forward,
            sqlite_lock_holder=self.sqlite_lock_holder,
        )

    def on_leader(self) -> None:
        """Reset the locks and retry the pending proposals after a change of leader or term."""
        self._intake.forget_all()
        state = self._state
        membership = self._raft_loop.core.membership
        if state.term == self.handover_term:
            self.locks.on_leader(filter(self._is_running, membership.members), is_handover=True)
        else:
            self.locks.on_leader(membership.voters)
        self.forwards.retry_all()
        self.proposals.on_leader()

    def _is_running(self, member: str) -> bool:
        peer = self._state.peers.get(member)
        return peer is not None and not peer.gone_at and peer.age_s(MemberReport) < REPORT_AGE_S_MAX

    def on_applied(self, batch: AppliedBatch) -> None:
        """Settle the pending proposals that are included in an applied batch."""
        for applied in batch.applied:
            if applied.proposal_id is not None:
                self._intake.on_applied(applied.proposal_id)
        self.proposals.on_applied(batch)

    def _append(self, proposal_id: bytes, command: bytes) -> Placement:
        if self._raft_loop.stopped:  # A stopped core may still have the leader role.
            return NotAppended.NOT_LEADER
        placement = self._intake.append(proposal_id, command)
        if not isinstance(placement, NotAppended):
            self._raft_loop.schedule_step()
            index, _ = placement
            self.migrations.on_append(index, command)
            self.locks.manager.appended(proposal_id, index, command)
        return placement

    def _forward(self, to: str, proposal_id: bytes, command: bytes) -> None:
        self._send(to, Forward(proposal_id=proposal_id, command=command))

    # -- The interface that `Locks` uses -------------------------------------------------------

    def may_be_deposed(self) -> bool:
        # The core steps down a moment before `Locks` learns of that.
        core = self._raft_loop.core
        return core.role is not Role.LEADER or core.is_leader_in_doubt(monotonic_ms())

    def is_read_index(self, index: int) -> bool:
        # `Locks` accepts grants only from `self.leader`, and discards them when that changes.
        leader = self.leader
        return leader is not None and self._raft_loop.core.is_read_index(leader, index)

    def append_held_back(self, proposal_id: bytes) -> None:
        """Retry a proposal that was blocked by a lock."""
        self.forwards.retry(proposal_id)
        self.proposals.dispatch(proposal_id)

    def reject_held_back(self, proposal_id: bytes) -> None:
        """Reject a proposal that was blocked by a lock, and notify its sender."""
        self.forwards.reject_held_back(proposal_id)
        self.proposals.on_locked(proposal_id)

    @property
    def node_id(self) -> str:
        return self._state.node_id

    @property
    def leader(self) -> str | None:
        return self._state.leader

    @property
    def voters(self) -> Iterable[str]:
        return self._raft_loop.core.membership.voters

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


class Forwards:
    """Appends forwarded proposals, or holds them while a lock blocks them.

    `append(proposal_id, command)` must append a proposal to the leader's log. Use this class only
    on the event loop.
    """

    def __init__(self, state: GroupState, *, append: Callable[[bytes, bytes], Placement]) -> None:
        self._state = state
        self._append = append
        self._send = state.transport.send
        self._queue = state.transport.queue
        self._held_by_id: dict[bytes, tuple[str, Forward]] = {}
        """The sender and the message of each held proposal, keyed by proposal id."""
        self._held_bytes = 0

    def __len__(self) -> int:
        return len(self._held_by_id)

    def receive(self, sender: str, forward: Forward) -> None:
        """Append a peer's proposal, and respond with its index or the reason it was rejected."""
        state = self._state
        placement: Placement = NotAppended.BUSY
        if not state.stopping or state.role is Role.LEADER:
            placement = self._append(forward.proposal_id, forward.command)
        if placement is NotAppended.HELD and self._hold(sender, forward):
            return  # The response is sent later, by `retry` or `reject_held_back`.
        self._respond(sender, forward.proposal_id, placement)

    def retry(self, proposal_id: bytes) -> None:
        """Try again to append a held proposal. Do nothing if the proposal is not held."""
        if held := self._pop(proposal_id):
            sender, forward = held
            self.receive(sender, forward)

    def reject_held_back(self, proposal_id: bytes) -> None:
        """Drop a held proposal and notify its sender that a lock blocked it."""
        if held := self._pop(proposal_id):
            sender, _ = held
            self._respond(sender, proposal_id, NotAppended.LOCKED)

    def retry_all(self) -> None:
        """Retry all held proposals after a change of role or term."""
        for proposal_id in list(self._held_by_id):
            self.retry(proposal_id)

    def _pop(self, proposal_id: bytes) -> tuple[str, Forward] | None:
        held = self._held_by_id.pop(proposal_id, None)
        if held is not None:
            _, forward = held
            self._held_bytes -= len(forward.command)
        return held

    def _respond(self, sender: str, proposal_id: bytes, placement: Placement) -> None:
        if isinstance(placement, NotAppended):
            self._send(
                sender,
                ForwardResponse(proposal_id=proposal_id, result=_RESULT_BY_REASON[placement]),
            )
        else:
            index, term = placement
            # Queue the response so that it is sent together with the new entry.
            self._queue(
                sender,
                ForwardResponse(proposal_id=proposal_id, result=_ACCEPTED, index=index, term=term),
            )

    def _hold(self, sender: str, forward: Forward) -> bool:
        """Hold a proposal, or return False if that would exceed the count or size limit.

        A duplicate replaces the proposal that is already held, so it never exceeds a limit.
        """
        if forward.proposal_id not in self._held_by_id:
            new_held_bytes = self._held_bytes + len(forward.command)
            if len(self._held_by_id) >= HELD_FORWARDS_MAX or (
                self._held_by_id and new_held_bytes > HELD_BYTES_MAX
            ):
                return False
            self._held_bytes = new_held_bytes
        self._held_by_id[forward.proposal_id] = sender, forward
        return True
