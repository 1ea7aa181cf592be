"""Forms a new cluster, or requests to join if a cluster already exists.

The first leader proposes the cluster id and then binds each member to its incarnation.

The decisions are made by the roster (`link/roster.py`). This module passes the relevant contents of
the log and the database to the roster, and proposes the commands that the roster returns. Proposals
from application processes are not accepted until the cluster has an id, so the log contains no
other commands before that point.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING

from raftcore.quorum import majority
from raftcore.types import EntryKind, Role
from raftdjango.formats.entries import (
    BindIncarnation,
    FormCluster,
    MalformedCommand,
    MemberRole,
    decode_command,
    member_name,
)
from raftdjango.formats.wire.peer_pb2 import Join
from raftdjango.node.context import Component
from raftdjango.node.errors import StartupError
from raftdjango.node.members.fetching import Admitted, Fetcher
from raftdjango.node.problems import Blocks, ProblemKind, join_sentences
from raftdjango.node.tasks import run_periodically

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from raftcore.types import Entry
    from raftdjango.formats.system_tables.members import MemberRow
    from raftdjango.formats.wire.status import Status
    from raftdjango.node.raft.replication import RaftReplication
    from raftdjango.node.raft.state import GroupState

logger = logging.getLogger("raftdjango.node")

UNFORMED_LOG_ENTRIES_MAX = 10_000
"""Maximum number of log entries to search at startup for an unapplied cluster id."""
LOG_READ_BYTES_MAX = 1 << 20
POLL_INTERVAL_S = 0.1


class Bootstrap(Component):
    """Makes this node a member of one group, and stops the raftnode if the node is removed."""

    def __init__(self, state: GroupState, raft: RaftReplication) -> None:
        self._state = state
        self._raft = raft
        self._roster = state.roster
        self._logged_cluster_ids: dict[int, bytes] = {}
        """The cluster ids in this node's log, keyed by log index. Cleared once an id is applied."""
        self._is_being_added = False
        """Whether the database is being added to an existing site. This is set when fewer than a
        majority of nodes have the database in their settings, and cleared once the database is
        ready."""
        self._logged_wait_reason = ""
        self._load()
        roster = state.roster
        problems = state.problems
        problems.watch(ProblemKind.EVICTED, lambda: roster.eviction_reason)
        problems.watch(
            ProblemKind.LEFT_OUT,
            lambda: roster.outside_cluster_message if roster.is_outside_cluster else "",
        )
        problems.watch(ProblemKind.BEING_ADDED, self._describe_being_added)
        problems.watch(ProblemKind.NOT_FORMED, self._describe_not_formed)

    async def run(self) -> None:
        await asyncio.gather(
            self._form_cluster(),
            self._join_existing_cluster(),
            run_periodically(1.0, self._check_membership),
        )

    def status(self) -> Status:
        """Report whether the database is unavailable only because it is still being added.

        Health checks ignore such a database, so `being_added` is false if there is a more severe
        problem.
        """
        if not self._is_being_added:
            return {"being_added": False}
        problem = self._state.problems.first(Blocks.READINESS)
        has_severe_problem = (
            problem is not None and problem.kind.value < ProblemKind.BEING_ADDED.value
        )
        return {"being_added": not self._state.is_read_only and not has_severe_problem}

    def propose_if_leader(self) -> None:
        """If this node is the leader, propose the cluster id or any missing incarnations."""
        state = self._state
        proposals = self._raft.proposals
        if state.role is not Role.LEADER or state.stopping:
            return
        if (command := self._roster.form_command()) is not None:
            proposals.submit_internal(command)
        if state.cluster_id:
            for node_id, incarnation in self._roster.unbound():
                proposals.submit_internal(BindIncarnation(node_id, incarnation))

    def on_persist(self, entries: Iterable[Entry]) -> None:
        """Look for a cluster id in entries that are about to be written to this node's log."""
        if self._state.cluster_id:
            return
        cluster_ids = self._logged_cluster_ids
        for entry in entries:
            overwritten_indexes = [index for index in cluster_ids if index >= entry.index]
            for index in overwritten_indexes:
                del cluster_ids[index]
            if entry.kind is EntryKind.COMMAND and (cluster_id := _decode_cluster_id(entry.data)):
                cluster_ids[entry.index] = cluster_id
        first_index = min(cluster_ids, default=0)
        self._roster.set_logged_cluster(cluster_ids.get(first_index, b""))

    def on_members(self, cluster_id: bytes, members: Sequence[MemberRow], index: int) -> None:
        """Record the cluster id and the members that the database contains at log index `index`."""
        state = self._state
        if not cluster_id:
            return
        if not state.cluster_id:
            rows = [row for row in members if row.role is not MemberRole.EXPECTED]
            self._roster.set_cluster(
                cluster_id, {member_name(row.node_id): row.url for row in rows}
            )
            self._logged_cluster_ids.clear()
            state.cluster_id = cluster_id
            state.opened.save_cluster_id(cluster_id)
            self._raft.proposals.open()
            self._raft.reads.open()
        self._roster.set_members(members, index)
        state.transport.on_members()

    def _describe_being_added(self) -> str:
        if self._is_being_added and not self._state.cluster_id:
            return (
                "The database is new and will become available once a majority of the raftnodes "
                "have been restarted with it in their settings."
            )
        return ""

    def _describe_not_formed(self) -> str:
        return "" if self._state.cluster_id else "The cluster has not formed yet."

    def _load(self) -> None:
        """Load the cluster id and the members from the database, or search the log for the id."""
        opened = self._state.opened
        log = opened.store
        self.on_members(
            opened.applier.state.cluster_id or b"", opened.members, self._state.applied_index
        )
        next_index = log.first_index
        last_index = min(log.last_index, log.first_index + UNFORMED_LOG_ENTRIES_MAX)
        while next_index <= last_index and not self._state.cluster_id:
            entries = log.entries(next_index, last_index, LOG_READ_BYTES_MAX)
            self.on_persist(entries)
            next_index = entries[-1].index + 1

    async def _form_cluster(self) -> None:
        state = self._state
        roster = self._roster
        node_count = len(roster.nodes)
        while self._is_being_added or not roster.is_bound or roster.uncontacted_members:
            self.propose_if_leader()
            identity = roster.identity
            if identity.cluster or identity.logged:
                # Keep the flag until the database is ready, because the rolling restart that adds
                # the database may take down another peer first and cause an election.
                if not state.problems.blocking(Blocks.READINESS):
                    self._is_being_added = False
            elif node_count - state.transport.count_without_group() < majority(node_count):
                self._is_being_added = True
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _join_existing_cluster(self) -> None:
        """Request to join while this node has no data and other nodes have formed a cluster."""
        state = self._state
        roster = self._roster
        fetcher = None
        request = Join(url=state.settings.url, process=state.process.id, is_empty=True)
        while not state.cluster_id:
            await asyncio.sleep(1.0)
            if not roster.is_outside_cluster:
                continue
            try:
                if fetcher is None:
                    fetcher = Fetcher(state, roster.members.values())
                result = await fetcher.try_join(request)
                if isinstance(result, Admitted):
                    state.request_snapshot(
                        "The node has joined the cluster and needs a snapshot.", result.index
                    )
                    return
            except (OSError, StartupError) as error:
                logger.warning("Group %s could not send a join request: %s", state.name, error)
                state.reopen()  # Reopening the group diagnoses any problem with its files.
        state.wait_reason = ""

    def _check_membership(self) -> None:
        """Leave the group if this node was removed, or log why it has not been admitted yet."""
        state = self._state
        roster = self._roster
        # A machine that is waiting to replace a removed member receives the Raft messages that are
        # addressed to that member. The machine's Raft core may then wrongly report that it was
        # removed.
        if not roster.is_outside_cluster:
            if state.core.removed:
                state.leave(roster.removed)
        elif state.wait_reason != self._logged_wait_reason:
            self._logged_wait_reason = state.wait_reason
            logger.warning(
                "Group %s: %s",
                state.name,
                join_sentences(roster.outside_cluster_message, state.wait_reason),
            )


def _decode_cluster_id(data: bytes) -> bytes:
    """Return the cluster id of an encoded `FormCluster` command, or b"" for any other data."""
    try:
        body = decode_command(data).body
    except MalformedCommand:
        return b""
    return body.cluster_id if isinstance(body, FormCluster) else b""
