"""The members of the consensus.  The leader brings them to what the table of members wants.

Machines and people change that table by entries like any other (`ChangeMember`).  About once a second
the leader compares it with the members of the consensus and makes the next change: a new machine gets the
log as a learner and becomes a voter when it has caught up, one that is leaving is removed as soon as the
others are a majority without it.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from raftcore.changes import AddLearner, Demote, Promote, Remove
from raftcore.errors import ChangeRefused, NotLeader
from raftcore.quorum import majority
from raftdjango.entries import (
    LEVEL,
    MEMBERS_LEVEL,
    ChangeMember,
    MemberRole,
    member_id,
    member_name,
)
from raftdjango.node.proposals.pending import NodeRefusal, Reason
from raftdjango.node.raft.loop import monotonic_ms
from raftdjango.node.versions import differences
from raftdjango.wire.peer_pb2 import MemberFacts

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raftcore import Status
    from raftcore.changes import Change
    from raftdjango.node.bootstrap.decisions import Forming
    from raftdjango.node.proposals.pending import Proposals, Settled
    from raftdjango.node.raft.leader_facts import LeaderFacts
    from raftdjango.node.members.table import MemberRow
    from raftdjango.node.state import GroupState
    from raftdjango.wire.peer_pb2 import Join

logger = logging.getLogger("raftdjango.node")


class MembershipChanges:
    """Of one group.  Lives on the loop."""

    def __init__(
        self,
        state: GroupState,
        forming: Forming,
        proposals: Proposals,
        leader_facts: LeaderFacts,
        *,
        send: Callable[[str, MemberFacts], None],
        url: str,
        silent_ms: int,
    ) -> None:
        """`url` is this node's address. A member that is silent for `silent_ms` counts as absent."""
        self._state = state
        self._core = state.core
        self._forming = forming
        self._proposals = proposals
        self._leader_facts = leader_facts
        self._send = send
        self._url = url.rstrip("/")
        self._silent_ms = silent_ms

    def join(self, name: str, incarnation: bytes, request: Join, settled: Settled) -> None:
        """Let a machine in; it takes the place of a member of its name that is gone."""
        me = member_id(name, incarnation)
        # One that was let in and did not hear of it is expected, too.
        if request.if_expected and not {me, member_id(name, b"")} & self._forming.rows.keys():
            settled(NodeRefusal(Reason.UNAVAILABLE, f"{name} is not expected"))
        elif why := self._why_not_admitted(me, request.level or MEMBERS_LEVEL):
            settled(NodeRefusal(Reason.UNAVAILABLE, why))
        else:
            for difference in differences(name, request.versions):
                logger.warning("%s", difference)
            # One that was let in before and asks again stays what it is.
            role = MemberRole.OBSERVER if request.observer else MemberRole.UNCHANGED
            change = ChangeMember(me, request.url.rstrip("/"), incarnation, role)
            self._proposals.submit_own(change, settled)

    def _why_not_admitted(self, joining: str, level: int) -> str:
        """Why this machine cannot be let in now; empty where it can."""
        state, name = self._state, member_name(joining)
        if not state.cluster_id:
            return "there is no cluster yet: start its first nodes without --join"
        if state.level < MEMBERS_LEVEL:
            return (
                f"the cluster is of level {state.level}, and machines can join from level {MEMBERS_LEVEL} "
                "on: have the newest release on every member, and all of them running for a few seconds"
            )
        if level < state.level:
            return (
                f"the cluster is of level {state.level}, and the release of raftdjango on this machine knows "
                f"{level} at most: install the one that the members have"
            )
        status = self._core.status(monotonic_ms())
        if joining in status.removed:
            return (
                f"this machine was removed from the cluster as {name}: move its DATA_DIR away, and it can "
                "join as a new one"
            )
        if joining in status.membership.voters:
            return (
                f"{name} has a vote and has lost its log, and with it what it voted: move its DATA_DIR and "
                "database file away, and it can join as a new machine"
            )
        former = self._forming.members.get(name)
        if former is not None and former.node_id != joining and self._is_heard(status, former):
            return (
                f"{name} is a member already and answers at {former.url}: stop it first, or give this "
                "machine another NODE_ID"
            )
        return ""

    def _is_heard(self, status: Status, member: MemberRow) -> bool:
        facts, age_ms = self._leader_facts.under(status, monotonic_ms()) or (None, 0)
        if member.node_id in (status.node_id, status.leader):
            return True
        return any(
            each.id == member.node_id
            and each.HasField("last_contact_ms")
            and each.last_contact_ms + age_ms < self._silent_ms
            for each in (facts.members if facts is not None else ())
        )

    def announce_address(self) -> None:
        """Tell the others where this node is called now, if they do not know.

        All of them, since one that moved may not hear of the leader: it can call, and is not called.
        """
        me = self._forming.rows.get(self._state.node_id)
        if me is not None and me.url != self._url and self._state.level >= MEMBERS_LEVEL:
            facts = MemberFacts(term=self._state.term, level=LEVEL, url=self._url)
            for member in self._forming.members.values():
                if member is not me:
                    self._send(member.node_id, facts)

    def on_address(self, member: str, url: str) -> None:
        """A member is called there now."""
        known = self._forming.rows.get(member)
        if known is not None and known.url != url:
            self._proposals.submit_own(ChangeMember(member, url))

    def lead(self, status: Status) -> None:
        """As the leader, make the next change; called now and then."""
        if status.membership_pending or status.transferring or self._state.level < MEMBERS_LEVEL:
            return
        for change in self._needed_changes(status):
            try:
                self._core.change_membership([change], monotonic_ms())
            except (ChangeRefused, NotLeader) as refusal:
                # Most often a learner that has not caught up yet.
                logger.debug("%s was refused: %s", change, refusal)
                continue
            logger.info("The members change: %s %s", type(change).__name__, change.id)
            return

    def _needed_changes(self, status: Status) -> Iterator[Change]:
        voters, learners = status.membership.voters, status.membership.learners
        for row in self._forming.rows.values():
            name = row.node_id
            if row.role is MemberRole.LEAVING:
                if name not in status.membership.members:
                    self._proposals.submit_own(ChangeMember(name, role=MemberRole.GONE))
                elif name in learners or self._can_spare(status, name):
                    yield Remove(name)
            elif row.role is MemberRole.EXPECTED:
                continue
            elif name not in status.membership.members:
                yield AddLearner(name)
            elif row.role is MemberRole.OBSERVER and name in voters:
                if self._can_spare(status, name):
                    yield Demote(name)
            elif row.role is MemberRole.VOTER and name in learners:
                yield Promote(name)

    def _can_spare(self, status: Status, voter: str) -> bool:
        """Whether the other voters that answer are a majority without this one."""
        others = [member for member in status.members if member.voter and member.id != voter]
        heard = [
            member
            for member in others
            if member.last_contact_ms is not None and member.last_contact_ms < self._silent_ms
        ]
        return bool(others) and len(heard) >= majority(len(others))
