"""Decides how a cluster gets its id and which nodes belong to it. This module does no network I/O.

Until the cluster has an id, it is identified by a digest of the group's name and the sorted
`NODES`. The first leader appends an entry with a random id, and a node *has* the id once it has
applied that entry. The rules in this module prevent four accidents:

* Two different `NODES` lists form two overlapping clusters. To prevent this, a node rejects any
  peer with a different digest, and includes both lists in the error message.
* A node whose disk was wiped votes twice. To prevent this, each data directory has a random
  *incarnation*, which is sent with every message. Peers store the incarnation at first contact, and
  the leader *binds* it to the member with a log entry.
* Wiped nodes form a second cluster alongside the first. To prevent this, a node that has an id does
  not vote for a node without an id, and a node stops trying to form a cluster once a member has
  reported an id to it. (If a majority is wiped at once and no survivor is reachable, the wiped
  nodes cannot know about the old cluster. In that case `guards/split_brain.py` takes one of the two
  clusters out of service when they make contact.)
* New nodes form a cluster alongside an existing cluster that rejects them because of their `SECRET`
  or `NODES`. To prevent this, a node neither requests nor grants a vote in the first election while
  a peer is rejecting it. See `Transport.rejecting_peers`.

An initial member that starts late has no id either, but must still be admitted. It may *respond* to
the cluster's members: its votes and acknowledgments are valid because no other incarnation is known
to have sent any under its name. However, it may not become leader, and it learns the id from the
log. A node whose log contains the entry with the id may become leader even before it has applied
that entry. Otherwise, the only node with the most recent log might never be elected.
"""

from __future__ import annotations

import hashlib
import json
import logging
import os
from dataclasses import replace
from typing import TYPE_CHECKING

from raftcore.messages import AppendEntries, Heartbeat, PreVote, RequestVote, TimeoutNow
from raftdjango.formats.entries import FormCluster, MemberRole, member_id, member_name
from raftdjango.formats.system_tables.members import MemberRow
from raftdjango.node.link.signing import PeerIdentity
from raftdjango.utils.advice import command, instruction
from raftdjango.utils.files.durable import write_atomically
from raftdjango.utils.manual import help_command

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterable, Mapping
    from pathlib import Path

    from raftcore.messages import Message

logger = logging.getLogger("raftdjango.node")

LEADERSHIP_MESSAGES = (PreVote, RequestVote, AppendEntries, Heartbeat, TimeoutNow)
"""The types of messages that candidates and leaders send. The sender must know the cluster id."""

NOT_MEMBER_CODES = frozenset({"not_a_member", "other_incarnation"})
"""The error codes for rejecting a machine that is not a member or is no longer a member."""

Nodes = tuple[tuple[str, str], ...]
"""A list of nodes, as sorted pairs of name and URL."""


class PeerRejected(Exception):
    """A peer's signature is valid, but the peer is not allowed to participate in the group.

    `detail` gives the reason and explains how to fix the problem.
    """

    def __init__(self, code: str, detail: str, *, is_expected: bool = False) -> None:
        super().__init__(detail)
        self.code = code
        self.detail = detail
        self.is_expected = is_expected
        """Whether the rejection is a normal step in adding or replacing a machine."""


def sorted_nodes(nodes: Mapping[str, str] | Iterable[tuple[str, str]]) -> Nodes:
    """Return a list of nodes in canonical form: sorted, and without trailing slashes."""
    pairs = nodes.items() if hasattr(nodes, "items") else nodes
    return tuple(sorted((node_id, url.rstrip("/")) for node_id, url in pairs))


def digest_of_nodes(group: str, nodes: Nodes) -> bytes:
    """Return a 16-byte digest that is the same on all nodes that would form the same cluster."""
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
    return f"Node {node_id!r} was removed from the cluster. {rejoin_advice(node_id)}"


def rejoin_advice(node_id: str) -> str:
    """Return the steps that make a new member of a machine that is no longer a member."""
    return (
        f"To add this machine as a new member, {instruction('set-aside', '--all', node=node_id)}, "
        f"and then {instruction('join', node=node_id)}."
    )


def _other_incarnation(peer: PeerIdentity) -> PeerRejected:
    """Return the rejection of a machine with a member's name but a different DATA_DIR."""
    node_id = peer.node_id
    if not peer.cluster and not peer.logged:
        return PeerRejected(
            "other_incarnation",
            f"Node {node_id!r} has a new, empty DATA_DIR, so it will ask to join the cluster. If "
            "this is an additional machine, assign it a unique NODE_ID. If the previous DATA_DIR "
            "and database file still exist, use them, but never a backup of them. If the node "
            "replaces the previous machine at a different address, "
            f"{instruction('replace', node_id)}. If the address is the same, it joins "
            "automatically, provided that a majority of the members are running with their data.",
            is_expected=True,
        )
    return PeerRejected(
        "other_incarnation",
        f"A machine that identifies itself as {node_id!r} is not a member, because its DATA_DIR "
        "is not the directory that the member with this name was using. If this is an additional "
        "machine, assign it a unique NODE_ID. If the previous DATA_DIR and database file still "
        "exist, use them, but never a backup of them. If the previous DATA_DIR is lost, the "
        "machine joins automatically as long as it has the member's address. If the machine has a "
        f"different address, first {instruction('replace', node_id)}.",
    )


def format_nodes(nodes: Nodes) -> str:
    """Format a list of nodes for an error message."""
    return "{" + ", ".join(f"{node_id}: {url}" for node_id, url in nodes) + "}"


class Roster:
    """A node's view of its cluster's id and membership. Use it only on the event loop.

    The node updates the roster through `set_cluster`, `set_logged_cluster` and `set_members`. The
    transport calls `admit` for each peer, and `may_receive` or `may_send` for each message. Peers
    are identified by machine name, and `members` provides the Raft member id for each name.
    """

    def __init__(
        self,
        group: str,
        node_id: str,
        nodes: Mapping[str, str],
        incarnation: bytes,
        *,
        state_file: Path | None = None,
        abandoned_addresses: Container[str] = (),
    ) -> None:
        """Initialize the roster from the `NODES` setting.

        `state_file` stores the peers' incarnations and the reported cluster id across restarts.
        `abandoned_addresses` must never be contacted (see `formats/data_dir/known_addresses.py`).
        """
        self.group = group
        self.abandoned_addresses = abandoned_addresses
        self.nodes = sorted_nodes(nodes)
        self.rows = {name: MemberRow(name, url) for name, url in self.nodes}
        """The membership table, keyed by member id. Before bootstrap, it is built from `NODES`."""
        self.members = dict(self.rows)
        """The members by name. If a machine has several rows, the newest row is used."""
        self.rows_index = 0
        """The log index that `rows` reflects."""
        self.identity = configured_identity(group, node_id, nodes, incarnation)
        """The identity that this node sends to peers. It is immutable, so threads may read it."""
        self.revision = 0
        """A counter that increases whenever the result of `admit` could change."""
        self._proposed_cluster_id = os.urandom(16)
        """The cluster id to propose if this node becomes the first leader."""
        self._incarnation_by_name: dict[str, bytes] = {}
        """The incarnation that each peer had at first contact."""
        self._reported_cluster = b""
        """The cluster id that a member reported before this node had a cluster id of its own."""
        self._peers_with_other_nodes: set[str] = set()
        """The peers whose cluster was formed from a different `NODES` setting."""
        self._state_file = state_file
        self._load()

    # -- Updates from the node -----------------------------------------------------------------

    def set_cluster(self, cluster_id: bytes, nodes: Mapping[str, str] | Nodes) -> None:
        """Record the cluster id read from the database at startup or set by `FormCluster`."""
        formed = sorted_nodes(nodes)
        if {name for name, _ in formed} != {name for name, _ in self.nodes}:
            logger.warning(
                "The members of group %r are %s, but RAFTDJANGO['NODES'] lists %s. The cluster's "
                "membership takes precedence. Correct NODES or, if the membership is wrong, see "
                "'%s'.",
                self.group,
                format_nodes(formed),
                format_nodes(self.nodes),
                help_command("guides/machines"),
            )
        self.set_members([MemberRow(name, url) for name, url in formed])
        self.identity = replace(
            self.identity,
            cluster=cluster_id,
            logged=b"",
            nodes_digest=digest_of_nodes(self.group, formed),
        )

    def set_logged_cluster(self, cluster_id: bytes) -> None:
        """Record the cluster id of the first `FormCluster` in the log, or b"" if there is none."""
        if not self.identity.cluster and self.identity.logged != cluster_id:
            self.identity = replace(self.identity, logged=cluster_id)

    def set_members(self, rows: Iterable[MemberRow], index: int = 0) -> None:
        """Record the membership table as of a log index, unless a newer table is already known.

        The table comes from the local database or from a peer that has applied more of the log.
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
    def is_outside_cluster(self) -> bool:
        """Whether a cluster exists that this node has not joined."""
        cluster_exists = bool(self._peers_with_other_nodes or self._reported_cluster)
        return cluster_exists and not self.identity.cluster and not self.identity.logged

    @property
    def uncontacted_members(self) -> set[str]:
        """The initial members that have never contacted this node and are not bound in the log."""
        seen = {*self._incarnation_by_name, self.identity.node_id}
        return {name for name, row in self.members.items() if not row.incarnation} - seen

    @property
    def is_bound(self) -> bool:
        """Whether the cluster has an id and all known incarnations are recorded in the log."""
        return bool(self.identity.cluster) and not self.unbound()

    @property
    def outside_cluster_message(self) -> str:
        """The message to show to the operator while `is_outside_cluster` is true."""
        return (
            f"Node {self.identity.node_id!r} is not a member of the cluster that the other nodes "
            "have formed, and is asking to join it."
        )

    def is_initial_member(self, name: str, incarnation: bytes) -> bool:
        """Return whether the machine with this name and incarnation is an initial member.

        If no incarnation is known for that member yet, any incarnation is accepted.
        """
        member = self.members.get(name)
        if member is None or member.node_id != name or member.role is MemberRole.LEAVING:
            return False
        return (
            member.incarnation or self._incarnation_by_name.get(name, incarnation)
        ) == incarnation

    def addresses(self, name: str) -> tuple[str, ...]:
        """Return a member's URL from the membership table, followed by its URL from `NODES`."""
        stored_url = self.members[name].url
        urls = dict.fromkeys([stored_url, dict(self.nodes).get(name, stored_url)])
        return tuple(url for url in urls if url not in self.abandoned_addresses)

    # -- Proposals by the leader ---------------------------------------------------------------

    def form_command(self) -> FormCluster | None:
        """Return the command that assigns the cluster id, or None if the log already has an id."""
        if self.identity.cluster or self.identity.logged:
            return None
        return FormCluster(cluster_id=self._proposed_cluster_id, group=self.group, nodes=self.nodes)

    def unbound(self) -> list[tuple[str, bytes]]:
        """Return the name and incarnation of each known member that is not yet bound in the log."""
        known = {**self._incarnation_by_name, self.identity.node_id: self.identity.incarnation}
        return sorted(
            (node_id, incarnation)
            for node_id, incarnation in known.items()
            if node_id in self.members and not self.members[node_id].incarnation
        )

    @property
    def eviction_reason(self) -> str:
        """The reason why this node may no longer participate, or "" if it is still a member."""
        identity = self.identity
        if identity.node_id not in self.members:
            return self.removed
        if self.members[identity.node_id].incarnation in (b"", identity.incarnation):
            return ""
        return (
            f"Node {identity.node_id!r} has been replaced by another machine. "
            f"{rejoin_advice(identity.node_id)}"
        )

    @property
    def removed(self) -> str:
        """The error message to report if this node has been removed from the cluster."""
        return removed(self.identity.node_id)

    # -- Checks for the transport --------------------------------------------------------------

    def admit(self, peer: PeerIdentity, peer_nodes: Callable[[], Nodes] = tuple) -> None:
        """Admit a peer and store its incarnation on first contact, or raise `PeerRejected`."""
        try:
            self._admit(peer, peer_nodes)
        except PeerRejected as error:
            if not self._is_joining(peer):
                raise
            raise PeerRejected(
                error.code,
                f"Node {peer.node_id!r} does not have the database yet. It is an expected "
                "member and will join automatically, so nothing needs to be done.",
                is_expected=True,
            ) from None

    def _is_joining(self, peer: PeerIdentity) -> bool:
        """Return whether the peer is in the membership table but has no database yet."""
        member_ids = {member_id(peer.node_id, b""), member_id(peer.node_id, peer.incarnation)}
        rows = [self.rows[row_id] for row_id in member_ids & self.rows.keys()]
        return not peer.cluster and any(row.role is not MemberRole.LEAVING for row in rows)

    def _admit(self, peer: PeerIdentity, peer_nodes: Callable[[], Nodes]) -> None:
        if not peer.cluster:
            self._peers_with_other_nodes.discard(peer.node_id)
        self._check_cluster_id(peer)
        member = self.members.get(peer.node_id)
        if self.identity.cluster and member is None:
            raise self._not_a_member(peer)
        if member is not None and member.incarnation not in (b"", peer.incarnation):
            raise _other_incarnation(peer)
        self._check_nodes_setting(peer, peer_nodes)
        if member is None:
            raise self._not_a_member(peer)
        self._check_incarnation(peer)
        self._check_reported_cluster(peer)

    def _check_cluster_id(self, peer: PeerIdentity) -> None:
        identity = self.identity
        if identity.cluster and peer.cluster and identity.cluster != peer.cluster:
            raise PeerRejected(
                "wrong_cluster",
                f"Node {identity.node_id!r} belongs to cluster {identity.cluster.hex()}, but node "
                f"{peer.node_id!r} belongs to cluster {peer.cluster.hex()}. Nodes from different "
                f"clusters cannot work together. Run '{command('status')}' to find out which "
                "nodes to wipe.",
            )

    def _check_nodes_setting(self, peer: PeerIdentity, peer_nodes: Callable[[], Nodes]) -> None:
        """Reject a peer whose `NODES` setting differs, unless both nodes have a cluster id."""
        identity = self.identity
        if peer.nodes_digest == identity.nodes_digest or (identity.cluster and peer.cluster):
            return
        if peer.cluster:
            self._peers_with_other_nodes.add(peer.node_id)
        if self.is_outside_cluster:
            raise PeerRejected("different_nodes", self.outside_cluster_message)
        nodes = peer_nodes()
        peer_setting = format_nodes(nodes) if nodes else "a different list"
        raise PeerRejected(
            "different_nodes",
            f"Node {identity.node_id!r} has RAFTDJANGO['NODES'] = {self.formatted_members} for "
            f"group {self.group!r}, but node {peer.node_id!r} has {peer_setting}. Use the same "
            "NODES on every node.",
        )

    def _not_a_member(self, peer: PeerIdentity) -> PeerRejected:
        is_expected = any(
            row.role is MemberRole.EXPECTED and member_name(row.node_id) == peer.node_id
            for row in self.rows.values()
        )
        if is_expected:
            next_step = "The cluster is expecting the new node, which will join automatically."
        else:
            next_step = "If the rejected node has no data, it will ask to join automatically."
        return PeerRejected(
            "not_a_member",
            f"Node {peer.node_id!r} is not a member of group {self.group!r}. According to node "
            f"{self.identity.node_id!r}, the members are {self.formatted_members}. {next_step}",
        )

    @property
    def formatted_members(self) -> str:
        """The members and their addresses, formatted for an error message."""
        return format_nodes(tuple((name, row.url) for name, row in sorted(self.members.items())))

    def _check_incarnation(self, peer: PeerIdentity) -> None:
        known = self.members[peer.node_id].incarnation or self._incarnation_by_name.get(
            peer.node_id
        )
        if known is None:
            self._incarnation_by_name[peer.node_id] = peer.incarnation
            self._save()
        elif known != peer.incarnation:
            raise _other_incarnation(peer)

    def _check_reported_cluster(self, peer: PeerIdentity) -> None:
        if self.identity.cluster or not peer.cluster:
            return
        if self._reported_cluster and self._reported_cluster != peer.cluster:
            raise PeerRejected(
                "wrong_cluster",
                f"Node {self.identity.node_id!r} is waiting to join cluster "
                f"{self._reported_cluster.hex()}, but node {peer.node_id!r} belongs to cluster "
                f"{peer.cluster.hex()}.",
            )
        if not self._reported_cluster:
            logger.info(
                "Group %r: Node %s reports that cluster %s already exists. Waiting to be admitted.",
                self.group,
                peer.node_id,
                peer.cluster.hex(),
            )
            self._reported_cluster = peer.cluster
            self.revision += 1
            self._save()

    def may_receive(self, peer: PeerIdentity, message: Message) -> bool:
        """Return whether a message from an admitted peer may be passed to the Raft core."""
        if not isinstance(message, LEADERSHIP_MESSAGES):
            return True
        cluster_id = self.identity.cluster or self._reported_cluster
        if cluster_id:
            return cluster_id in (peer.cluster, peer.logged)
        return not self.is_outside_cluster

    def may_send(self, message: Message) -> bool:
        """Return whether this node may send a message.

        A node that knows of an existing cluster must not campaign or lead without the cluster id.
        """
        identity = self.identity
        if identity.cluster or not isinstance(message, LEADERSHIP_MESSAGES):
            return True
        return not self.is_outside_cluster and self._reported_cluster in (b"", identity.logged)

    # -- Persistence ---------------------------------------------------------------------------

    def _load(self) -> None:
        if self._state_file is None or not self._state_file.exists():
            return
        fields = json.loads(self._state_file.read_text(encoding="utf-8"))
        self._incarnation_by_name = {
            name: bytes.fromhex(value) for name, value in fields["seen"].items()
        }
        self._reported_cluster = bytes.fromhex(fields["told"])

    def _save(self) -> None:
        """Durably store the known incarnations and cluster id before responding to the peer.

        This blocks the event loop, but happens only a few times in the lifetime of a node.
        """
        if self._state_file is None:
            return
        fields = {
            "seen": {name: value.hex() for name, value in self._incarnation_by_name.items()},
            "told": self._reported_cluster.hex(),
        }
        write_atomically(self._state_file, json.dumps(fields, indent=1))
