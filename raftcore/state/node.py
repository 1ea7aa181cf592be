"""One node's state (paper, Figure 2, "State"), and the changes of role that all rules share.

The functions in `raftcore.protocol` handle the individual messages and timers.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, field

from raftcore import quorum
from raftcore.config import Config
from raftcore.effects import Compact, InstallSnapshot, Persist, TakeSnapshot
from raftcore.errors import InvariantViolation
from raftcore.state.apply import ApplyState
from raftcore.state.clock import ClusterClock
from raftcore.state.leader import LeaderState
from raftcore.state.log import RaftLog
from raftcore.state.outbox import Outbox
from raftcore.state.reads import PendingReads
from raftcore.types import (
    Entry,
    EntryKind,
    HardState,
    Membership,
    NodeId,
    Role,
    SnapshotMeta,
)


@dataclass(slots=True)
class SnapshotInstall:
    """A snapshot that is replacing this node's log and state machine (paper §7)."""

    meta: SnapshotMeta
    skipped_from: int
    """The first index that the snapshot skips, and that the driver therefore never receives in an
    `Apply`.
    """
    handed_out: bool = False


@dataclass(slots=True)
class CompactionState:
    """The state of this node's own snapshotting and log compaction."""

    asked: bool = False
    """Whether the core has asked the driver for a snapshot and still awaits the result."""
    due_ms: int = 0
    """The earliest time at which the core asks for a snapshot again after a failure."""
    unusable_index: int = 0
    """The last index of a snapshot that this node's state machine could not load at startup.
    Followers could not load it either, so the core asks for a new one.
    """
    effects: list[TakeSnapshot | Compact] = field(default_factory=list)

    def take(self) -> list[TakeSnapshot | Compact]:
        """Return and clear the pending `TakeSnapshot` and `Compact` effects."""
        effects, self.effects = self.effects, []
        return effects


class Node:
    """The complete protocol state of one node.

    Invariants: `leader_state` is set exactly when the role is LEADER; the term never decreases;
    each term has at most one vote of this node and at most one leader.
    """

    __slots__ = (
        "_state_dirty",
        "acknowledged",
        "apply_state",
        "clock",
        "compaction",
        "config",
        "current_term",
        "election_due_ms",
        "heard_leader_ms",
        "installing",
        "leader",
        "leader_stable",
        "leader_state",
        "log",
        "node_id",
        "now_ms",
        "offers",
        "outbox",
        "postponed",
        "pre_votes",
        "priority_delay_ms",
        "promised_to",
        "promised_until_ms",
        "reads",
        "removed",
        "resend_due_ms",
        "rng",
        "role",
        "skipped_elections",
        "state_changed_ms",
        "transfer_election",
        "voted_for",
        "votes",
    )

    def __init__(
        self,
        config: Config,
        log: RaftLog,
        hard_state: HardState,
        applied_index: int,
        rng: random.Random,
        now_ms: int,
    ) -> None:
        if hard_state.current_term < log.last_term:
            raise InvariantViolation(
                f"The log has entries of term {log.last_term}, but the term on disk is "
                f"{hard_state.current_term}. The node's vote in the later term has been lost."
            )
        self.config = config
        self.node_id = config.node_id
        self.log = log
        self.rng = rng
        self.now_ms = now_ms
        self.apply_state = ApplyState(applied_index)
        self.compaction = CompactionState()
        self.installing: SnapshotInstall | None = None
        self.outbox = Outbox()
        self.reads = PendingReads.of(rng)
        self.clock = ClusterClock(log.last_time_ms(), now_ms)
        self.current_term = hard_state.current_term
        self.voted_for = hard_state.voted_for
        log.commit_to(min(hard_state.commit_index, log.last_index))
        self._state_dirty = False
        self.state_changed_ms: int | None = None
        """The time at which the term or vote last changed, or None once the change is durable."""
        self.role = Role.FOLLOWER
        self.leader: NodeId | None = None
        self.leader_state: LeaderState | None = None
        self.heard_leader_ms: int | None = None
        """The time at which this node last heard from the leader of the current term."""
        self.promised_to: NodeId | None = None
        self.promised_until_ms = now_ms
        """If lease reads are on, this node votes for no node but `promised_to` until this time."""
        if config.lease_reads and hard_state.current_term:
            # The node has forgotten what it promised before the restart. Any such promise expires
            # within one election timeout.
            self.promised_until_ms += config.election_timeout_ms
        self.acknowledged = (0, 0, 0)
        """The term, session and match index of the last acknowledgement sent to a leader."""
        self.leader_stable = (0, 0)
        """The latest leader's term, and the index up to which it has reported its log as durable.
        """
        self.removed = False
        """Whether a member has told this node that it was removed."""
        self.votes: dict[NodeId, bool] = {}
        """The responses to this node's current campaign, keyed by voter so that each counts once.
        """
        self.pre_votes: dict[NodeId, bool] = {}
        """The responses to this node's latest pre-vote, keyed by voter."""
        self.transfer_election = False
        self.resend_due_ms: int | None = None
        self.election_due_ms: int | None = None
        self.priority_delay_ms = 0
        """The time added to the election timeout, so that voters of higher priority campaign first.
        """
        self.skipped_elections = 0
        """The number of elections that this node has skipped since it last had a leader. Only a
        node with priority 0 skips elections.
        """
        self.offers: dict[NodeId, tuple[int, int]] = {}
        """For each voter, the number of times (up to a limit) that this node has offered it
        leadership since that voter was last the leader, and the time of the last offer. A failed
        transfer may end the term, so these values are kept across terms.
        """
        self.postponed = False
        """Whether the election has already been postponed once because this process was suspended.
        """

    @property
    def membership(self) -> Membership:
        return self.log.membership

    @property
    def promotable(self) -> bool:
        """Whether this node may campaign, which only voters that store data may do.

        "A server that is not part of its own latest configuration should still start new elections,
        as it might still be needed until the C_new entry is committed" (thesis §4.2.2). Its log may
        be the longest, so that no other node can win. Its own vote does not count then.

        A node does not campaign while it installs a snapshot, since it could neither apply nor send
        entries.
        """
        if self.installing is not None:
            return False
        if self.removed or self.config.witness or self.node_id in self.membership.witnesses:
            return False
        if self.node_id in self.membership.voters:
            # This is the usual case. It must be fast, as each message from a leader resets the
            # timer.
            return True
        return any(
            quorum.is_voter(membership, self.node_id)
            for membership in self.log.memberships_that_may_count()
        )

    @property
    def other_voters(self) -> list[NodeId]:
        """The other voters, sorted because a set's order would differ between runs."""
        return sorted(quorum.voters(self.membership) - {self.node_id})

    def reset_election_timer(self) -> None:
        """Restart the election timer with a random timeout, which makes split votes rare (paper
        §5.2).
        """
        self.postponed = False
        self.election_due_ms = None
        if self.promotable:
            timeout_ms = self.config.election_timeout_ms
            timeout_ms = self.rng.randrange(timeout_ms, 2 * timeout_ms)
            self.election_due_ms = self.now_ms + timeout_ms + self.priority_delay_ms

    def become_follower(self, term: int, leader: NodeId | None) -> None:
        """Become a follower in `term`, which is the current term or a later one.

        "If RPC request or response contains term T > currentTerm: set currentTerm = T, convert to
        follower" (paper, Figure 2). A running election timer is not reset. A former leader has no
        election timer, so its timer is started.
        """
        if term < self.current_term:
            raise InvariantViolation(f"term {self.current_term} cannot fall to {term}")
        if term > self.current_term:
            self.set_hard_state(term, None)
            self.leader = None
        if leader is not None and self.leader not in (None, leader):
            raise InvariantViolation(f"{self.leader} and {leader} both lead in term {term}")
        if self.role is Role.LEADER:
            self.leader_state = None
            self.leader = None
            self.skipped_elections = 0
            self.reset_election_timer()
        self.role = Role.FOLLOWER
        self.leader = leader if leader is not None else self.leader
        self.votes = {}
        self.resend_due_ms = None

    def follow(self, term: int, leader: NodeId) -> None:
        """Record a message from the leader of `term`: follow that leader and reset the election
        timer.
        """
        if self.role is Role.LEADER and term == self.current_term:
            raise InvariantViolation(f"{self.node_id} and {leader} both lead in term {term}")
        if self.role is not Role.FOLLOWER or term != self.current_term or leader != self.leader:
            self.become_follower(term, leader)
            self.offers.pop(leader, None)
        self.heard_leader_ms = self.now_ms
        self.skipped_elections = 0
        self.promised_to = leader
        self.promised_until_ms = self.now_ms + self.config.election_timeout_ms
        self.reset_election_timer()

    def answers_present_term(self, term: int) -> bool:
        """Return whether a response with this term belongs to the current term.

        A later term also makes this node a follower. The caller drops the response if this returns
        False.
        """
        if term > self.current_term:
            self.become_follower(term, None)
            return False
        return term == self.current_term

    def set_hard_state(self, term: int, voted_for: NodeId | None) -> None:
        """Set the term and the vote, which the next `Persist` will write."""
        self.current_term = term
        self.voted_for = voted_for
        self._state_dirty = True
        self.state_changed_ms = self.now_ms

    @property
    def state_durable(self) -> bool:
        """Whether the current term and vote are on disk."""
        return not self._state_dirty and not self.log.writes.after_state

    def append(self, kind: EntryKind, data: bytes) -> int:
        """Append an entry of the current term to this leader's log, and return its index."""
        index = self.log.last_index + 1
        time_ms = self.clock.read(self.now_ms)
        self.log.append(Entry(index, self.current_term, kind, time_ms, data))
        return index

    def take_writes(self) -> list[Persist | InstallSnapshot]:
        """Return the effects that write all changes since the last call, in the order of their
        tickets.

        Term and vote are written with or before the entries, and before a snapshot, so that the log
        on disk never has a term later than the hard state's.
        """
        effects: list[Persist | InstallSnapshot] = []
        installing = self.installing
        if installing is not None and not installing.handed_out:
            installing.handed_out = True
            if self._state_dirty:
                effects.append(self._persist(()))
            meta = installing.meta
            ticket = self.log.writes.issue(meta.index, with_state=False, now_ms=self.now_ms)
            effects.append(InstallSnapshot(meta, ticket, installing.skipped_from))
        entries = self.log.take_unwritten()
        if entries or self._state_dirty:
            effects.append(self._persist(entries))
        return effects

    def _persist(self, entries: tuple[Entry, ...]) -> Persist:
        log, changed = self.log, self._state_dirty
        has_members = bool(entries) and log.membership_index >= entries[0].index
        state = None
        if changed or has_members:
            state = HardState(self.current_term, self.voted_for, log.commit_index)
        self._state_dirty = False
        # A write makes the log durable up to its last entry. A write without entries adds nothing.
        last_index = entries[-1].index if entries else 0
        ticket = self.log.writes.issue(last_index, with_state=changed, now_ms=self.now_ms)
        return Persist(state, entries, ticket)
