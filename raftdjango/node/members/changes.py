"""Admits machines, and makes Raft's membership follow the replicated table of members.

Machines and operators change that table with ordinary entries (`ChangeMember`). About once a second
the leader compares it with Raft's membership and makes one change. A new machine receives the log
as a learner, and becomes a voter when it has caught up. A leaving voter is removed as soon as the
others have a majority without it.

A silent member may be merely restarting, so a machine that claims its name needs more than silence:
it answers at the member's address, or has the member's data directory, or an operator expects it.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from typing import TYPE_CHECKING

from raftcore.changes import AddLearner, Demote, Promote, Remove
from raftcore.errors import ChangeRefused, NotLeader
from raftcore.quorum import majority
from raftcore.types import Role
from raftdjango.entries import (
    MEMBERS_LEVEL,
    ChangeMember,
    MemberRole,
    member_id,
    member_name,
)
from raftdjango.node.context import Part
from raftdjango.node.guards.copied_disks import member_at
from raftdjango.node.link.calls import NEED_NOT_JOIN, Declined, JoinCluster
from raftdjango.node.link.client import CallFailed, why_not_at
from raftdjango.node.link.roster import JOIN_AGAIN
from raftdjango.node.members.versions import differences, versions
from raftdjango.node.problems import CLONE, Kind
from raftdjango.node.raft.leader_facts import leader_facts
from raftdjango.node.raft.loop import monotonic_ms
from raftdjango.node.raft.proposals.pending import NodeRefusal
from raftdjango.node.tasks import every, offload
from raftdjango.wire.peer_pb2 import Join
from raftdjango.wire.releases import is_supported, too_old

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftcore import Status
    from raftcore.changes import Change
    from raftdjango.applier import Applied
    from raftdjango.node.context import Handlers
    from raftdjango.node.link.signing import PeerIdentity
    from raftdjango.node.raft.replication import Replication
    from raftdjango.node.raft.state import GroupState
    from raftdjango.system_tables.members import MemberRow

logger = logging.getLogger("raftdjango.node")


JOIN_S = 8.0
"""How long a request to join waits for its log entry. After that the machine asks again."""
NOT_LET_IN = "not_let_in"


class MembershipChanges(Part):
    """Changes the membership of one group."""

    def __init__(self, state: GroupState, raft: Replication) -> None:
        self._state, self._core, self._roster = state, state.core, state.roster
        self._raft, self._proposals = raft, raft.proposals
        self._silent_ms = 2 * state.settings.election_timeout_ms
        """A member that is silent for so long is absent."""
        self._promoted = ""
        """The member whose promotion this leader has begun, and not yet reported as done."""

    def handlers(self) -> Handlers:
        return {JoinCluster: self._join}

    async def run(self) -> None:
        await every(1.0, self._lead)

    # -- admitting a machine -------------------------------------------------------------------

    async def _join(self, call: JoinCluster, machine: PeerIdentity) -> Join:
        """Admit a machine, which may replace an absent member of the same name."""
        name, request, members = machine.node_id, call.join, self._roster.members
        release = request.versions.get("raftdjango", "")
        if not is_supported(release):
            raise Declined(too_old("The joining machine", release), NOT_LET_IN)
        if self._state.cluster_id and self._roster.is_first_member(name, machine.incarnation):
            return await self._welcome_first_member(machine, request)
        self._check(name, machine.incarnation, request)
        former = members.get(name)
        is_expected = self._is_expected(name, machine.incarnation)
        if former is not None and former.role is not MemberRole.LEAVING and not is_expected:
            why = await self._why_place_is_taken(former, request)
            self._check(name, machine.incarnation, request)
            if self._roster.members.get(name) != former:
                why = f"the member {name} has changed just now"
            if why:
                raise Declined(why, NOT_LET_IN)
        return Join(index=await self._admit(machine, request), versions=versions())

    async def _welcome_first_member(self, machine: PeerIdentity, request: Join) -> Join:
        """Have a first member that comes late take a copy, unless the leader's log will do.

        It is a member already, so it needs no entry, and its vote counts even before the copy.
        """
        state, name = self._state, machine.node_id
        facts, _ = leader_facts(state.peers, self._core.status(monotonic_ms())) or (None, 0)
        told = [each.copy_from for each in (facts.members if facts else ()) if each.id == name]
        has_same_nodes = machine.nodes_digest == self._roster.identity.nodes_digest
        if request.replaces or (has_same_nodes and not any(told)):
            raise Declined(
                "it is one of the first members, which get the log from the leader", NEED_NOT_JOIN
            )
        if why := self._why_level_is_too_low(request.level) or (
            not has_same_nodes
            and await self._why_place_is_taken(self._roster.members[name], request)
        ):
            raise Declined(why, NOT_LET_IN)
        return Join(index=max([state.applied_index, *told]), versions=versions())

    async def _why_place_is_taken(self, former: MemberRow, request: Join) -> str:
        """Ask a member's address, and return why another machine may not take its place."""
        state, name = self._state, member_name(former.node_id)
        if not request.replaces:
            found = await offload(why_not_at, former.url, request.process, state.settings.ca_file)
            return found and _name_is_taken(former, found)
        with suppress(CallFailed):  # The machine that heals may be the one at that address.
            if await member_at(state.transport.caller(), name, former.url):
                return f"this machine is a copy of {name}, which runs at {former.url}. {CLONE}"
        return ""

    async def _admit(self, machine: PeerIdentity, request: Join) -> int:
        name, incarnation = machine.node_id, machine.incarnation
        for difference in differences(name, request.versions):
            logger.warning("%s", difference)
        # A machine that was admitted before and asks again keeps its role.
        role = MemberRole.OBSERVER if request.observer else MemberRole.UNCHANGED
        former = self._roster.members.get(name)
        if former is not None and (request.replaces or former.role is MemberRole.OBSERVER):
            role = former.role
        me = member_id(name, incarnation)
        change = ChangeMember(me, request.url.rstrip("/"), incarnation, role)
        settled: asyncio.Future[Applied | NodeRefusal] = asyncio.Future()
        self._proposals.submit_own(change, settled.set_result)
        await asyncio.wait([settled], timeout=JOIN_S)
        if not settled.done():
            raise Declined("the cluster did not let it in in time", NOT_LET_IN)
        if isinstance(result := settled.result(), NodeRefusal):
            raise Declined(result.message, NOT_LET_IN)
        return result.index

    def _check(self, name: str, incarnation: bytes, request: Join) -> None:
        """Raise `Declined` if this machine cannot join now."""
        me = member_id(name, incarnation)
        why = self._why_not_admitted(me, request.level, heals=bool(request.replaces))
        if not why and request.replaces:
            why = self._why_no_successor(me, request.replaces)
        elif not why and not self._is_expected(name, incarnation):
            why = self._why_not_unannounced(name, request)
        if why:
            raise Declined(why, NOT_LET_IN)

    def _is_expected(self, name: str, incarnation: bytes) -> bool:
        # A machine that was admitted but missed the response counts as expected, too.
        return bool({member_id(name, incarnation), member_id(name, b"")} & self._roster.rows.keys())

    def _why_not_unannounced(self, name: str, request: Join) -> str:
        """Return why a machine that no operator has announced cannot join, or "" if it can."""
        # An old table of members might lack the name, or have a former address.
        if not self._state.has_caught_up or self._state.leader is None:
            return "it has no leader"
        if not request.is_empty:
            return ""
        former = self._roster.members.get(name)
        if former is None:
            removed = self._state.core.status(monotonic_ms()).removed
            was_removed = name in map(member_name, removed)
        else:
            was_removed = former.role is MemberRole.LEAVING
        if was_removed:
            return (
                f"{name} was removed from the cluster, so it does not join by itself: start it "
                f"with --join, or run on a member: manage.py raftctl add {name} {request.url}"
            )
        return ""

    def _why_not_admitted(self, joining: str, level: int, *, heals: bool) -> str:
        """Return why this machine cannot join now, or "" if it can."""
        state, name = self._state, member_name(joining)
        if not state.cluster_id:
            return "there is no cluster yet: start its first nodes without --join"
        if why := state.problems[Kind.YIELDS] or state.problems[Kind.ASKS_FOR_OTHER_CLUSTERS]:
            return why
        if state.level < MEMBERS_LEVEL:
            return (
                f"the cluster is of level {state.level}, and machines can join from level "
                f"{MEMBERS_LEVEL} on: have the newest release on every member, and all of them "
                "running for a few seconds. If a member has lost its DATA_DIR, the level cannot "
                "rise: stop all raftnodes, and go on from one with manage.py raftctl recover"
            )
        if why := self._why_level_is_too_low(level):
            return why
        if state.at_left_addresses():
            return "the cluster has moved, and has yet to note its new addresses"
        status = self._core.status(monotonic_ms())
        if joining in status.removed:
            return (
                f"this machine was removed from the cluster as {name}: move its DATA_DIR away, "
                "and it can join as a new one"
            )
        if joining in status.membership.voters:
            return (
                f"{name} has a vote and has lost its log, and with it what it voted: move its "
                "DATA_DIR and database file away, and it can join as a new machine"
            )
        former = self._roster.members.get(name)
        if former is not None and former.node_id != joining and self._is_heard(status, former):
            if heals:
                return (
                    f"its former self was heard a moment ago; {name} is let in once that is silent"
                )
            return (
                f"{name} is a member already and answers at {former.url}: give this machine a "
                "NODE_ID of its own, or stop that member if this machine is to replace it"
            )
        return ""

    def _why_level_is_too_low(self, level: int) -> str:
        if level >= self._state.level:
            return ""
        return (
            f"the cluster is of level {self._state.level}, and the release of raftdjango on this "
            f"machine knows {level} at most: install the one that the members have"
        )

    def _why_no_successor(self, joining: str, replaces: bytes) -> str:
        """Return why a machine that has lost its log cannot follow its former self, or ""."""
        if not self._state.has_caught_up:
            return "it has not heard from a leader since it started"
        name = member_name(joining)
        former = self._roster.members.get(name)
        if (
            former is None
            or former.role is MemberRole.LEAVING
            or (former.node_id != joining and former.incarnation not in {b"", replaces})
        ):
            return f"{name} was removed, or another machine has taken its place. {JOIN_AGAIN}"
        return ""

    def _is_heard(self, status: Status, member: MemberRow) -> bool:
        facts, age_ms = leader_facts(self._state.peers, status) or (None, 0)
        if member.node_id in (status.node_id, status.leader):
            return True
        return any(
            each.id == member.node_id
            and each.HasField("last_contact_ms")
            and each.last_contact_ms + age_ms < self._silent_ms
            for each in (facts.members if facts is not None else ())
        )

    # -- following the table of members --------------------------------------------------------

    def _lead(self) -> None:
        """As the leader, make the next change that the table of members asks for, if any."""
        state = self._state
        if state.role is not Role.LEADER or state.stopping or state.level < MEMBERS_LEVEL:
            return
        status = self._core.status(monotonic_ms())
        if status.membership_pending or status.transferring or not self._roster.is_bound:
            return
        promoted, self._promoted = self._promoted, ""
        if promoted in status.membership.voters:
            logger.info("The change is done: node %s is a voting member.", member_name(promoted))
        for change in self._needed_changes(status):
            try:
                self._core.change_membership([change], monotonic_ms())
            except (ChangeRefused, NotLeader) as refusal:
                # Most often the reason is a learner that has not caught up yet.
                logger.debug("%s was refused: %s", change, refusal)
                continue
            self._raft.loop.touch()
            logger.info("The members change: %s %s", type(change).__name__, change.id)
            self._promoted = change.id if isinstance(change, Promote) else ""
            return

    def _needed_changes(self, status: Status) -> Iterator[Change]:
        voters, learners = status.membership.voters, status.membership.learners
        for row in self._roster.rows.values():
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
        """Return whether enough of the other voters answer to be a majority without this one.

        They must have stored the entry that asks for the change: one may have died just before it.
        """
        others = [member for member in status.members if member.voter and member.id != voter]
        heard = [
            member
            for member in others
            if member.last_contact_ms is not None
            and member.last_contact_ms < self._silent_ms
            and member.match_index >= self._roster.rows_index
        ]
        return bool(others) and len(heard) >= majority(len(others))


def _name_is_taken(member: MemberRow, found: str) -> str:
    name = member_name(member.node_id)
    return (
        f"{name} is a member already, and may be merely restarting. This machine does not answer "
        f"at that member's address, {member.url}: {found}. If it is a further machine, give it a "
        f"NODE_ID and an address of its own. If {name} is gone for good, run on a member: "
        f"manage.py raftctl replace {name}"
    )
