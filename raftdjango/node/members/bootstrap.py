"""Drives the bootstrap of a cluster: the leader proposes its id, then binds each member.

The decisions are made in `decisions.py`. This module keeps them informed of what log and database
contain, and proposes the commands that they ask for. No proposal of a worker is accepted until the
cluster has an id, so until then the log contains only these commands.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from raftcore.types import EntryKind
from raftdjango.entries import (
    BindIncarnation,
    FormCluster,
    MalformedCommand,
    MemberRole,
    decode_command,
    member_name,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from raftcore.storage.protocol import LogReader
    from raftcore.types import Entry
    from raftdjango.node.link.roster import Roster
    from raftdjango.node.raft.proposals.pending import Proposals
    from raftdjango.system_tables.members import MemberRow

logger = logging.getLogger("raftdjango.node")

UNFORMED_LOG_ENTRIES_MAX = 10_000
"""The most entries that a start searches for a cluster id that is logged but not yet applied."""


class BootstrapDriver:
    """The bootstrap of one group. Used only on the event loop."""

    def __init__(
        self,
        roster: Roster,
        proposals: Proposals,
        *,
        on_formed: Callable[[bytes], None],
    ) -> None:
        self._roster = roster
        self._proposals = proposals
        self._on_formed = on_formed
        self._logged: dict[int, bytes] = {}
        """The cluster ids in this node's log, by index. It is emptied when one of them is applied.
        """

    @property
    def cluster_id(self) -> bytes:
        """The cluster's id; empty until the database has one."""
        return self._roster.identity.cluster

    @property
    def is_complete(self) -> bool:
        """Whether the cluster has an id and the incarnation of every member is bound."""
        return bool(self.cluster_id) and all(
            row.incarnation for row in self._roster.members.values()
        )

    def load(
        self, cluster_id: bytes, members: Iterable[MemberRow], log: LogReader, index: int = 0
    ) -> None:
        """At start, take the cluster id and the members from the database, or else from the log."""
        self.on_members(cluster_id, members, index)
        if not self.cluster_id and log.last_index:
            last = min(log.last_index, log.first_index + UNFORMED_LOG_ENTRIES_MAX)
            first = log.first_index
            while first <= last:
                entries = log.entries(first, last, 1 << 20)
                self.on_persist(entries)
                first = entries[-1].index + 1

    def on_persist(self, entries: Iterable[Entry]) -> None:
        """Look for a cluster id in entries that are about to be written to this node's log."""
        if self.cluster_id:
            return
        for entry in entries:
            for index in [index for index in self._logged if index >= entry.index]:
                del self._logged[index]
            if entry.kind is EntryKind.COMMAND and (cluster_id := _cluster_id_in(entry.data)):
                self._logged[entry.index] = cluster_id
        first = min(self._logged, default=0)
        self._roster.set_logged_cluster(self._logged.get(first, b""))

    def on_members(self, cluster_id: bytes, members: Iterable[MemberRow], index: int = 0) -> None:
        """Take the cluster id and the members that the database has as of entry `index`."""
        if not cluster_id:
            return
        rows = list(members)
        if not self.cluster_id:
            nodes = {
                member_name(row.node_id): row.url
                for row in rows
                if row.role is not MemberRole.EXPECTED
            }
            self._roster.set_cluster(cluster_id, nodes)
            self._logged.clear()
            self._on_formed(cluster_id)
        self._roster.set_members(rows, index)

    def lead(self) -> None:
        """As the leader, propose the cluster's id or the bindings that are still missing."""
        if not self.cluster_id:
            if (command := self._roster.form_command()) is not None:
                self._proposals.submit_own(command)
            return
        for node_id, incarnation in self._roster.unbound():
            self._proposals.submit_own(BindIncarnation(node_id, incarnation))


def _cluster_id_in(data: bytes) -> bytes:
    """Return the cluster id of an encoded `FormCluster` command, or b"" for any other data."""
    try:
        body = decode_command(data).body
    except MalformedCommand:
        return b""
    return body.cluster_id if isinstance(body, FormCluster) else b""
