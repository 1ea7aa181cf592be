"""One real raftnode in a thread, for tests of its Unix socket and of SQLite's own locks."""

from __future__ import annotations

import asyncio
import shutil
import sqlite3
import tempfile
import threading
from contextlib import closing
from pathlib import Path
from typing import Any, Self

from raftdjango.backends.node_client.socket import SocketClient
from raftdjango.conf import Settings
from raftdjango.formats.entries import FORMAT_VERSION
from raftdjango.node.member import RaftNode
from tests.support.harness import free_ports
from tests.support.node.nodes import GROUP
from tests.support.waiting import TIMEOUT_S, wait_until


class OneNode:
    """The raftnode `n1`, ready within a `with` block. It runs in-process, so patches apply."""

    def __init__(self, **settings: Any) -> None:
        self.directory = Path(tempfile.mkdtemp(prefix="rn"))  # A socket's path must be short.
        self.database = self.directory / "n1" / "db.sqlite3"
        self.database.parent.mkdir()
        scheme = "https" if "cert_file" in settings else "http"
        nodes = {"n1": f"{scheme}://127.0.0.1:{free_ports(1)[0]}"}
        self.settings = Settings(
            node_id="n1", nodes=nodes, data_dir=self.directory / "raft", **settings
        )
        self.socket_path = self.settings.socket_path(GROUP)
        self._node: RaftNode | None = None
        self._clients: list[SocketClient] = []
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        self.start()
        return self

    def __exit__(self, *exception: object) -> None:
        for client in self._clients:
            client.close()
        self.kill()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(TIMEOUT_S)
        self._loop.close()
        shutil.rmtree(self.directory)

    def start(self, **more_databases: Path) -> None:
        """Start the raftnode, and wait until it has written its initial entries."""

        async def start() -> None:
            node = RaftNode(self.settings, {GROUP: self.database, **more_databases})
            await node.start()
            self._node = node

        asyncio.run_coroutine_threadsafe(start(), self._loop).result(TIMEOUT_S)
        wait_until(
            lambda: (s := self.status())["ready"] and s["level"] == FORMAT_VERSION, "the raftnode"
        )

    def kill(self) -> None:
        """Make the raftnode close its files and sockets without finishing pending work."""

        async def stop(node: RaftNode) -> None:
            node.request_stop()
            node.request_stop()
            await node.run()

        if self._node is not None:
            node, self._node = self._node, None
            asyncio.run_coroutine_threadsafe(stop(node), self._loop).result(TIMEOUT_S)

    def client(self, **options: Any) -> SocketClient:
        """Return a new client, which is closed when the `with` block ends."""
        usual = {"settings": self.settings, "database": self.database}
        self._clients.append(SocketClient(GROUP, **usual | options))
        return self._clients[-1]

    def status(self) -> dict[str, Any]:
        """Request the status. The request's own connection is counted in `queues.connections`."""
        with closing(self.client()) as client:
            return client.status(timeout_s=TIMEOUT_S)

    def rows(self, sql: str = "SELECT id, text FROM note ORDER BY id") -> list[Any]:
        with closing(sqlite3.connect(self.database)) as connection:
            return connection.execute(sql).fetchall()
