"""Admits machines, and makes Raft's membership follow the replicated table of members.

Machines and operators change that table with ordinary entries (`ChangeMember`). About once a second
the leader compares it with Raft's membership and makes one change. A new machine receives the log
as a learner, and becomes a voter when it has caught up. A leaving voter is removed as soon as the
others have a majority without it.

A silent member may be merely restarting, so a machine that claims its name needs more than silence:
it answers at the member's address, or has the member's data directory, or an operator expects it.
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
from raftdjango.node.link.roster import FIRST_MEMBER, JOIN_AGAIN
from raftdjango.node.members.versions import differences
from raftdjango.node.raft.loop import monotonic_ms
from raftdjango.node.raft.proposals.pending import NodeRefusal, Reason
from raftdjango.wire.old_releases import OLD_LEVEL_MAX, OLD_RELEASES
from raftdjango.wire.peer_pb2 import MemberFacts

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raftcore import Status
    from raftcore.changes import Change
    from raftdjango.node.link.roster import Roster
    from raftdjango.node.raft.leader_facts import LeaderFacts
    from raftdjango.node.raft.proposals.pending import Proposals, Settled
    from raftdjango.node.raft.state import GroupState
    from raftdjango.system_tables.members import MemberRow
    from raftdjango.wire.peer_pb2 import Join

logger = logging.getLogger("raftdjango.node")


class MembershipChanges:
    """Changes the membership of one group. Used only on the event loop."""

    def __init__(
        self,
        state: GroupState,
        roster: Roster,
        proposals: Proposals,
        leader_facts: LeaderFacts,
        *,
        send: Callable[[str, MemberFacts], None],
        look_for: Callable[[str, str, Callable[[str], None]], None],
        url: str,
        silent_ms: int,
    ) -> None:
        """`url` is this node's address. A member that is silent for `silent_ms` is absent.

        `look_for(url, process, answered)` answers "" if that process is at the address, and
        otherwise what is there.
        """
        self._state = state
        self._core = state.core
        self._roster = roster
        self._proposals = proposals
        self._leader_facts = leader_facts
        self._send = send
        self._look_for = look_for
        self._url = url.rstrip("/")
        self._silent_ms = silent_ms
        self._promoted = ""
        """The member whose promotion this leader has begun, and not yet reported as done."""

    def join(self, name: str, incarnation: bytes, request: Join, settled: Settled) -> None:
        """Propose to admit a machine, which may replace an absent member of the same name.

        `settled` is called with the applied entry or with a refusal.
        """
        former = self._roster.members.get(name)

        def decide(why_not_there: str = "") -> None:
            why = self._why_refused(name, incarnation, request)
            if not why and self._roster.members.get(name) != former:
                why = f"the member {name} has changed just now"
            if not why and why_not_there and former is not None:
                why = _name_is_taken(former, why_not_there)
            if why:
                settled(NodeRefusal(Reason.UNAVAILABLE, why))
            else:
                self._admit(name, incarnation, request, settled)

        if (
            former is None
            or former.role is MemberRole.LEAVING
            or request.replaces
            or self._is_expected(name, incarnation)
            or self._why_refused(name, incarnation, request)
        ):
            decide()
        else:
            self._look_for(former.url, request.process, decide)

    def _admit(self, name: str, incarnation: bytes, request: Join, settled: Settled) -> None:
        for difference in differences(name, request.versions):
            logger.warning("%s", difference)
        # A machine that was admitted before and asks again keeps its role.
        role = MemberRole.OBSERVER if request.observer else MemberRole.UNCHANGED
        former = self._roster.members.get(name)
        if former is not None and (request.replaces or former.role is MemberRole.OBSERVER):
            role = former.role
        me = member_id(name, incarnation)
        change = ChangeMember(me, request.url.rstrip("/"), incarnation, role)
        self._proposals.submit_own(change, settled)

    def _is_expected(self, name: str, incarnation: bytes) -> bool:
        # A machine that was admitted but missed the response counts as expected, too.
        return bool({member_id(name, incarnation), member_id(name, b"")} & self._roster.rows.keys())

    def _why_refused(self, name: str, incarnation: bytes, request: Join) -> str:
        roster = self._roster
        if request.level <= OLD_LEVEL_MAX:
            return f"this machine runs {OLD_RELEASES}: install the release that the members have"
        if self._state.cluster_id and roster.is_first_member(name, incarnation):
            return f"{FIRST_MEMBER} once their RAFTDJANGO['NODES'] is {roster.described_members}"
        me = member_id(name, incarnation)
        why = self._why_not_admitted(me, request.level, heals=bool(request.replaces))
        if request.replaces:
            return why or self._why_no_successor(me, request.replaces)
        if why or self._is_expected(name, incarnation):
            return why
        return self._why_not_unexpected(name, request)

    def _why_not_unexpected(self, name: str, request: Join) -> str:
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
        if state.yields or state.looks_around:
            return state.yields or state.looks_around
        if late := [each for each, row in self._roster.members.items() if not row.incarnation]:
            return f"machines can join once all first members have run: start {', '.join(late)}"
        if state.level < MEMBERS_LEVEL:
            return (
                f"the cluster is of level {state.level}, and machines can join from level "
                f"{MEMBERS_LEVEL} on: have the newest release on every member, and all of them "
                "running for a few seconds. If a member has lost its DATA_DIR, the level cannot "
                "rise: stop all raftnodes, and go on from one with manage.py raftctl recover"
            )
        if level < state.level:
            return (
                f"the cluster is of level {state.level}, and the release of raftdjango on this "
                f"machine knows {level} at most: install the one that the members have"
            )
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
        """Send this node's URL to the other members if the table of members has another one.

        It goes to all of them because a node that has moved may not know the leader: it can call
        the others, but their calls do not reach it.
        """
        me = self._roster.rows.get(self._state.node_id)
        if me is not None and me.url != self._url and self._state.level >= MEMBERS_LEVEL:
            facts = MemberFacts(term=self._state.term, level=LEVEL, url=self._url)
            for member in self._roster.members.values():
                if member is not me:
                    self._send(member.node_id, facts)

    def on_address(self, member: str, url: str) -> None:
        """Propose to store the URL that a member has announced, if it is new."""
        known = self._roster.rows.get(member)
        if known is not None and known.url != url:
            self._proposals.submit_own(ChangeMember(member, url))

    def lead(self, status: Status) -> None:
        """As the leader, make the next change that the table of members asks for, if any."""
        if status.membership_pending or status.transferring or self._state.level < MEMBERS_LEVEL:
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
        """Return whether enough of the other voters answer to be a majority without this one."""
        others = [member for member in status.members if member.voter and member.id != voter]
        heard = [
            member
            for member in others
            if member.last_contact_ms is not None and member.last_contact_ms < self._silent_ms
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
