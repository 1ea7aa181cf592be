"""Handles join requests: collects the inputs for `admission.decide` and acts on its result."""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from typing import TYPE_CHECKING

from raftdjango.formats.entries import ChangeMember, member_id, member_name
from raftdjango.formats.wire.peer_pb2 import Join
from raftdjango.node.context import Component
from raftdjango.node.guards.cloned_disks import probe_member
from raftdjango.node.link.calls import INITIAL_MEMBER_CODE, Declined, JoinCluster
from raftdjango.node.link.client import CallFailed, probe_address
from raftdjango.node.members.admission import (
    AdmissionCase,
    AdmissionOutcome,
    Applicant,
    ClusterView,
    Probe,
    decide,
    role_for,
)
from raftdjango.node.members.changes import contact_timeout_ms
from raftdjango.node.members.versions import version_warnings, versions
from raftdjango.node.problems import ProblemKind
from raftdjango.node.raft.leader_info import current_leader_info
from raftdjango.node.raft.loop import monotonic_ms
from raftdjango.node.raft.proposals.pending import RequestFailure
from raftdjango.node.tasks import offload

if TYPE_CHECKING:
    from raftcore import Status
    from raftdjango.formats.system_tables.members import MemberRow
    from raftdjango.node.applier import Applied
    from raftdjango.node.context import Handlers
    from raftdjango.node.link.signing import PeerIdentity
    from raftdjango.node.raft.proposals.pending import Proposals
    from raftdjango.node.raft.state import GroupState

logger = logging.getLogger("raftdjango.node")

COMMIT_TIMEOUT_S = 8.0
"""Timeout for applying the log entry that adds a machine. The machine retries after a timeout."""
REJECTED = "not_let_in"
"""The error code of a rejected join request."""


class JoinRequests(Component):
    """Handles the join requests for one group."""

    def __init__(self, state: GroupState, proposals: Proposals) -> None:
        self._state = state
        self._proposals = proposals

    def handlers(self) -> Handlers:
        return {JoinCluster: self._handle_request}

    async def _handle_request(self, call: JoinCluster, machine: PeerIdentity) -> Join:
        """Respond with the index that the machine's snapshot must include, or raise `Declined`."""
        request = call.join
        applicant = _build_applicant(machine, request)
        cluster = self._build_cluster_view(machine)
        decision = decide(AdmissionCase(applicant, cluster))
        if decision.outcome is AdmissionOutcome.PROBE:
            assert cluster.existing_member is not None
            probe = await self._probe(cluster.existing_member, request)
            cluster = self._build_cluster_view(
                machine
            )  # The cluster may have changed during the probe.
            decision = decide(AdmissionCase(applicant, cluster, probe))

        match decision.outcome:
            case AdmissionOutcome.ADMIT:
                for warning in version_warnings(applicant.name, request.versions):
                    logger.warning("%s", warning)
                index = await self._add_member(applicant, cluster.existing_member)
            case AdmissionOutcome.USE_SNAPSHOT:
                index = max(self._state.applied_index, cluster.snapshot_index)
            case AdmissionOutcome.USE_LOG:
                raise Declined(decision.message, INITIAL_MEMBER_CODE)
            case _:
                raise Declined(decision.message, REJECTED)
        return Join(index=index, versions=versions())

    def _build_cluster_view(self, machine: PeerIdentity) -> ClusterView:
        state = self._state
        roster = state.roster
        name = machine.node_id
        status = state.core.status(monotonic_ms())
        live_ids, snapshot_index = self._read_leader_info(status, name)
        has_formed = bool(state.cluster_id)
        was_announced = member_id(name, b"") in roster.rows
        was_admitted = member_id(name, machine.incarnation) in roster.rows
        return ClusterView(
            has_formed=has_formed,
            format_version=state.format_version,
            has_leader=state.leader is not None,
            has_caught_up=state.has_caught_up,
            split_brain=state.problems[ProblemKind.YIELDS]
            or state.problems[ProblemKind.ASKS_FOR_OTHER_CLUSTERS],
            has_outdated_addresses=bool(state.members_at_abandoned_addresses()),
            voter_ids=frozenset(status.membership.voters),
            removed_ids=frozenset(status.removed),
            live_ids=frozenset(live_ids),
            existing_member=roster.members.get(name),
            is_expected=was_announced or was_admitted,
            is_initial_member=has_formed and roster.is_initial_member(name, machine.incarnation),
            has_same_nodes=machine.nodes_digest == roster.identity.nodes_digest,
            snapshot_index=snapshot_index,
        )

    def _read_leader_info(self, status: Status, name: str) -> tuple[set[str], int]:
        """Return the ids of the live members and the minimum snapshot index for member `name`."""
        state = self._state
        live_ids = {status.node_id}
        if status.leader is not None:
            live_ids.add(status.leader)
        snapshot_index = 0
        leader_info = current_leader_info(state.peers, status)
        if leader_info is None:
            return live_ids, snapshot_index
        info, age_ms = leader_info
        for member in info.members:
            since_contact_ms = member.last_contact_ms + age_ms
            if member.HasField("last_contact_ms") and since_contact_ms < contact_timeout_ms(
                state.settings
            ):
                live_ids.add(member.id)
            if member.id == name:
                snapshot_index = member.snapshot_index_min
        return live_ids, snapshot_index

    async def _probe(self, member: MemberRow, request: Join) -> Probe:
        """Check which process responds at the address of the member that has the requested name."""
        state = self._state
        if not request.replaces:
            failure = await offload(probe_address, member.url, request.process, state.settings)
            return Probe(member, failure=failure)
        # The call is expected to fail if the rejoining machine itself is at that address.
        with suppress(CallFailed):
            if await probe_member(
                state.transport.caller(), member_name(member.node_id), member.url
            ):
                return Probe(member, failure="The member is still running at that address.")
        return Probe(member, failure=None)

    async def _add_member(self, applicant: Applicant, existing_member: MemberRow | None) -> int:
        """Add the joining machine to the members table and return the log index of the change."""
        change = ChangeMember(
            applicant.member_id,
            applicant.url.rstrip("/"),
            applicant.incarnation,
            role_for(applicant, existing_member),
        )
        outcome: asyncio.Future[Applied | RequestFailure] = asyncio.Future()
        self._proposals.submit_internal(change, outcome.set_result)
        await asyncio.wait([outcome], timeout=COMMIT_TIMEOUT_S)
        if not outcome.done():
            raise Declined("Timed out waiting for the cluster to add this machine.", REJECTED)
        result = outcome.result()
        if isinstance(result, RequestFailure):
            raise Declined(result.message, REJECTED)
        return result.index


def _build_applicant(machine: PeerIdentity, request: Join) -> Applicant:
    return Applicant(
        name=machine.node_id,
        incarnation=machine.incarnation,
        url=request.url,
        format_version=request.format_version,
        wants_to_observe=request.observer,
        is_self_joining=request.is_empty,
        former_incarnation=request.replaces,
    )
