"""Answers requests to join: gathers the facts for `admission.decide` and carries out its decision."""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from typing import TYPE_CHECKING

from raftdjango.entries import ChangeMember, member_id, member_name
from raftdjango.node.context import Component
from raftdjango.node.guards.cloned_disks import probe_member
from raftdjango.node.link.calls import NEED_NOT_JOIN, Declined, JoinCluster
from raftdjango.node.link.client import CallFailed, probe_address
from raftdjango.node.members.admission import (
    Applicant,
    Case,
    ClusterView,
    Outcome,
    Probe,
    decide,
    role_for,
)
from raftdjango.node.members.changes import silence_limit_ms
from raftdjango.node.members.versions import PACKAGE, differences, versions
from raftdjango.node.problems import Kind
from raftdjango.node.raft.leader_info import current_leader_info
from raftdjango.node.raft.loop import monotonic_ms
from raftdjango.node.raft.proposals.pending import RequestFailure
from raftdjango.node.tasks import offload
from raftdjango.wire.peer_pb2 import Join

if TYPE_CHECKING:
    from raftdjango.applier import Applied
    from raftdjango.node.context import Handlers
    from raftdjango.node.link.signing import PeerIdentity
    from raftdjango.node.raft.proposals.pending import Proposals
    from raftdjango.node.raft.state import GroupState
    from raftdjango.system_tables.members import MemberRow

logger = logging.getLogger("raftdjango.node")

COMMIT_TIMEOUT_S = 8.0
"""How long a request waits for its log entry to be applied. After that, the machine asks again."""
REJECTED = "not_let_in"
"""The error code of a rejected request."""


class JoinRequests(Component):
    """Answers the machines that ask to join one group."""

    def __init__(self, state: GroupState, proposals: Proposals) -> None:
        self._state = state
        self._proposals = proposals

    def handlers(self) -> Handlers:
        return {JoinCluster: self._answer}

    async def _answer(self, call: JoinCluster, machine: PeerIdentity) -> Join:
        """Return the index that the machine's snapshot must include, or raise `Declined`."""
        request = call.join
        applicant = _applicant(machine, request)
        cluster = self._view_for(machine)
        decision = decide(Case(applicant, cluster))
        if decision.outcome is Outcome.PROBE:
            assert cluster.namesake is not None
            probe = await self._probe(cluster.namesake, request)
            cluster = self._view_for(machine)  # The cluster may have changed during the probe.
            decision = decide(Case(applicant, cluster, probe))

        match decision.outcome:
            case Outcome.ADMIT:
                for difference in differences(applicant.name, request.versions):
                    logger.warning("%s", difference)
                index = await self._add_member(applicant, cluster.namesake)
            case Outcome.USE_SNAPSHOT:
                index = max(self._state.applied_index, cluster.snapshot_index)
            case Outcome.USE_LOG:
                raise Declined(decision.message, NEED_NOT_JOIN)
            case _:
                raise Declined(decision.message, REJECTED)
        return Join(index=index, versions=versions())

    def _view_for(self, machine: PeerIdentity) -> ClusterView:
        state = self._state
        roster = state.roster
        name = machine.node_id
        status = state.core.status(monotonic_ms())

        live_ids = {status.node_id}
        if status.leader is not None:
            live_ids.add(status.leader)
        snapshot_index = 0
        facts, age_ms = current_leader_info(state.peers, status) or (None, 0)
        for member in facts.members if facts is not None else ():
            silent_ms = member.last_contact_ms + age_ms
            if member.HasField("last_contact_ms") and silent_ms < silence_limit_ms(state.settings):
                live_ids.add(member.id)
            if member.id == name:
                snapshot_index = member.snapshot_index_min

        has_formed = bool(state.cluster_id)
        was_announced = member_id(name, b"") in roster.rows
        was_admitted = member_id(name, machine.incarnation) in roster.rows
        return ClusterView(
            has_formed=has_formed,
            level=state.format_version,
            has_leader=state.leader is not None,
            has_caught_up=state.has_caught_up,
            split_brain=state.problems[Kind.YIELDS] or state.problems[Kind.ASKS_FOR_OTHER_CLUSTERS],
            has_outdated_addresses=bool(state.members_at_abandoned_addresses()),
            voter_ids=frozenset(status.membership.voters),
            removed_ids=frozenset(status.removed),
            live_ids=frozenset(live_ids),
            namesake=roster.members.get(name),
            is_expected=was_announced or was_admitted,
            is_first_member=has_formed and roster.is_first_member(name, machine.incarnation),
            has_same_nodes=machine.nodes_digest == roster.identity.nodes_digest,
            snapshot_index=snapshot_index,
        )

    async def _probe(self, member: MemberRow, request: Join) -> Probe:
        """Find out who answers at the address of the member whose name the request claims."""
        state = self._state
        if not request.replaces:
            found = await offload(
                probe_address, member.url, request.process, state.settings.ca_file
            )
            return Probe(member, failure=found or None)
        # The call fails if the rejoining machine itself is at that address, which is fine.
        with suppress(CallFailed):
            if await probe_member(
                state.transport.caller(), member_name(member.node_id), member.url
            ):
                return Probe(member, failure="The member is still running there.")
        return Probe(member, failure=None)

    async def _add_member(self, applicant: Applicant, namesake: MemberRow | None) -> int:
        """Add the applicant to the table of members, and return the index of that log entry."""
        change = ChangeMember(
            applicant.member_id,
            applicant.url.rstrip("/"),
            applicant.incarnation,
            role_for(applicant, namesake),
        )
        settled: asyncio.Future[Applied | RequestFailure] = asyncio.Future()
        self._proposals.submit_internal(change, settled.set_result)
        await asyncio.wait([settled], timeout=COMMIT_TIMEOUT_S)
        if not settled.done():
            raise Declined("it timed out waiting for the cluster to add this machine", REJECTED)
        result = settled.result()
        if isinstance(result, RequestFailure):
            raise Declined(result.message, REJECTED)
        return result.index


def _applicant(machine: PeerIdentity, request: Join) -> Applicant:
    return Applicant(
        name=machine.node_id,
        incarnation=machine.incarnation,
        url=request.url,
        release=request.versions.get(PACKAGE, ""),
        level=request.format_version,
        wants_to_observe=request.observer,
        is_self_joining=request.is_empty,
        former_incarnation=request.replaces,
    )
