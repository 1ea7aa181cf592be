"""Forms a new cluster, or asks to join if a cluster exists already.

The first leader proposes the cluster's id, and then binds each member to its incarnation.

The decisions are made in `link/roster.py`. This module keeps it informed of what log and database
contain, and proposes the commands that it asks for. No proposal of a worker is accepted until the
cluster has an id, so until then the log contains only these commands.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING

from raftcore.quorum import majority
from raftcore.types import EntryKind, Role
from raftdjango.entries import (
    BindIncarnation,
    FormCluster,
    MalformedCommand,
    MemberRole,
    decode_command,
    member_name,
)
from raftdjango.node.context import Component
from raftdjango.node.errors import StartupError
from raftdjango.node.members.fetching import Admitted, Fetcher
from raftdjango.node.problems import Blocks, Kind
from raftdjango.node.tasks import run_periodically
from raftdjango.wire.peer_pb2 import Join

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from raftcore.types import Entry
    from raftdjango.node.raft.replication import Replication
    from raftdjango.node.raft.state import GroupState
    from raftdjango.system_tables.members import MemberRow
    from raftdjango.wire.status import Status

logger = logging.getLogger("raftdjango.node")

UNFORMED_LOG_ENTRIES_MAX = 10_000
"""The most entries that a start searches for a cluster id that is logged but not yet applied."""
POLL_S = 0.1
BEING_ADDED = "the database is new, and waits until most raftnodes have been restarted with it"


class Bootstrap(Component):
    """Makes this node a member of one group, and stops the raftnode if it is removed."""

    def __init__(self, state: GroupState, raft: Replication) -> None:
        self._state, self._raft, self._roster = state, raft, state.roster
        self._logged: dict[int, bytes] = {}
        """The cluster ids in this node's log, by index. It is emptied when one of them is applied.
        """
        self._is_new = False
        """Whether this node has seen that no majority had the database, and was not ready since."""
        self._logged_refusal = ""
        self._load()
        roster, watch = state.roster, state.problems.watch
        watch(Kind.EVICTED, lambda: roster.eviction_reason)
        watch(
            Kind.LEFT_OUT,
            lambda: roster.outside_cluster_message if roster.is_outside_cluster else "",
        )
        watch(
            Kind.BEING_ADDED, lambda: BEING_ADDED if self._is_new and not state.cluster_id else ""
        )
        watch(Kind.NOT_FORMED, lambda: "" if state.cluster_id else "the cluster has not formed yet")

    async def run(self) -> None:
        await asyncio.gather(
            self._form(), self._join_if_left_out(), run_periodically(1.0, self._check_place)
        )

    def status(self) -> Status:
        """A node that cannot serve a new database lacks no data, unless it has a graver problem."""
        first = self._is_new and self._state.problems.first(Blocks.READINESS)
        is_graver = first and first.kind.value < Kind.BEING_ADDED.value
        return {"being_added": self._is_new and not self._state.is_read_only and not is_graver}

    def lead(self) -> None:
        """As the leader, propose the cluster's id or the bindings that are still missing."""
        state, proposals = self._state, self._raft.proposals
        if state.role is not Role.LEADER or state.stopping:
            return
        if (command := self._roster.form_command()) is not None:
            proposals.submit_internal(command)
        for node_id, incarnation in self._roster.unbound() if state.cluster_id else ():
            proposals.submit_internal(BindIncarnation(node_id, incarnation))

    def on_persist(self, entries: Iterable[Entry]) -> None:
        """Look for a cluster id in entries that are about to be written to this node's log."""
        if self._state.cluster_id:
            return
        for entry in entries:
            for index in [index for index in self._logged if index >= entry.index]:
                del self._logged[index]
            if entry.kind is EntryKind.COMMAND and (cluster_id := _cluster_id_in(entry.data)):
                self._logged[entry.index] = cluster_id
        first = min(self._logged, default=0)
        self._roster.set_logged_cluster(self._logged.get(first, b""))

    def on_members(self, cluster_id: bytes, members: Sequence[MemberRow], index: int) -> None:
        """Take the cluster id and the members that the database has as of entry `index`."""
        state = self._state
        if not cluster_id:
            return
        if not state.cluster_id:
            rows = [row for row in members if row.role is not MemberRole.EXPECTED]
            self._roster.set_cluster(
                cluster_id, {member_name(row.node_id): row.url for row in rows}
            )
            self._logged.clear()
            state.cluster_id = cluster_id
            state.opened.save_cluster_id(cluster_id)
            self._raft.proposals.open()
            self._raft.reads.open()
        self._roster.set_members(members, index)
        state.transport.on_members()

    def _load(self) -> None:
        """Take the cluster id and the members from the database, or else the id from the log."""
        opened, log = self._state.opened, self._state.opened.store
        self.on_members(
            opened.applier.state.cluster_id or b"", opened.members, self._state.applied_index
        )
        first, last = (
            log.first_index,
            min(log.last_index, log.first_index + UNFORMED_LOG_ENTRIES_MAX),
        )
        while first <= last and not self._state.cluster_id:
            self.on_persist(entries := log.entries(first, last, 1 << 20))
            first = entries[-1].index + 1

    async def _form(self) -> None:
        state, nodes = self._state, len(self._roster.nodes)
        while self._is_new or not self._roster.is_bound or self._roster.never_seen:
            self.lead()
            me = self._roster.identity
            if me.cluster or me.logged:
                # The database stays new until it is ready. The rolling restart that adds it may
                # take down another peer first, and cause an election.
                self._is_new &= bool(state.problems.blocking(Blocks.READINESS))
            else:
                self._is_new |= nodes - state.transport.count_without_group() < majority(nodes)
            await asyncio.sleep(POLL_S)

    async def _join_if_left_out(self) -> None:
        """Ask to join while this node has no data and other nodes have formed a cluster."""
        state, roster = self._state, self._roster
        fetcher = None
        request = Join(url=state.settings.url, process=state.process.id, is_empty=True)
        while not state.cluster_id:
            await asyncio.sleep(1.0)
            if not roster.is_outside_cluster:
                continue
            try:
                fetcher = fetcher or Fetcher(state, roster.members.values())
                result = await fetcher.ask_to_join(request)
                if isinstance(result, Admitted):
                    state.request_snapshot("it has joined the cluster", result.index)
                    return
            except (OSError, StartupError) as error:
                logger.warning("Group %s cannot ask to join the cluster: %s", state.name, error)
                state.reopen()  # The next opening reports what is wrong with the files.
        state.wait_reason = ""

    def _check_place(self) -> None:
        state, roster = self._state, self._roster
        # A machine that waits to replace a removed member gets the messages for that member, so it
        # must not believe its core that it was removed itself.
        if not roster.is_outside_cluster:
            if state.core.removed:
                state.process.fail(roster.removed)
        elif state.wait_reason != self._logged_refusal:
            self._logged_refusal = state.wait_reason
            logger.warning(
                "Group %s: %s%s.",
                state.name,
                roster.outside_cluster_message.rstrip("."),
                state.wait_reason,
            )


def _cluster_id_in(data: bytes) -> bytes:
    """Return the cluster id of an encoded `FormCluster` command, or b"" for any other data."""
    try:
        body = decode_command(data).body
    except MalformedCommand:
        return b""
    return body.cluster_id if isinstance(body, FormCluster) else b""
