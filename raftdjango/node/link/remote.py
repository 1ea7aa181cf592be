"""Sends the calls defined in `calls.py` to another node, from a raftnode or a management command.

If the node has never responded, a call tries its addresses and then fails. Once the node has
responded, later calls retry broken connections for a while, so that a transfer can resume where it
left off.
"""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol, Self
from urllib.parse import urlsplit

from raftdjango.formats.data_dir.identity import open_identity
from raftdjango.formats.data_dir.known_addresses import abandoned_addresses, clone_reason
from raftdjango.formats.data_dir.on_demand_files import on_demand_port, read_report
from raftdjango.node.link.client import (
    UNKNOWN_ADDRESS,
    UNREACHABLE,
    CallFailed,
    Peer,
    PostClient,
    describe_failure,
)
from raftdjango.node.link.roster import configured_identity
from raftdjango.node.link.signing import InvalidSignature, Signer
from raftdjango.node.tasks import offload

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftdjango.conf import Settings
    from raftdjango.formats.data_dir.identity import Identity
    from raftdjango.formats.wire.peer_pb2 import Batch
    from raftdjango.node.link.calls import Call, Result
    from raftdjango.node.link.signing import PeerIdentity

TIMEOUT_S = 30.0
"""Default request timeout, long enough for a node to flush an upload to disk."""
FIRST_ATTEMPTS = 2
"""Number of attempts made without a delay, enough to try both the configured and stored URLs."""
RETRY_TIMEOUT_S = 15.0
"""How long to keep retrying a call to a node that has responded before."""
RETRY_DELAY_S = 0.5
"""The delay between retries of a call."""
NO_ANSWER = "no_answer"
"""The error code for a response without a result."""
LOOPBACK_FOR_WILDCARD = {"0.0.0.0": "127.0.0.1", "::": "::1", "": "127.0.0.1"}  # noqa: S104


class Callee(Protocol):
    """A node that can be called: a `Remote`, or the source at the other end of an `Uplink`."""

    async def call(self, call: Call[Result]) -> Result:
        """Make a call and return its result. Raise `OSError` if the call fails."""


@dataclass(frozen=True, slots=True)
class Caller:
    """The identity and credentials that this machine uses to call the nodes of one group."""

    settings: Settings
    group: str
    signer: Signer
    identity: PeerIdentity

    @classmethod
    def of_machine(cls, settings: Settings, group: str, identity: Identity | None = None) -> Self:
        """Create a caller without a running group. `identity` defaults to the one in `DATA_DIR`."""
        name = settings.node_id
        if identity is None:
            identity = open_identity(settings.group_dir(group), group=group, node_id=name)
        is_on_demand = on_demand_port(settings.data_dir)
        secret = read_report(settings.data_dir).secret if is_on_demand else settings.secret
        return cls(
            settings,
            group,
            Signer(group, name, secret, settings.secret_fallbacks),
            configured_identity(
                group, name, settings.nodes, identity.incarnation, identity.cluster_id
            ),
        )

    def member(self, name: str, address: str = "", timeout_s: float = TIMEOUT_S) -> Remote:
        """Return a `Remote` that tries a member's URL in `NODES` and then the given `address`.

        The local node is called at its listen address instead, which bypasses any proxy.
        """
        settings = self.settings
        if name != settings.node_id:
            return self.at(name, [settings.nodes.get(name, ""), address], timeout_s)
        host, port = settings.listen_address
        if local_port := on_demand_port(settings.data_dir):
            host = "127.0.0.1"
            port = local_port
        host = LOOPBACK_FOR_WILDCARD.get(host, host)
        scheme = "https" if settings.serves_tls else "http"
        url = f"{scheme}://[{host}]:{port}" if ":" in host else f"{scheme}://{host}:{port}"
        return self.at(name, [url], timeout_s, certified_host=urlsplit(settings.url).hostname)

    def at(
        self, name: str, urls: Iterable[str], timeout_s: float, certified_host: str | None = None
    ) -> Remote:
        """Return a `Remote` that tries to reach the named node at the given URLs."""
        if clone_reason(self.settings.data_dir, self.identity.cluster):
            raise CallFailed(
                UNREACHABLE, "This machine is a clone, so it does not contact the original cluster."
            )
        abandoned = abandoned_addresses(self.settings.data_dir, self.settings.nodes)
        addresses = [url for url in dict.fromkeys(urls) if url and url not in abandoned]
        if not addresses:
            raise CallFailed(UNREACHABLE, UNKNOWN_ADDRESS)
        path = f"/raft/v1/{self.group}"
        peer = Peer(name, addresses, path, settings=self.settings, certified_host=certified_host)
        return Remote(peer, self, timeout_s)


class Remote:
    """A client for another node, with one connection per concurrent call.

    Use it as a context manager to ensure that the connections are closed.
    """

    def __init__(self, peer: Peer, caller: Caller, timeout_s: float) -> None:
        self._peer = peer
        self._caller = caller
        self._timeout_s = timeout_s
        self._idle_clients: list[PostClient] = []
        self._clients: list[PostClient] = []
        self._is_closed = False
        self.identity: PeerIdentity | None = None
        """The node's identity, or None if the node has not responded yet."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self._is_closed = True
        for client in self._clients:
            client.stop()

    async def call(self, call: Call[Result]) -> Result:
        """Make a call and return its result. Raise `CallFailed` if the call fails."""
        return await offload(self.call_blocking, call)

    def call_blocking(self, call: Call[Result]) -> Result:
        """Make a call synchronously and return its result. Raise `CallFailed` if the call fails."""
        try:
            client = self._idle_clients.pop()
        except IndexError:
            client = PostClient(self._timeout_s, self._peer, self._caller.signer)
            self._clients.append(client)
        try:
            return self._call_with_retries(client, call)
        finally:
            self._idle_clients.append(client)

    def _call_with_retries(self, client: PostClient, call: Call[Result]) -> Result:
        peer = self._peer
        request = call.encode().SerializeToString()
        failures: list[CallFailed] = []
        deadline = time.monotonic() + RETRY_TIMEOUT_S
        while not self._is_closed:
            url = peer.url  # A concurrent call may switch to the next address during this request.
            try:
                reply = client.post(request, self._caller.identity, f"/{call.route}")
            except InvalidSignature as error:
                raise CallFailed(error.code, error.detail) from error
            except CallFailed as failure:
                if failure.sender is not None:
                    raise
                failures.append(failure)  # The response may be from a proxy or another program.
            except OSError as error:
                failures.append(CallFailed(*describe_failure(error)))
            else:
                self.identity = reply.sender
                return read_result(call, reply.batch)
            peer.try_next_address(url)
            if len(failures) >= FIRST_ATTEMPTS:
                if self.identity is None or time.monotonic() > deadline:
                    break
                time.sleep(RETRY_DELAY_S)
        raise _combine_failures(failures)


def _combine_failures(failures: list[CallFailed]) -> CallFailed:
    """Return one exception for all attempts, preferring errors other than `UNREACHABLE`."""
    relevant = [failure for failure in failures if failure.code != UNREACHABLE]
    if not relevant:
        relevant = failures[:1]
    details = dict.fromkeys(f"{failure.detail.rstrip('.')}." for failure in relevant)
    combined = CallFailed(relevant[0].code if relevant else UNREACHABLE, " ".join(details))
    for failure in relevant:
        combined.finding = failure.finding or combined.finding
    return combined


def read_result(call: Call[Result], batch: Batch) -> Result:
    """Extract the result from a response. Raise `CallFailed` on an error or a missing result."""
    if not batch.HasField(call.field):
        raise CallFailed(NO_ANSWER, "The node's response does not contain a result.")
    if batch.call.error:
        failure = CallFailed("declined", batch.call.error)
        failure.finding = batch.call.finding
        raise failure
    return call.decode_result(batch)
