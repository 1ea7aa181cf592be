"""The interface between the HTTP server and the views in `raftdjango.api`.

The server puts itself into each request, under `REQUEST_KEY`. The views reach the node through it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

from rest_framework.response import Response

if TYPE_CHECKING:
    from asyncio import StreamWriter
    from collections.abc import Callable, Mapping

    from raftdjango.conf import Settings
    from raftdjango.node.link.http.copy_requests import CopyRequests
    from raftdjango.node.link.http.tls import ServerCertificate
    from raftdjango.node.link.http.wrong_logins import WrongLogins
    from raftdjango.node.link.signing import PeerIdentity, Signer
    from raftdjango.node.link.transport import Transport
    from raftdjango.node.members.changes import MembershipChanges
    from raftdjango.node.replica.source import Source
    from raftdjango.node.status.activity.exchange import ActivityExchange
    from raftdjango.node.workers.standby import Standby

REQUEST_KEY = "raftdjango.server"
"""The key in `request.META` whose value is the `Server`."""


class Signing(Protocol):
    """What verifies requests and signs responses: a `Transport`, or for replicas a `Source`."""

    @property
    def signer(self) -> Signer: ...

    @property
    def identity(self) -> PeerIdentity: ...


class ServedSource(Protocol):
    """What views use of a group on any node, be it a member or a replica."""

    @property
    def source(self) -> Source: ...

    def status(self) -> dict[str, Any]:
        """Return the facts that `raftctl status --json` prints."""


class ServedGroup(ServedSource, Protocol):
    """The parts of a `Group` that views use. Only `copies` may be used off the event loop."""

    @property
    def transport(self) -> Transport: ...

    @property
    def copies(self) -> CopyRequests: ...

    @property
    def membership(self) -> MembershipChanges: ...

    @property
    def activity(self) -> ActivityExchange: ...


class ServedNode(Protocol):
    """The parts of a `RaftNode` or a `ReplicaNode` that the server and the views use."""

    @property
    def settings(self) -> Settings: ...

    @property
    def groups(self) -> Mapping[str, ServedGroup]: ...

    @property
    def standbys(self) -> Mapping[str, Standby]: ...

    @property
    def replicas(self) -> Mapping[str, ServedSource]: ...

    @property
    def process_id(self) -> str: ...

    def why_starting(self) -> str:
        """Return what the node waits for before its groups run, or "" once they do."""


class Server(Protocol):
    """The parts of the `HttpServer` that views use."""

    node: ServedNode
    certificate: ServerCertificate | None
    wrong_logins: WrongLogins

    def on_loop(self, call: Callable[[], Any]) -> Any:
        """Run `call` on the event loop and return its result. Views run in other threads."""


class Switching(Response):
    """A "101 Switching Protocols" response, after which the connection carries another protocol."""

    def __init__(self, protocol: str, begin: Callable[[StreamWriter], None]) -> None:
        """The server calls `begin` on the event loop to hand the connection over."""
        headers = {"Connection": "Upgrade", "Upgrade": protocol}
        super().__init__(b"", status=101, headers=headers)
        self.begin = begin
