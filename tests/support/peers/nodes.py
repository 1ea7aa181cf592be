"""Nodes that have the real transport and HTTP server, but record items instead of running Raft."""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from raftdjango.conf import Settings
from raftdjango.formats.wire.peer_pb2 import History
from raftdjango.node.link.http.server import HttpServer
from raftdjango.node.link.roster import Roster
from raftdjango.node.link.transport import Transport
from tests.support.harness import free_ports
from tests.support.waiting import await_until

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Sequence
    from pathlib import Path

    from raftdjango.node.link.interface import PeerItem

GROUP = "default"
SECRET = "correct horse"


@dataclass
class Group:
    """A fake group that records what its transport reports. It is also its own `state`."""

    node_id: str
    transport: Transport = None  # type: ignore[assignment]
    arrived: list[tuple[str, PeerItem]] = field(default_factory=list)
    lost: list[tuple[str, PeerItem]] = field(default_factory=list)
    disconnected: list[str] = field(default_factory=list)
    gone: set[str] = field(default_factory=set)
    on_arrival: Callable[[str, PeerItem], None] | None = None
    reported_status: dict[str, Any] = field(default_factory=dict)
    handlers: dict[type, Callable[..., Any]] = field(default_factory=dict)
    leader: str | None = None
    applied_index: int = 0
    history = History()
    closed_reason: str = ""
    closed_finding: str = ""
    context = SimpleNamespace(snapshot_needed=None, process=SimpleNamespace(stop=asyncio.Event()))

    @property
    def served(self) -> Group | None:
        return None if self.closed_reason else self

    @property
    def state(self) -> Group:
        return self

    def on_batch(self, sender: str, items: Sequence[PeerItem]) -> None:
        for item in items:
            self.arrived.append((sender, item))
            if self.on_arrival:
                self.on_arrival(sender, item)

    def on_undelivered(self, to: str, items: Sequence[PeerItem]) -> None:
        self.lost.extend((to, item) for item in items)

    def on_disconnected(self, to: str) -> None:
        self.disconnected.append(to)

    def on_peer_down(self, peer: str) -> None:
        self.gone.add(peer)

    def was_removed(self, member: str) -> bool:
        return False

    def on_rejected_as_non_member(self, applied_index: int, terms: bytes) -> None: ...

    def status(self) -> dict[str, Any]:
        return self.reported_status

    @property
    def items(self) -> list[PeerItem]:
        return [item for _, item in self.arrived]


@dataclass
class Node:
    """The parts of a raftnode that its HTTP endpoints use."""

    settings: Settings
    groups: dict[str, Group]
    server: HttpServer = None  # type: ignore[assignment]
    roster: Roster = None  # type: ignore[assignment]
    kind: str = "raftnode"
    id: str = "process"

    @property
    def group(self) -> Group:
        return self.groups[GROUP]

    @property
    def transport(self) -> Transport:
        return self.group.transport

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.server.address[1]}"

    async def listen(self) -> None:
        self.server = HttpServer(self.settings, self)
        await self.server.start()

    async def join(self, nodes: dict[str, str], state_file: Path | None = None) -> None:
        """Create and start the transport."""
        node_id = self.settings.node_id
        incarnation = node_id.encode().ljust(16, b".")
        self.roster = Roster(GROUP, node_id, nodes, incarnation, state_file=state_file)
        self.group.transport = Transport(self.settings, self.roster, self.group)
        self.transport.start()

    async def stop(self) -> None:
        if self.transport is not None:
            self.transport.stop()
        await self.server.stop()


def nowhere() -> str:
    """Return the URL of a reserved port on which nothing listens."""
    return f"http://127.0.0.1:{free_ports(1)[0]}"


def make_node(node_id: str, **settings: Any) -> Node:
    """Return a node that will listen on a free loopback port."""
    given = {
        "node_id": node_id,
        "nodes": {node_id: "http://127.0.0.1:0"},
        "listen": "127.0.0.1:0",
        "secret": SECRET,
        # A silent peer is dropped after this timeout, so allow for a busy machine.
        "election_timeout_ms": 6000,
        "heartbeat_ms": 60,
    }
    return Node(Settings(**{**given, **settings}), {GROUP: Group(node_id)})


async def send_until(node: Node, to: str, item: PeerItem, condition: Callable[[], object]) -> None:
    """Send an item repeatedly, as Raft does, until the condition holds.

    Use this wherever a stream may just have ended. An item that is written to such a stream neither
    arrives nor is reported as undelivered.
    """

    def send_unless_done() -> object:
        return condition() or node.transport.send(to, item)

    await await_until(send_unless_done, f"the effect of sending {item} to {to}")


@contextlib.asynccontextmanager
async def running(*nodes: Node) -> AsyncIterator[tuple[Node, ...]]:
    """Start the nodes, each with the others' addresses, and stop them afterwards."""
    try:
        for node in nodes:
            await node.listen()
        urls = {node.settings.node_id: node.url for node in nodes}
        for node in nodes:
            await node.join(urls)
        yield nodes
    finally:
        for node in nodes:
            if node.server is not None:
                await node.stop()
