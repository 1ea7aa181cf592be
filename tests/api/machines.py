"""Whole nodes with logs and databases in one process, speaking over real sockets."""

from __future__ import annotations

import asyncio
import shutil
from typing import TYPE_CHECKING

from raftdjango.conf import Settings
from raftdjango.node.process import RaftNode
from tests.harness import free_ports

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine
    from pathlib import Path

    from raftdjango.wire.peer_pb2 import Join

GROUP = "default"


def free_urls(*names: str) -> dict[str, str]:
    """Return a URL with a free loopback port for each name."""
    ports = free_ports(len(names))
    return {name: f"http://127.0.0.1:{port}" for name, port in zip(names, ports, strict=True)}


class Machines:
    """A folder per node, and the raftnodes that run on them."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.urls = free_urls("n1", "n2", "n3")
        self.nodes: dict[str, RaftNode] = {}

    async def start(
        self,
        *names: str,
        nodes: dict[str, str] | None = None,
        join: Join | None = None,
        listen: str = "",
    ) -> None:
        for name in names:
            home = self.folder / name
            home.mkdir(exist_ok=True)
            settings = Settings(
                node_id=name,
                nodes=nodes or self.urls,
                secret="s",
                listen=listen,
                data_dir=home / "raft",
                election_timeout_ms=300,
                heartbeat_ms=50,
            )
            node = RaftNode(settings, {GROUP: home / "db.sqlite3"}, join=join)
            await node.start()
            self.nodes[name] = node

    async def stop(self, *names: str) -> None:
        for name in names or tuple(self.nodes):
            await self.nodes.pop(name).stop()

    async def wipe(self, *names: str) -> None:
        """Stop the nodes and delete their disks."""
        await self.stop(*names)
        for name in names:
            shutil.rmtree(self.folder / name)

    def ids(self) -> dict[str, bytes]:
        """Return the cluster id of each running node. It is empty before the bootstrap."""
        return {name: node.groups[GROUP].cluster_id for name, node in self.nodes.items()}

    def formed(self) -> bool:
        """Return whether all running nodes belong to one cluster."""
        return len(set(self.ids().values())) == 1 and all(self.ids().values())

    def bound(self) -> bool:
        """Return whether every running node knows that the log binds each member's incarnation."""
        return all(node.groups[GROUP].bootstrap.is_complete for node in self.nodes.values())


def on_machines(
    tmp_path: Path, scenario: Callable[[Machines], Coroutine[None, None, None]]
) -> None:
    async def main() -> None:
        machines = Machines(tmp_path)
        try:
            await scenario(machines)
        finally:
            await machines.stop()

    asyncio.run(main())
