"""Makes the calls of `calls.py` to another node, from a raftnode or from a command.

Until the node has answered, a call tries its addresses and gives up. Afterwards it outlasts a broken
connection for a while, so that a transfer goes on where it was.
"""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol, Self
from urllib.parse import urlsplit

from raftdjango.data_dir.identity import open_identity
from raftdjango.data_dir.known_addresses import abandoned_addresses, clone_reason
from raftdjango.data_dir.on_demand_files import on_demand_port, read_report
from raftdjango.node.link.calls import CompareClusters
from raftdjango.node.link.client import (
    UNREACHABLE,
    CallFailed,
    Peer,
    PostClient,
    describe_failure,
)
from raftdjango.node.link.roster import NO_MEMBER, configured_identity
from raftdjango.node.link.signing import InvalidSignature, Signer
from raftdjango.node.tasks import offload

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftdjango.conf import Settings
    from raftdjango.data_dir.identity import Identity
    from raftdjango.node.link.calls import Answer, Call
    from raftdjango.node.link.signing import PeerIdentity
    from raftdjango.wire.peer_pb2 import Batch, ClusterInfo

TIMEOUT_S = 30.0
"""The default timeout of a request. It is long because a node sometimes syncs an upload to disk."""
FIRST_ATTEMPTS = 2
"""A node has up to two addresses: that in `NODES`, and that in the table of members."""
RETRY_S, RETRY_PAUSE_S = 15.0, 0.5
"""For how long and how often a call is repeated to a node that has answered before."""
NO_ANSWER = "no_answer"
"""The code of a response that lacks the answer, as that of an older release does."""
LOOPBACK_FOR_WILDCARD = {"0.0.0.0": "127.0.0.1", "::": "::1", "": "127.0.0.1"}  # noqa: S104


class Callee(Protocol):
    """A node that can be called: a `Remote`, or the source at the other end of an `Uplink`."""

    async def call(self, call: Call[Answer]) -> Answer:
        """Return the node's answer, or raise `OSError`."""


@dataclass(frozen=True, slots=True)
class Caller:
    """This machine as it calls the nodes of one group."""

    settings: Settings
    group: str
    signer: Signer
    identity: PeerIdentity

    @classmethod
    def of_machine(cls, settings: Settings, group: str, identity: Identity | None = None) -> Self:
        """Call without a running group, by default under the identity in `DATA_DIR`."""
        name = settings.node_id
        me = identity or open_identity(settings.group_dir(group), group=group, node_id=name)
        is_on_demand = on_demand_port(settings.data_dir)
        secret = read_report(settings.data_dir).secret if is_on_demand else settings.secret
        return cls(
            settings,
            group,
            Signer(group, name, secret, settings.secret_fallbacks),
            configured_identity(group, name, settings.nodes, me.incarnation, me.cluster_id),
        )

    def member(self, name: str, address: str = "", timeout_s: float = TIMEOUT_S) -> Remote:
        """Return a member, which is at its URL in `NODES` or at the `address` that the cluster has.

        This machine's own node is called at its listening address, which bypasses any proxy.
        """
        settings = self.settings
        if name != settings.node_id:
            return self.at(name, [settings.nodes.get(name, ""), address], timeout_s)
        host, port = settings.listen_address
        if free_port := on_demand_port(settings.data_dir):
            host, port = "127.0.0.1", free_port
        host = LOOPBACK_FOR_WILDCARD.get(host, host)
        scheme = "https" if settings.serves_tls else "http"
        url = f"{scheme}://[{host}]:{port}" if ":" in host else f"{scheme}://{host}:{port}"
        return self.at(name, [url], timeout_s, certified_host=urlsplit(settings.url).hostname)

    def at(
        self, name: str, urls: Iterable[str], timeout_s: float, certified_host: str | None = None
    ) -> Remote:
        """Return the node of this name at one of these URLs."""
        if clone_reason(self.settings.data_dir, self.identity.cluster):
            raise CallFailed(UNREACHABLE, "this machine is a copy, and calls no member")
        left = abandoned_addresses(self.settings.data_dir, self.settings.nodes)
        if not (known := [url for url in dict.fromkeys(urls) if url and url not in left]):
            raise CallFailed(UNREACHABLE, "its address is not known")
        path, ca_file = f"/raft/v1/{self.group}", self.settings.ca_file
        peer = Peer(name, known, path, ca_file=ca_file, certified_host=certified_host)
        return Remote(peer, self, timeout_s)


class Remote:
    """Another node, with a connection for each call in progress. Use it in a `with` statement."""

    def __init__(self, peer: Peer, caller: Caller, timeout_s: float) -> None:
        self._peer = peer
        self._caller = caller
        self._timeout_s = timeout_s
        self._idle: list[PostClient] = []
        self._clients: list[PostClient] = []
        self._is_closed = False
        self.identity: PeerIdentity | None = None
        """The node's identity, once it has answered."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self._is_closed = True
        for client in self._clients:
            client.stop()

    async def call(self, call: Call[Answer]) -> Answer:
        """Return the node's answer, or raise `CallFailed`."""
        return await offload(self.ask, call)

    def ask(self, call: Call[Answer]) -> Answer:
        """Do what `call` does, for a command, which may block."""
        try:
            client = self._idle.pop()
        except IndexError:
            self._clients.append(
                client := PostClient(self._timeout_s, self._peer, self._caller.signer)
            )
        try:
            return self._ask(client, call)
        finally:
            self._idle.append(client)

    def _ask(self, client: PostClient, call: Call[Answer]) -> Answer:
        peer, request = self._peer, call.encode().SerializeToString()
        failures: list[CallFailed] = []
        give_up_at = time.monotonic() + RETRY_S
        while not self._is_closed:
            url = peer.url  # Another call may move on to the next address meanwhile.
            try:
                reply = client.post(request, self._caller.identity, f"/{call.route}")
            except InvalidSignature as refusal:
                raise CallFailed(refusal.code, refusal.detail) from refusal
            except CallFailed as failure:
                if failure.sender is not None:
                    raise
                failures.append(failure)  # A proxy has answered, or another program.
            except OSError as error:
                failures.append(CallFailed(*describe_failure(error)))
            else:
                self.identity = reply.sender
                return read_answer(call, reply.batch)
            peer.try_next_address(url)
            if len(failures) >= FIRST_ATTEMPTS:
                if self.identity is None or time.monotonic() > give_up_at:
                    break
                time.sleep(RETRY_PAUSE_S)
        faults = [each for each in failures if each.code != UNREACHABLE] or failures[:1]
        reason = "; ".join(dict.fromkeys(each.detail.rstrip(".") for each in faults))
        raise CallFailed(faults[0].code if faults else UNREACHABLE, reason)

    async def cluster_facts(self, mine: ClusterInfo) -> ClusterInfo | None:
        """Tell the node of this cluster, and return its facts. None means that it is too old."""
        try:
            theirs = await self.call(CompareClusters(mine))
        except CallFailed as failure:
            # Releases 0.1 and 0.2 take the call for an empty batch. Later ones answer any caller.
            if failure.code in {NO_ANSWER, "wrong_cluster", "different_nodes", *NO_MEMBER}:
                return None
            raise
        # Release 0.3 describes its cluster without `rows`.
        return None if theirs.id and not theirs.HasField("rows") else theirs


def read_answer(call: Call[Answer], batch: Batch) -> Answer:
    """Return the answer in a response, or raise `CallFailed`."""
    if not batch.HasField(call.field):
        raise CallFailed(NO_ANSWER, "its answer is none")
    if batch.call.error:
        raise CallFailed("declined", batch.call.error)
    return call.decode_answer(batch)
