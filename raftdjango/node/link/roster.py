"""Decides how a cluster gets its id, and which nodes belong to it. It uses no sockets.

Until the cluster has an id, it is identified by a digest of the group's name and the sorted
`NODES`. The first leader appends an entry with a random id, and a node *has* the id once it has
applied that entry. Four accidents must be impossible:

* Two different lists of `NODES` form two clusters that share nodes. So a node refuses a peer with
  another digest, and names both lists in the error.
* A node whose disk was wiped votes twice. So each data directory has a random *incarnation*, which
  travels with every message. Peers store it at first contact, and the leader *binds* it to the
  member with a log entry.
* Wiped nodes form a second cluster beside the first. So a node that has an id does not vote for a
  node that has none, and a node that has heard of an id from a member no longer tries to form a
  cluster. (If a majority is wiped at once and no survivor is reachable, it cannot know. Then
  `other_clusters.py` takes one of the two out of service when they meet.)
* New nodes form a cluster beside one that refuses them, for its `SECRET` or its `NODES`. So a node
  neither asks for nor gives a first vote while a peer refuses it: see `Transport.refusing`.

A first member that starts late has no id either, and must still be admitted. It may *answer* the
members of the cluster: its votes and acknowledgements are valid, because no other incarnation is
known to have given any in its name. But it may not lead, and it learns the id from the log. A node
whose log holds the entry with the id may lead even before it has applied that entry. Otherwise the
only node with the newest log might never be elected.
"""

from __future__ import annotations

import hashlib
import json
import logging
import os
from dataclasses import replace
from typing import TYPE_CHECKING

from raftcore.messages import AppendEntries, Heartbeat, PreVote, RequestVote, TimeoutNow
from raftdjango.entries import FormCluster, MemberRole, member_id, member_name
from raftdjango.fileio.durable import write_atomically
from raftdjango.node.link.signing import PeerIdentity
from raftdjango.system_tables.members import MemberRow

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterable, Mapping
    from pathlib import Path

    from raftcore.messages import Message

logger = logging.getLogger("raftdjango.node")

LEADERSHIP_MESSAGES = (PreVote, RequestVote, AppendEntries, Heartbeat, TimeoutNow)
"""The messages of a candidate or leader. Only a node that has the cluster's id may send them."""

JOIN_AGAIN = (
    "To have this machine join as a new member, move its DATA_DIR and database file away and "
    "start it with: manage.py raftnode --join."
)

NOTHING_TO_DO = "nothing needs to be done."
"""The ending of a refusal that is a normal step in adding or replacing a machine."""

NO_MEMBER = frozenset({"not_a_member", "other_incarnation"})
"""The codes with which a member refuses a machine that is not, or no longer, a member."""

Nodes = tuple[tuple[str, str], ...]
"""A list of nodes, as sorted pairs of name and URL."""


class PeerRejected(Exception):
    """A peer has signed correctly but may not take part. `detail` says why, and what to do."""

    def __init__(self, code: str, detail: str) -> None:
        super().__init__(detail)
        self.code = code
        self.detail = detail


def sorted_nodes(nodes: Mapping[str, str] | Iterable[tuple[str, str]]) -> Nodes:
    """Return a list of nodes in canonical form: sorted, and without trailing slashes."""
    pairs = nodes.items() if hasattr(nodes, "items") else nodes
    return tuple(sorted((node_id, url.rstrip("/")) for node_id, url in pairs))


def digest_of_nodes(group: str, nodes: Nodes) -> bytes:
    """Return 16 bytes that are equal on all nodes that would form the same cluster."""
    text = json.dumps(["raftdjango forming 1", group, nodes], separators=(",", ":"))
    return hashlib.blake2b(text.encode(), digest_size=16).digest()


def configured_identity(
    group: str, node_id: str, nodes: Mapping[str, str], incarnation: bytes, cluster_id: bytes = b""
) -> PeerIdentity:
    """Return the identity of a node that knows its peers only from its `NODES` setting."""
    digest = digest_of_nodes(group, sorted_nodes(nodes))
    return PeerIdentity(node_id, cluster=cluster_id, nodes_digest=digest, incarnation=incarnation)


def removed(node_id: str) -> str:
    """Return the error message for a node that was removed from the cluster."""
    return f"Node {node_id!r} was removed from the cluster. {JOIN_AGAIN}"


def is_routine(detail: str) -> bool:
    """Return whether a refusal with this text deserves no warning in the log.

    The codes cannot tell, since they must stay those on which earlier releases act.
    """
    return detail.endswith(NOTHING_TO_DO)


def _other_incarnation(peer: PeerIdentity) -> str:
    """Return the error message for a machine with a member's name but another data directory."""
    node_id = peer.node_id
    if not peer.cluster and not peer.logged:
        return (
            f"Node {node_id!r} has another DATA_DIR than before and no data yet, so it will ask to "
            "join. If it is a further machine, give it its own NODE_ID. If the former DATA_DIR "
            "still exists, put it back together with the database file. If it replaces the former "
            f"machine at another address, run manage.py raftctl replace {node_id}. At the same "
            f"address, {NOTHING_TO_DO}"
        )
    return (
        f"A machine that calls itself {node_id!r} has another DATA_DIR than that member, so it is "
        "no member. If it is a further machine, give it a NODE_ID of its own. If the former "
        "DATA_DIR is still there, put it back, together with the database file. If that is lost, "
        "the machine joins by itself at the member's address; at another one, after manage.py "
        f"raftctl replace {node_id}."
    )


def describe(nodes: Nodes) -> str:
    """Format a list of nodes for an error message."""
    return "{" + ", ".join(f"{node_id}: {url}" for node_id, url in nodes) + "}"


class Roster:
    """One node's knowledge of its cluster's id and members. It is used on the event loop only.

    The node reports what it learns through `set_cluster`, `set_logged_cluster` and `set_members`.
    The transport calls `admit` for each peer, and `lets_in` and `lets_out` for each message. Peers
    are identified by their machines' names, and `members` has the id under which Raft knows each.
    """

    def __init__(
        self,
        group: str,
        node_id: str,
        nodes: Mapping[str, str],
        incarnation: bytes,
        *,
        memory: Path | None = None,
        left: Container[str] = (),
    ) -> None:
        """`memory` is the file that keeps what first contacts revealed across restarts.

        `left` has the addresses that must not be called: see `data_dir/known_addresses.py`.
        """
        self.group, self.left = group, left
        self.nodes = sorted_nodes(nodes)
        self.rows = {name: MemberRow(name, url) for name, url in self.nodes}
        """The rows of the table of members by member id. Before the bootstrap, those of `NODES`."""
        self.members = dict(self.rows)
        """The members by name. If a machine has several rows, this has the newest."""
        self.rows_index = 0
        """The log index as of which `rows` is known."""
        self.identity = configured_identity(group, node_id, nodes, incarnation)
        """The identity that this node sends to peers. It is immutable, so threads may read it."""
        self.revision = 0
        """A counter that increases whenever the result of `admit` could change."""
        self._new_id = os.urandom(16)
        """The id that the cluster gets if this node is its first leader."""
        self._incarnations: dict[str, bytes] = {}
        """The incarnation that each peer had at first contact."""
        self._reported_cluster = b""
        """The cluster id that a member has reported while this node had none."""
        self._formed_otherwise: set[str] = set()
        """The peers that belong to a cluster which was formed from other `NODES` than this node's.
        """
        self._state_file = memory
        self._load()

    # -- what the node learns ------------------------------------------------------------------

    def set_cluster(self, cluster_id: bytes, nodes: Mapping[str, str] | Nodes) -> None:
        """Record the cluster id in the database, at the start or after applying `FormCluster`."""
        formed = sorted_nodes(nodes)
        if {name for name, _ in formed} != {name for name, _ in self.nodes}:
            logger.warning(
                "The members of group %r are %s, and RAFTDJANGO['NODES'] lists %s. The cluster "
                "goes by its members. Correct NODES; or, if the members are wrong, change them "
                "with manage.py raftctl.",
                self.group,
                describe(formed),
                describe(self.nodes),
            )
        self.set_members([MemberRow(name, url) for name, url in formed])
        self.identity = replace(
            self.identity,
            cluster=cluster_id,
            logged=b"",
            nodes_digest=digest_of_nodes(self.group, formed),
        )

    def set_logged_cluster(self, cluster_id: bytes) -> None:
        """Record the id of the first `FormCluster` in this node's log. Empty means none."""
        if not self.identity.cluster and self.identity.logged != cluster_id:
            self.identity = replace(self.identity, logged=cluster_id)

    def set_members(self, rows: Iterable[MemberRow], index: int = 0) -> None:
        """Record the table of members as of a log index, unless a newer one is known.

        The table comes from the local database, or from a peer that has applied more.
        """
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
    def knows_of_cluster(self) -> bool:
        """Whether a cluster has formed, or is about to, as far as this node knows."""
        return bool(self.identity.cluster or self.identity.logged or self._reported_cluster)

    @property
    def is_left_out(self) -> bool:
        """Whether a cluster exists to which this node does not belong, or not yet."""
        cluster_exists = bool(self._formed_otherwise or self._reported_cluster)
        return cluster_exists and not self.identity.cluster and not self.identity.logged

    @property
    def never_ran(self) -> set[str]:
        """The first members that neither the log nor this node has heard of."""
        heard = {*self._incarnations, self.identity.node_id}
        return {name for name, row in self.members.items() if not row.incarnation} - heard

    @property
    def is_bound(self) -> bool:
        """Whether the cluster has an id, and the log binds each member that this node has heard."""
        return bool(self.identity.cluster) and not self.unbound()

    @property
    def left_out(self) -> str:
        """The message for the operator while `is_left_out` is true."""
        return (
            f"node {self.identity.node_id!r} is not in the cluster that the others have formed, "
            "and asks to be let in"
        )

    def is_first_member(self, name: str, incarnation: bytes) -> bool:
        """Return whether this data directory is a member from the bootstrap, or may become it."""
        member = self.members.get(name)
        if member is None or member.node_id != name or member.role is MemberRole.LEAVING:
            return False
        return (member.incarnation or self._incarnations.get(name, incarnation)) == incarnation

    def addresses(self, name: str) -> tuple[str, ...]:
        """Return a member's URLs: the one in the table of members, then the one in `NODES`."""
        stored = self.members[name].url
        urls = dict.fromkeys([stored, dict(self.nodes).get(name, stored)])
        return tuple(url for url in urls if url not in self.left)

    # -- what the leader proposes --------------------------------------------------------------

    def form_command(self) -> FormCluster | None:
        """Return the command that gives the cluster an id, or None if the log already has one."""
        if self.identity.cluster or self.identity.logged:
            return None
        return FormCluster(cluster_id=self._new_id, group=self.group, nodes=self.nodes)

    def unbound(self) -> list[tuple[str, bytes]]:
        """Return the name and incarnation of each known member that the log does not bind yet."""
        known = {**self._incarnations, self.identity.node_id: self.identity.incarnation}
        return sorted(
            (node_id, incarnation)
            for node_id, incarnation in known.items()
            if node_id in self.members and not self.members[node_id].incarnation
        )

    @property
    def evicted(self) -> str:
        """The reason why this node may no longer take part, or an empty string if it may."""
        me = self.identity
        if me.node_id not in self.members:
            return self.removed
        bound = self.members[me.node_id].incarnation or me.incarnation
        if bound == me.incarnation:
            return ""
        return (
            f"Another machine has taken the place of node {me.node_id!r} in the cluster. "
            f"{JOIN_AGAIN}"
        )

    @property
    def removed(self) -> str:
        """The error message for when this node was removed from the cluster."""
        return removed(self.identity.node_id)

    # -- what the transport asks ---------------------------------------------------------------

    def admit(self, peer: PeerIdentity, peer_nodes: Callable[[], Nodes] = tuple) -> None:
        """Raise `PeerRejected` unless `peer` may take part. Store a new incarnation."""
        try:
            self._admit(peer, peer_nodes)
        except PeerRejected as refusal:
            if not self._is_joining(peer):
                raise
            raise PeerRejected(
                refusal.code,
                f"Node {peer.node_id!r} has no copy of the database yet. It is expected, and joins "
                f"by itself: {NOTHING_TO_DO}",
            ) from None

    def _is_joining(self, peer: PeerIdentity) -> bool:
        """Return whether a new machine is expected or let in, and still waits for its copy."""
        ids = {member_id(peer.node_id, b""), member_id(peer.node_id, peer.incarnation)}
        rows = [self.rows[each] for each in ids & self.rows.keys()]
        return not peer.cluster and any(row.role is not MemberRole.LEAVING for row in rows)

    def _admit(self, peer: PeerIdentity, peer_nodes: Callable[[], Nodes]) -> None:
        me = self.identity
        if not peer.cluster:
            self._formed_otherwise.discard(peer.node_id)
        if me.cluster and peer.cluster and me.cluster != peer.cluster:
            raise PeerRejected(
                "wrong_cluster",
                f"Node {me.node_id!r} belongs to cluster {me.cluster.hex()}, node {peer.node_id!r} "
                f"to cluster {peer.cluster.hex()}. Nodes of two clusters cannot work together. "
                "manage.py raftctl status says which of them to wipe.",
            )
        member = self.members.get(peer.node_id)
        if me.cluster and member is None:
            raise self._not_a_member(peer)
        if member is not None and member.incarnation not in (b"", peer.incarnation):
            raise PeerRejected("other_incarnation", _other_incarnation(peer))
        if peer.nodes_digest != me.nodes_digest and not (me.cluster and peer.cluster):
            if peer.cluster:
                self._formed_otherwise.add(peer.node_id)
            if self.is_left_out:
                raise PeerRejected("different_nodes", f"This {self.left_out}.")
            their_nodes = peer_nodes()
            theirs = describe(their_nodes) if their_nodes else "another list"
            raise PeerRejected(
                "different_nodes",
                f"Node {me.node_id!r} has RAFTDJANGO['NODES'] = {self.described_members} "
                f"for group {self.group!r}, node {peer.node_id!r} has {theirs}. "
                "Make them equal on every node.",
            )
        if member is None:
            raise self._not_a_member(peer)
        self._check_incarnation(peer)
        self._check_reported_cluster(peer)

    def _not_a_member(self, peer: PeerIdentity) -> PeerRejected:
        is_expected = any(
            row.role is MemberRole.EXPECTED and member_name(row.node_id) == peer.node_id
            for row in self.rows.values()
        )
        return PeerRejected(
            "not_a_member",
            f"Node {peer.node_id!r} is not a member of group {self.group!r} as node "
            f"{self.identity.node_id!r} knows it: {self.described_members}. "
            + (
                "It is expected, and joins by itself."
                if is_expected
                else "If it has no data, it asks to join by itself."
            ),
        )

    @property
    def described_members(self) -> str:
        """The members and their addresses, for an error message."""
        return describe(tuple((name, row.url) for name, row in sorted(self.members.items())))

    def _check_incarnation(self, peer: PeerIdentity) -> None:
        known = self.members[peer.node_id].incarnation or self._incarnations.get(peer.node_id)
        if known is None:
            self._incarnations[peer.node_id] = peer.incarnation
            self._save()
        elif known != peer.incarnation:
            raise PeerRejected("other_incarnation", _other_incarnation(peer))

    def _check_reported_cluster(self, peer: PeerIdentity) -> None:
        if self.identity.cluster or not peer.cluster:
            return
        if self._reported_cluster and self._reported_cluster != peer.cluster:
            raise PeerRejected(
                "wrong_cluster",
                f"Node {self.identity.node_id!r} was told that it belongs to cluster "
                f"{self._reported_cluster.hex()}, but node {peer.node_id!r} belongs to "
                f"{peer.cluster.hex()}.",
            )
        if not self._reported_cluster:
            logger.info(
                "Group %r: node %s says that cluster %s exists; waiting to be let in.",
                self.group,
                peer.node_id,
                peer.cluster.hex(),
            )
            self._reported_cluster = peer.cluster
            self.revision += 1
            self._save()

    def lets_in(self, peer: PeerIdentity, message: Message) -> bool:
        """Return whether a message from an admitted peer may reach the core."""
        cluster = self.identity.cluster or self._reported_cluster
        if not isinstance(message, LEADERSHIP_MESSAGES):
            return True
        return cluster in (peer.cluster, peer.logged) if cluster else not self.is_left_out

    def lets_out(self, message: Message) -> bool:
        """Return whether this node may send a message.

        A node that has heard of a cluster whose id it lacks must not campaign or lead.
        """
        me = self.identity
        if me.cluster or not isinstance(message, LEADERSHIP_MESSAGES):
            return True
        return not self.is_left_out and self._reported_cluster in (b"", me.logged)

    # -- first contacts, kept over restarts ----------------------------------------------------

    def _load(self) -> None:
        if self._state_file is None or not self._state_file.exists():
            return
        fields = json.loads(self._state_file.read_text(encoding="utf-8"))
        self._incarnations = {name: bytes.fromhex(value) for name, value in fields["seen"].items()}
        self._reported_cluster = bytes.fromhex(fields["told"])

    def _save(self) -> None:
        """Store the first contacts durably, before this node answers the peer.

        This blocks the event loop, but happens only a few times in a node's life.
        """
        if self._state_file is None:
            return
        fields = {
            "seen": {name: value.hex() for name, value in self._incarnations.items()},
            "told": self._reported_cluster.hex(),
        }
        write_atomically(self._state_file, json.dumps(fields, indent=1))
