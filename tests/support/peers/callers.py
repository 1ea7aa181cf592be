"""A fake peer that signs its requests as a node does, and sends whatever the test specifies."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

import requests

from raftcore.messages import Heartbeat
from raftdjango.node.link.batches import encode_batch
from raftdjango.node.link.signing import PeerIdentity, Signer
from raftdjango.node.link.transport import messages_path
from tests.support.peers.nodes import GROUP, SECRET, Node, make_node, nowhere
from tests.support.waiting import TIMEOUT_S

if TYPE_CHECKING:
    from collections.abc import Callable

PATH = messages_path(GROUP)
HEARTBEAT = Heartbeat(term=1, leader="n1", leader_commit=0, sequence=1)
PROTOBUF = "application/x-protobuf"


class Caller:
    """The fake peer `n1`."""

    def __init__(self, target: Node, secret: str = SECRET) -> None:
        self.target = target
        self.signer = Signer(GROUP, "n1", secret)
        self.identity = PeerIdentity(
            "n1", nodes_digest=target.roster.identity.nodes_digest, incarnation=b"i" * 16
        )

    def sign(self, body: bytes, path: str = PATH, boot: bytes | None = None) -> str:
        boot = self.target.transport.signer.boot if boot is None else boot
        header, self.sent = self.signer.sign_request(
            "POST", path, body, sender=self.identity, receiver="n2", boot=boot
        )
        return header

    def post(self, body: bytes, **headers: str) -> requests.Response:
        given = {"Content-Type": PROTOBUF, "Authorization": self.sign(body), **headers}
        return requests.post(self.target.url + PATH, data=body, headers=given, timeout=TIMEOUT_S)


def with_node(scenario: Callable[[Node, Caller], Any], **settings: Any) -> Any:
    """Run `scenario` in a thread against node n2. Its peer n1 is in `NODES` but is not running."""

    async def main() -> Any:
        n2 = make_node("n2", **settings)
        await n2.listen()
        try:
            await n2.join({"n1": nowhere(), "n2": n2.url})
            return await asyncio.to_thread(scenario, n2, Caller(n2, n2.settings.secret))
        finally:
            await n2.stop()

    return asyncio.run(main())


def rejection(response: requests.Response) -> tuple[int, str]:
    """Check that an error response has the common shape, and return its status and code."""
    fields = response.json()
    optional_fields = {"applied_index", "terms", "is_expected", "finding"}
    assert set(fields) - optional_fields == {"code", "detail", "leader"}
    assert fields["detail"]
    assert response.headers["Content-Type"] == "application/json"
    return response.status_code, fields["code"]


def still_serves(n2: Node, caller: Caller) -> None:
    n2.group.arrived.clear()
    assert caller.post(encode_batch([HEARTBEAT])).status_code == 200
    assert n2.group.items == [HEARTBEAT]
