"""How a cluster comes to be, and which nodes belong to it.  Decisions only: no sockets, one small file.

Until a cluster has an id, the digest of group and sorted `NODES` says which cluster a message is
about.  The first leader writes a random id as an entry; a node *has* the id once it has applied
that entry.  Three mistakes must be impossible:

* Two lists form two clusters that share nodes: other digests are refused, naming both lists.
* A wiped node votes twice: each data directory's random incarnation travels with every message, is
  remembered at first contact, and is bound in the log by the leader.
* Wiped nodes form a second cluster beside the first: a node that has an id answers no
  bootstrap vote, and a node that has been told of an id by a member no longer takes part in
  forming one.  (A majority wiped at once, with every survivor unreachable, cannot know; the
  survivors will refuse it by name.)

A late third node has no id either and must still be let in.  It may *answer* members of the formed
cluster (its votes and acknowledgements are as good as any, since its incarnation is not known to
have given others) but may not lead: it is told the id through the log.  A node whose log holds the
id's entry, not applied yet, may lead too: otherwise it could be the one node with the newest log
and never be elected.
"""

from __future__ import annotations

import hashlib
import json
import logging
import os
from dataclasses import replace
from typing import TYPE_CHECKING

from raftcore.messages import AppendEntries, Heartbeat, PreVote, RequestVote, TimeoutNow
from raftdjango.entries import FormCluster, MemberRole, member_name
from raftdjango.node.data_dir import sync_folder
from raftdjango.node.startup_checks import MemberRow
from raftdjango.node.transport.signing import PeerIdentity

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping
    from pathlib import Path

    from raftcore.messages import Message

logger = logging.getLogger("raftdjango.node")

LEADING = (PreVote, RequestVote, AppendEntries, Heartbeat, TimeoutNow)
"""What only a member of the same cluster may say; the others are answers."""

JOIN_AGAIN = (
    "To have this machine join as a new member, move its DATA_DIR and database file away and start it "
    "with: manage.py raftnode --join."
)

NO_MEMBER = frozenset({"not_a_member", "other_incarnation"})
"""Codes by which a member refuses a machine that is none, or none any more."""

Nodes = tuple[tuple[str, str], ...]
"""(name, URL), sorted."""


class PeerRefused(Exception):
    """A genuine message of a node that may not take part; says why and what to do."""

    def __init__(self, code: str, detail: str) -> None:
        super().__init__(detail)
        self.code = code
        self.detail = detail


def sorted_nodes(nodes: Mapping[str, str] | Iterable[tuple[str, str]]) -> Nodes:
    """Canonical form of a configuration: sorted, URLs without a trailing slash."""
    pairs = nodes.items() if hasattr(nodes, "items") else nodes
    return tuple(sorted((node_id, url.rstrip("/")) for node_id, url in pairs))


def forming_digest(group: str, nodes: Nodes) -> bytes:
    """16 bytes that are equal on nodes that would form the same cluster."""
    text = json.dumps(["raftdjango forming 1", group, nodes], separators=(",", ":"))
    return hashlib.blake2b(text.encode(), digest_size=16).digest()


def configured_identity(
    group: str, node_id: str, nodes: Mapping[str, str], incarnation: bytes, cluster_id: bytes = b""
) -> PeerIdentity:
    """Return the identity of a node that knows its peers only from its `NODES` setting."""
    digest = forming_digest(group, sorted_nodes(nodes))
    return PeerIdentity(node_id, cluster=cluster_id, forming=digest, incarnation=incarnation)


def removed(node_id: str) -> str:
    """What a node that was removed is told."""
    return f"Node {node_id!r} was removed from the cluster. {JOIN_AGAIN}"


def _other_incarnation(node_id: str) -> str:
    """What a machine is told that has the name of a member and another data directory."""
    return (
        f"Node {node_id!r} has another DATA_DIR than it had as a member, so the members do not let it in. If "
        f"its disk was lost, run on another machine: manage.py raftctl replace {node_id}. If the former "
        "DATA_DIR is still there, put it back, together with the database file."
    )


def describe(nodes: Nodes) -> str:
    """A configuration for an error message."""
    return "{" + ", ".join(f"{node_id}: {url}" for node_id, url in nodes) + "}"


class Forming:
    """What one node knows of its group's identity and members.  Used on the loop only.

    The node calls `has_formed`, `has_logged` and `has_members` as it learns; the transport asks
    `admit` (whole peers) and `lets_in` / `lets_out` (single messages).  Peers go by their names, one
    machine each; what the consensus calls them is in `members`.
    """

    def __init__(
        self,
        group: str,
        node_id: str,
        nodes: Mapping[str, str],
        incarnation: bytes,
        *,
        memory: Path | None = None,
    ) -> None:
        """`memory`: file that keeps first contacts over restarts."""
        self.group = group
        self.nodes = sorted_nodes(nodes)
        self.rows = {name: MemberRow(name, url) for name, url in self.nodes}
        """All that the table of members holds, or would after the forming."""
        self.members = dict(self.rows)
        """The members by name: of several rows of one machine that of the one that came last."""
        self.rows_index = 0
        """The entry as of which they are known."""
        self.identity = configured_identity(group, node_id, nodes, incarnation)
        """Sent with every message; replaced as a whole, so threads may read it."""
        self.revision = 0
        """Rises whenever an answer of `admit` could change."""
        self._new_id = os.urandom(16)
        """Of the cluster, if this node is its first leader."""
        self._seen: dict[str, bytes] = {}
        self._told = b""
        self._is_outside = False
        """Whether members of a cluster were met that formed from another list."""
        self._memory = memory
        self._recall()

    # -- what the node learns ------------------------------------------------------------------

    def has_formed(self, cluster_id: bytes, nodes: Mapping[str, str] | Nodes) -> None:
        """The database names its cluster (read at start, or `FormCluster` was just applied)."""
        formed = sorted_nodes(nodes)
        if {name for name, _ in formed} != {name for name, _ in self.nodes}:
            logger.warning(
                "The members of group %r are %s, and RAFTDJANGO['NODES'] lists %s. The cluster goes by its members. "
                "Correct NODES; or, if the members are wrong, change them with manage.py raftctl.",
                self.group,
                describe(formed),
                describe(self.nodes),
            )
        self.has_members([MemberRow(name, url) for name, url in formed])
        self.identity = replace(
            self.identity,
            cluster=cluster_id,
            logged=b"",
            forming=forming_digest(self.group, formed),
        )

    def has_logged(self, cluster_id: bytes) -> None:
        """The first `FormCluster` of this node's log, applied or not; empty: it holds none."""
        if not self.identity.cluster and self.identity.logged != cluster_id:
            self.identity = replace(self.identity, logged=cluster_id)

    def has_members(self, rows: Iterable[MemberRow], index: int = 0) -> None:
        """The table of members as of this entry: from the database, or from a peer that is further."""
        if index < self.rows_index:
            return
        self.rows_index = index
        self.rows = {row.node_id: row for row in rows}
        leaving_first = sorted(
            self.rows.values(), key=lambda row: row.role is not MemberRole.LEAVING
        )
        self.members = {
            member_name(row.node_id): row
            for row in leaving_first
            if row.role is not MemberRole.EXPECTED
        }
        self.revision += 1

    @property
    def is_left_out(self) -> bool:
        """Whether there is a cluster, and this node does not belong to it, or not yet."""
        is_told = self._is_outside or bool(self._told)
        return is_told and not self.identity.cluster and not self.identity.logged

    @property
    def left_out(self) -> str:
        """What to tell then."""
        name = self.identity.node_id
        return (
            f"node {name!r} is not in the cluster that the others have formed, and waits to be let in. On "
            f"another machine, run manage.py raftctl replace {name} if its disk was lost, or manage.py raftctl "
            f"add {name} URL if it is new"
        )

    def addresses(self, name: str) -> tuple[str, ...]:
        """Where a member may be called: as it said itself, and as this node's settings have it."""
        said = self.members[name].url
        return tuple(dict.fromkeys([said, dict(self.nodes).get(name, said)]))

    # -- what the leader proposes --------------------------------------------------------------

    def form_command(self) -> FormCluster | None:
        """For a leader of a group without an id: the command that gives it one."""
        if self.identity.cluster or self.identity.logged:
            return None
        return FormCluster(cluster_id=self._new_id, group=self.group, nodes=self.nodes)

    def unbound(self) -> list[tuple[str, bytes]]:
        """Incarnations of members, this node included, that the log does not bind yet."""
        known = {**self._seen, self.identity.node_id: self.identity.incarnation}
        return sorted(
            (node_id, incarnation)
            for node_id, incarnation in known.items()
            if node_id in self.members and not self.members[node_id].incarnation
        )

    @property
    def evicted(self) -> str:
        """Why this very node may not take part any more; empty where it may."""
        me = self.identity
        if me.node_id not in self.members:
            return self.removed
        bound = self.members[me.node_id].incarnation or me.incarnation
        if bound == me.incarnation:
            return ""
        return f"Another machine has taken the place of node {me.node_id!r} in the cluster. {JOIN_AGAIN}"

    @property
    def removed(self) -> str:
        """What to tell when this node was removed."""
        return removed(self.identity.node_id)

    # -- what the transport asks ---------------------------------------------------------------

    def admit(self, peer: PeerIdentity, peer_nodes: Callable[[], Nodes] = tuple) -> None:
        """Raise `PeerRefused` unless `peer` may take part; remember it at first contact."""
        me = self.identity
        if me.cluster and peer.cluster and me.cluster != peer.cluster:
            raise PeerRefused(
                "wrong_cluster",
                f"Node {me.node_id!r} belongs to cluster {me.cluster.hex()}, node {peer.node_id!r} "
                f"to cluster {peer.cluster.hex()}. Nodes of two clusters cannot work together: correct NODES or "
                "DATA_DIR on one of the machines.",
            )
        member = self.members.get(peer.node_id)
        if me.cluster and member is None:
            raise self._stranger(peer)
        if member is not None and member.incarnation not in (b"", peer.incarnation):
            raise PeerRefused("other_incarnation", _other_incarnation(peer.node_id))
        if peer.forming != me.forming and not (me.cluster and peer.cluster):
            self._is_outside = self._is_outside or bool(peer.cluster)
            if self.is_left_out:
                raise PeerRefused(
                    "different_nodes",
                    f"This {self.left_out}. If it is one of the first members, give it their RAFTDJANGO['NODES'].",
                )
            told = peer_nodes()
            theirs = describe(told) if told else "another list"
            raise PeerRefused(
                "different_nodes",
                f"Node {me.node_id!r} has RAFTDJANGO['NODES'] = {self._described} "
                f"for group {self.group!r}, node {peer.node_id!r} has {theirs}. "
                "Make them equal on every node.",
            )
        if member is None:
            raise self._stranger(peer)
        self._check_incarnation(peer)
        self._check_told(peer)

    def _stranger(self, peer: PeerIdentity) -> PeerRefused:
        is_expected = any(
            row.role is MemberRole.EXPECTED and member_name(row.node_id) == peer.node_id
            for row in self.rows.values()
        )
        return PeerRefused(
            "not_a_member",
            f"Node {peer.node_id!r} is not a member of group {self.group!r} as node "
            f"{self.identity.node_id!r} knows it: {self._described}. "
            + (
                "It is expected, and joins by itself."
                if is_expected
                else f"To let it in, run on a member: manage.py raftctl add {peer.node_id} URL."
            ),
        )

    @property
    def _described(self) -> str:
        return describe(tuple((name, row.url) for name, row in sorted(self.members.items())))

    def _check_incarnation(self, peer: PeerIdentity) -> None:
        known = self.members[peer.node_id].incarnation or self._seen.get(peer.node_id)
        if known is None:
            self._seen[peer.node_id] = peer.incarnation
            self._remember()
        elif known != peer.incarnation:
            raise PeerRefused("other_incarnation", _other_incarnation(peer.node_id))

    def _check_told(self, peer: PeerIdentity) -> None:
        if self.identity.cluster or not peer.cluster:
            return
        if self._told and self._told != peer.cluster:
            raise PeerRefused(
                "wrong_cluster",
                f"Node {self.identity.node_id!r} was told that it belongs to cluster "
                f"{self._told.hex()}, but node {peer.node_id!r} belongs to {peer.cluster.hex()}.",
            )
        if not self._told:
            logger.info(
                "Group %r: node %s says that cluster %s exists; waiting to be let in.",
                self.group,
                peer.node_id,
                peer.cluster.hex(),
            )
            self._told = peer.cluster
            self.revision += 1
            self._remember()

    def lets_in(self, peer: PeerIdentity, message: Message) -> bool:
        """Whether a message of an admitted peer may reach the core."""
        cluster = self.identity.cluster or self._told
        if not cluster or not isinstance(message, LEADING):
            return True
        return cluster in (peer.cluster, peer.logged)

    def lets_out(self, message: Message) -> bool:
        """Whether this node may say this: not once it knows of a cluster that it does not hold."""
        me = self.identity
        if me.cluster or not self._told or me.logged == self._told:
            return True
        return not isinstance(message, LEADING)

    # -- first contacts, kept over restarts ----------------------------------------------------

    def _recall(self) -> None:
        if self._memory is None or not self._memory.exists():
            return
        fields = json.loads(self._memory.read_text(encoding="utf-8"))
        self._seen = {name: bytes.fromhex(value) for name, value in fields["seen"].items()}
        self._told = bytes.fromhex(fields["told"])

    def _remember(self) -> None:
        """Durable before the first answer: a few times in a node's life, so the loop may wait."""
        if self._memory is None:
            return
        fields = {
            "seen": {name: value.hex() for name, value in self._seen.items()},
            "told": self._told.hex(),
        }
        temporary = self._memory.with_suffix(".new")
        with temporary.open("w", encoding="utf-8") as file:
            json.dump(fields, file, indent=1)
            file.flush()
            os.fsync(file.fileno())
        temporary.replace(self._memory)
        sync_folder(self._memory.parent)
