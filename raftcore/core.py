"""`RaftCore`, which takes inputs with the current time and returns effects.

The core never waits, reads a clock or uses a socket. Its only I/O is to read older entries through
the `LogReader`. The same inputs and random numbers always produce the same effects.

A driver passes each input as it arrives, then takes the effects of all inputs at once. A thousand
proposals and messages then cost one write and one message to each follower. `raftcore.effects`
describes how to handle the effects. After an `InvariantViolation` from any call, stop the node.

A proposal on the leader takes these steps:

1. `propose` calls `leader.propose`, which appends an entry to the log in memory and returns its
   index and term.
2. `take_effects` calls `leader.replicate`, which sends the entry to the followers, and
   `Node.take_writes`, which makes its `Persist`. The driver sends and writes in parallel.
3. Each follower appends the entry in `follower.on_append_entries`, and acknowledges it once it is
   durable.
4. `persisted` (for the leader's own write) and `leader.on_append_entries_response` (for each
   follower) call `leader.commit`, which raises the commit index once a majority has the entry on
   disk.
5. `take_effects` calls `ApplyState.take`, which returns the entry in an `Apply`. Followers learn
   the new commit index from the next message and do the same. In a cluster of three, a follower
   with waiting clients does not need that message: see `early_commit.commit`.
6. The driver calls `applied` when the state machine has applied the entry. Reads that waited for
   the entry can then proceed.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from raftcore import recording
from raftcore.changes import Change, JointMode
from raftcore.config import Config
from raftcore.effects import Effect, RoleChanged
from raftcore.messages import (
    AppendEntries,
    AppendEntriesResponse,
    Heartbeat,
    HeartbeatResponse,
    Message,
    PreVote,
    PreVoteResponse,
    ReadIndex,
    ReadIndexResponse,
    Removed,
    RequestVote,
    RequestVoteResponse,
    Snapshot,
    TimeoutNow,
)
from raftcore.protocol import (
    batching,
    compaction,
    early_commit,
    election,
    follower,
    heartbeats,
    leader,
    priority,
    reads,
    reconfiguration,
    snapshot_installing,
    snapshot_sending,
    transfer,
    witness,
)
from raftcore.state import Node
from raftcore.state.log import RaftLog
from raftcore.status import Status, status_of
from raftcore.types import HardState, Membership, NodeId, Role, SnapshotMeta

if TYPE_CHECKING:
    from raftcore.recording import Trace
    from raftcore.storage.protocol import LogReader

_HANDLERS: dict[type[Message], Callable[[Node, Any], None]] = {
    AppendEntries: follower.on_append_entries,
    AppendEntriesResponse: leader.on_append_entries_response,
    Heartbeat: follower.on_heartbeat,
    HeartbeatResponse: leader.on_heartbeat_response,
    PreVote: election.on_pre_vote,
    PreVoteResponse: election.on_pre_vote_response,
    RequestVote: election.on_request_vote,
    RequestVoteResponse: election.on_request_vote_response,
    TimeoutNow: election.on_timeout_now,
    Removed: election.on_removed,
    Snapshot: snapshot_installing.on_snapshot,
    ReadIndex: reads.on_read_index,
    ReadIndexResponse: reads.on_read_index_response,
}


class RaftCore:
    """The Raft protocol for one member of one cluster. It is not thread-safe."""

    def __init__(
        self,
        config: Config,
        log: LogReader,
        *,
        hard_state: HardState,
        bootstrap: Membership,
        applied_index: int,
        rng: random.Random,
        now_ms: int,
        trace: Trace | None = None,
    ) -> None:
        """Start from the durable state: `log`, `hard_state`, and the state machine's
        `applied_index`.

        `bootstrap` is the membership to use while the log holds none. If it has no voters, the node
        waits until a cluster adds it. All times must come from one monotonic clock. If `trace` is
        given, it receives every event (see `raftcore.trace`).
        """
        _check_time(now_ms)
        if trace is not None:
            log, rng = recording.begin(
                trace,
                log,
                rng,
                config=config,
                hard_state=hard_state,
                bootstrap=bootstrap,
                applied_index=applied_index,
                now_ms=now_ms,
            )
        self._node = Node(
            config,
            RaftLog(
                log,
                bootstrap=bootstrap,
                applied_index=applied_index,
                cache_bytes_max=config.cache_bytes_max,
            ),
            hard_state,
            applied_index,
            rng,
            now_ms,
        )
        compaction.start(self._node)
        witness.check_start(self._node.log, config.node_id, witness=config.witness)
        self._reported: tuple[Role, int, NodeId | None]
        self._reported = (Role.FOLLOWER, hard_state.current_term, None)
        self._node.reset_election_timer()
        election.start_alone(self._node)
        if trace is not None:
            recording.attach(self, trace)

    # ------------------------------------------------------------------ state

    @property
    def role(self) -> Role:
        return self._node.role

    @property
    def current_term(self) -> int:
        return self._node.current_term

    @property
    def leader(self) -> NodeId | None:
        """The leader of the current term, if known."""
        return self._node.leader

    @property
    def commit_index(self) -> int:
        return self._node.log.commit_index

    @property
    def last_index(self) -> int:
        return self._node.log.last_index

    @property
    def applied_index(self) -> int:
        return self._node.apply_state.applied_index

    @property
    def membership(self) -> Membership:
        """The membership in force, which is the latest one in the log, committed or not."""
        return self._node.membership

    @property
    def membership_index(self) -> int:
        """The index of the entry that holds `membership`, or 0 for the bootstrap membership."""
        return self._node.log.membership_index

    @property
    def announces_writes(self) -> bool:
        """Whether `persisted` may make this leader send a message even if nothing commits."""
        node, leader_state = self._node, self._node.leader_state
        if leader_state is None:
            return False
        # A witness may be waiting for entries that are not yet on the leader's disk.
        return bool(node.membership.witnesses) or any(
            early_commit.is_wanted(node, progress) for progress in leader_state.progress.values()
        )

    @property
    def removed(self) -> bool:
        """Whether this node's removal from the cluster is committed, so that the driver may stop it
        permanently.
        """
        log = self._node.log
        return self._node.removed or (
            self._node.node_id in log.membership.removed
            and log.membership_index <= log.commit_index
        )

    def status(self, now_ms: int) -> Status:
        """Return a report of this node's state, for monitoring."""
        self._advance(now_ms)
        return status_of(self._node)

    def is_leader_in_doubt(self, now_ms: int) -> bool:
        """Return whether this node leads, but no quorum has answered it for an election timeout.

        Another leader may already have been elected. This node learns that, or steps down, only at
        a later heartbeat, and even later if its process was suspended.
        """
        self._advance(now_ms)
        node = self._node
        if node.leader_state is None:
            return False
        silent_ms = node.now_ms - heartbeats.quorum_contact_ms(node, node.leader_state)
        return silent_ms >= node.config.election_timeout_ms

    def cluster_time_ms(self, now_ms: int) -> int:
        """Return this node's estimate of cluster time.

        It decreases only if a follower finds that it is ahead of its leader, and then not below the
        time of any entry that it shares with that leader.
        """
        self._advance(now_ms)
        return self._node.clock.read(self._node.now_ms)

    # ------------------------------------------------------------------ inputs

    def receive(self, message: Message, now_ms: int) -> None:
        """Handle a message from a peer. Messages may be reordered, delayed or duplicated."""
        handle = _HANDLERS.get(type(message))
        if handle is None:
            raise TypeError(f"{message!r} is no message: bytes are for codec.decode_message.")
        self._advance(now_ms)
        if not election.term_too_far_ahead(self._node, message.term):
            handle(self._node, message)

    def peer_gone(self, peer: NodeId, now_ms: int) -> None:
        """Report that the process of `peer` appears to have exited.

        If `peer` was the leader, this node campaigns without waiting for its election timeout. A
        false alarm is harmless.
        """
        self._advance(now_ms)
        election.on_gone(self._node, peer)

    def hurry(self, member: NodeId, now_ms: int) -> bool:
        """If this node is the leader, let `member` apply entries as early as possible for one
        election timeout.

        Call this when `member` forwards a proposal, since its clients then wait for it to apply the
        entry. The member is exempt from `Config.gather_ms`. If it forms a quorum with the leader,
        it commits entries as soon as both have them on disk, before the leader learns that they are
        committed.

        Return whether the call may have effects. Extending an exemption has none.
        """
        self._advance(now_ms)
        return batching.hurry(self._node, member)

    def next_timer(self) -> int | None:
        """Return when `handle_timer` is next due, or None. Any input may change that time."""
        node = self._node
        leader_state = node.leader_state
        due: tuple[int | None, ...]
        if leader_state is None:
            due = node.election_due_ms, node.resend_due_ms, reads.next_timer(node)
        else:
            due = (
                leader_state.heartbeat_due_ms if leader_state.progress else None,
                leader_state.transfer.deadline_ms if leader_state.transfer else None,
                leader_state.gathered_due_ms,
                leader_state.broadcast_due_ms,
            )
        first_ms = None
        for at_ms in due:
            if at_ms is not None and (first_ms is None or at_ms < first_ms):
                first_ms = at_ms
        return first_ms

    def handle_timer(self, now_ms: int) -> None:
        """Run the timers that are due. It is harmless to call this at any time."""
        self._advance(now_ms)
        leader_state = self._node.leader_state
        if leader_state is None:
            reads.on_timer(self._node)
            election.on_timer(self._node)
        else:
            # `take_effects` sends the delayed messages and sets this timer again.
            leader_state.gathered_due_ms = None
            transfer.on_timer(self._node, leader_state)
            priority.on_timer(self._node, leader_state)
            heartbeats.on_broadcast_timer(self._node, leader_state)
            heartbeats.on_timer(self._node, leader_state)

    def propose(self, data: bytes, now_ms: int) -> tuple[int, int]:
        """Append a command to the log, and return the entry's index and term.

        The command is committed when an `Apply` has an entry with that index and term. It is lost
        when an `Apply` has that index with another term. If this raises `NotLeader` or
        `ProposalRefused`, nothing was appended.
        """
        if not isinstance(data, bytes):
            raise TypeError(f"A command is bytes, not {type(data).__name__}.")
        self._advance(now_ms)
        return leader.propose(self._node, data)

    def read_index(self, now_ms: int) -> int:
        """Begin a linearizable read on any member, and return the read's id (thesis §6.4).

        The outcome is a `ReadReady` or `ReadRefused` effect, which may take as long as an election.
        All reads begun between two calls of `take_effects` share one round of messages.
        """
        self._advance(now_ms)
        return reads.ask(self._node)

    def is_read_index(self, leader: NodeId, index: int) -> bool:
        """Return whether `index` covers every write that was committed before a read began.

        This saves `read_index` if the driver contacts the leader anyway. `index` must be the
        `last_index` of `leader`, taken while that node led and after the read began. The result is
        False until this node has committed the index.
        """
        return reads.is_read_index(self._node, leader, index)

    def transfer_leadership(self, to: NodeId | None, now_ms: int) -> None:
        """Transfer leadership to `to`, or to the voter with the longest log if `to` is None.

        The leader rejects proposals until another node becomes leader or an election timeout has
        passed. If this raises `NotLeader` or `TransferRefused`, nothing has changed.
        """
        self._advance(now_ms)
        transfer.start(self._node, to)

    def change_membership(
        self,
        changes: Sequence[Change],
        now_ms: int,
        *,
        based_on: int | None = None,
        joint: JointMode = JointMode.AUTO,
    ) -> tuple[int, int]:
        """Append the membership that results from `changes`, and return the entry's index and term.

        The membership takes effect immediately, and is final once its entry appears in an `Apply`.
        If `based_on` is given, the change is rejected unless it equals the current
        `membership_index`. If this raises `NotLeader` or `ChangeRefused`, nothing was appended.
        """
        self._advance(now_ms)
        return reconfiguration.change(self._node, changes, joint, based_on)

    def leave_joint(self, now_ms: int) -> tuple[int, int]:
        """Leave a joint configuration that was entered with `JointMode.EXPLICIT`.

        Return the index and term of the new membership's entry, or raise `NotLeader` or
        `ChangeRefused`.
        """
        self._advance(now_ms)
        return reconfiguration.leave_joint(self._node)

    def persisted(self, ticket: int, now_ms: int) -> None:
        """Report that the write with this ticket, and all earlier writes, are durable."""
        self._advance(now_ms)
        self._node.log.persisted(ticket)
        leader.commit(self._node)
        early_commit.commit(self._node)
        election.on_state_durable(self._node)
        snapshot_installing.finish(self._node)

    def applied(self, index: int) -> None:
        """Report that the state machine has applied all entries up to `index`."""
        self._node.apply_state.applied(index)
        snapshot_installing.finish(self._node)

    # ------------------------------------------------------------------ snapshots

    def snapshot_meta(self, index: int, size: int = 0) -> SnapshotMeta | None:
        """Return the metadata for a snapshot of the state machine at `index` (paper §7).

        `index` must already have appeared in an `Apply`. Return None if a newer snapshot already
        covers `index`, which makes this snapshot useless.
        """
        return compaction.meta_of(self._node, index, size)

    def snapshot_taken(
        self, meta: SnapshotMeta, now_ms: int, *, through: int | None = None
    ) -> None:
        """Report that a snapshot of this node's state is durable, whether or not the core asked for
        it.

        If `through` is given, the log keeps all entries after that index, for a member that may
        need them.
        """
        self._advance(now_ms)
        compaction.taken(self._node, meta, through)

    def snapshot_failed(self, now_ms: int) -> None:
        """Report that the driver could not take the snapshot that a `TakeSnapshot` asked for."""
        self._advance(now_ms)
        compaction.failed(self._node)

    def snapshot_sent(self, to: NodeId, message: Snapshot, now_ms: int, *, ok: bool) -> None:
        """Report that the transfer for a `SendSnapshot` is complete (`ok`) or was abandoned."""
        self._advance(now_ms)
        snapshot_sending.sent(self._node, to, message, ok=ok)

    def snapshot_arrived(self, message: Snapshot, now_ms: int) -> bool:
        """Report that a snapshot from a leader has arrived completely and is durable.

        Return whether an `InstallSnapshot` will follow. If not, the driver may delete the snapshot.
        """
        self._advance(now_ms)
        if election.term_too_far_ahead(self._node, message.term):
            return False
        return snapshot_installing.arrived(self._node, message)

    # ------------------------------------------------------------------ effects

    def take_effects(self) -> list[Effect]:
        """Return the effects of all inputs since the last call, in the order in which to execute
        them.
        """
        node = self._node
        leader_state, has_reads = node.leader_state, node.reads.active or node.reads.refused
        if has_reads:
            heartbeats.serve_reads(node)
        if leader_state is not None:
            reconfiguration.follow_up(node)
            leader.replicate(node)
        if node.config.snapshot_log_bytes:
            compaction.ask(node)
        effects: list[Effect] = [*node.compaction.take()] if node.compaction.effects else []
        effects += node.take_writes()
        effects += node.outbox.take(node.log.writes)
        if node.leader_state is not None and node.leader_state.snapshots:
            effects += node.leader_state.take_snapshots()
        if node.apply_state.offered_index < node.log.commit_index:
            effects += node.apply_state.take(node.log, node.config.apply_bytes_max)
        if has_reads:
            effects += node.reads.take(reads.ready_index(node))
        node.log.trim(node.apply_state.offered_index)
        self._report_role_change(effects)
        return effects

    def _report_role_change(self, effects: list[Effect]) -> None:
        """Append a `RoleChanged` if the role, term or leader has changed since the last report."""
        node = self._node
        current = (node.role, node.current_term, node.leader)
        if current != self._reported:
            self._reported = current
            effects.append(RoleChanged(*current))

    def _advance(self, now_ms: int) -> None:
        if type(now_ms) is not int:
            _check_time(now_ms)
        # Time must not run backwards, because entries are stamped with it.
        if now_ms > self._node.now_ms:
            self._node.now_ms = now_ms


def _check_time(now_ms: int) -> None:
    # A float would be stamped on entries, and would fail only later, when they are written.
    if not isinstance(now_ms, int):
        raise TypeError(f"A time is an integer of milliseconds, not {now_ms!r}.")
