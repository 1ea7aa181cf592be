"""What the endpoints need of the node that they are served by.

The node's HTTP server puts itself into each request (`REQUEST_KEY`), so that several nodes can live
in one process, as they do in tests.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

from rest_framework.response import Response

if TYPE_CHECKING:
    from asyncio import StreamWriter
    from collections.abc import Callable, Mapping

    from raftdjango.conf import Settings
    from raftdjango.node.http.copy_requests import CopyRequests
    from raftdjango.node.members.changes import MembershipChanges
    from raftdjango.node.transport.transport import Transport

REQUEST_KEY = "raftdjango.server"
"""Where a request's META holds the `Server`."""


class ServedGroup(Protocol):
    """One group, seen from its endpoints.  Called on the loop."""

    @property
    def transport(self) -> Transport: ...

    @property
    def copies(self) -> CopyRequests: ...

    @property
    def membership(self) -> MembershipChanges: ...

    def status(self) -> dict[str, Any]:
        """What `raftctl status --json` prints."""


class ServedNode(Protocol):
    """A raftnode, seen from its endpoints."""

    @property
    def settings(self) -> Settings: ...

    @property
    def groups(self) -> Mapping[str, ServedGroup]: ...


class Server(Protocol):
    """The server of a request."""

    node: ServedNode

    def on_loop(self, call: Callable[[], Any]) -> Any:
        """The result of `call`, made on the loop; for views, which run in threads."""


class Switching(Response):
    """An answer after which the connection carries another protocol."""

    def __init__(self, protocol: str, begin: Callable[[StreamWriter], None]) -> None:
        """`begin` is called on the loop and takes the connection over."""
        headers = {"Connection": "Upgrade", "Upgrade": protocol}
        super().__init__(b"", status=101, headers=headers)
        self.begin = begin
