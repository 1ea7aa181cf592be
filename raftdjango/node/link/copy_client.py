"""A blocking client for the `copy` endpoint of a group's nodes.

Threads and management commands use it. It is independent of the raftnode's own links.
"""

from __future__ import annotations

from typing import TYPE_CHECKING
from urllib.parse import urlsplit

import requests

from raftdjango.client.on_demand_files import on_demand_port, read_report
from raftdjango.node.data_dir import open_identity
from raftdjango.node.link.client import (
    UNREACHABLE,
    CallRefused,
    Peer,
    PostClient,
    describe_failure,
)
from raftdjango.node.link.roster import configured_identity
from raftdjango.node.link.signing import PeerIdentity, SignatureRefused, Signer
from raftdjango.node.link.transport import copy_path
from raftdjango.wire.peer_pb2 import Batch, CopyPart

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftdjango.conf import Settings

TIMEOUT_S = 30.0
"""The timeout of a request. It is long because a node sometimes syncs an upload to disk."""
ATTEMPTS = 5
"""How often a request is tried once the node has answered an earlier one."""
FIRST_ATTEMPTS = 2
"""How often the first request is tried: once at the configured and once at the stored address."""
LOOPBACK_FOR_WILDCARD = {"0.0.0.0": "127.0.0.1", "::": "::1", "": "127.0.0.1"}  # noqa: S104


class CopyClients:
    """Creates clients for the nodes of one group, which all sign as this machine's node."""

    def __init__(self, settings: Settings, group: str) -> None:
        self._settings = settings
        self._group = group
        identity = open_identity(settings.group_dir(group), group=group, node_id=settings.node_id)
        is_on_demand = on_demand_port(settings.data_dir)
        secret = read_report(settings.data_dir).secret if is_on_demand else settings.secret
        self._signer = Signer(group, settings.node_id, secret, settings.secret_fallbacks)
        self._sender = configured_identity(
            group, settings.node_id, settings.nodes, identity.incarnation, identity.cluster_id
        )

    def to(
        self, name: str, addresses: Iterable[str], *, path: str = "", timeout_s: float = TIMEOUT_S
    ) -> CopyClient:
        """Return a client for the named node. It tries the URL in `NODES`, then `addresses`.

        This machine's own node is called at its listening address, which bypasses any proxy.
        `path` names another endpoint that exchanges `CopyPart` messages.
        """
        settings, certified_host = self._settings, None
        if name == settings.node_id:
            host, port = settings.listen_address
            if free_port := on_demand_port(settings.data_dir):
                host, port = "127.0.0.1", free_port
            host = LOOPBACK_FOR_WILDCARD.get(host, host)
            scheme = "https" if settings.speaks_tls else "http"
            addresses = [
                f"{scheme}://[{host}]:{port}" if ":" in host else f"{scheme}://{host}:{port}"
            ]
            certified_host = urlsplit(settings.url).hostname
        else:
            addresses = [settings.nodes.get(name, ""), *addresses]
        known = list(dict.fromkeys(address for address in addresses if address))
        if not known:
            raise OSError("its address is not known")
        path = path or copy_path(self._group)
        peer = Peer(name, known, path, ca_file=settings.ca_file, certified_host=certified_host)
        return CopyClient(peer, self._signer, self._sender, timeout_s)


class CopyClient:
    """A client for the `copy` endpoint of one node."""

    def __init__(self, peer: Peer, signer: Signer, sender: PeerIdentity, timeout_s: float) -> None:
        self._peer = peer
        self._caller = PostClient(timeout_s, peer, signer)
        self._sender = sender
        self._has_answered = False

    def ask(self, part: CopyPart) -> CopyPart:
        """Send a request and return the answer. Raise `OSError` on any failure."""
        request = Batch(copy=part).SerializeToString()
        failures = []
        for _ in range(ATTEMPTS if self._has_answered else FIRST_ATTEMPTS):
            try:
                answer = self._caller.post(request, self._sender).copy
            except requests.RequestException as error:
                failures.append(describe_failure(error))
            except (CallRefused, SignatureRefused) as error:
                if isinstance(error, SignatureRefused) or error.sender is not None:
                    raise OSError(str(error)) from error
                failures.append((error.code, error.detail))
            else:
                self._has_answered = True
                if answer is None or answer.refusal:
                    raise OSError(answer.refusal if answer else "its answer is none")
                return answer
            self._peer.try_next_address(self._peer.url)
        faults = dict.fromkeys(why.rstrip(".") for code, why in failures if code != UNREACHABLE)
        raise OSError("; ".join(faults) or "does not answer")

    def close(self) -> None:
        """Close the connection."""
        self._caller.stop()
