"""Raftnodes for tests: several in one process on one loop in a thread, with blocking clients."""

from __future__ import annotations

import asyncio
import shutil
import sqlite3
import tempfile
import threading
import time
from collections.abc import Callable, Coroutine, Iterable
from contextlib import closing
from pathlib import Path
from typing import Any, Self

from raftdjango.client import proposal_ids
from raftdjango.client.socket import SocketClient
from raftdjango.conf import Settings
from raftdjango.entries import (
    BlindInsert,
    Command,
    LockedRow,
    Pins,
    Statement,
    Table,
    VerdictKind,
    WriteSet,
    encode_command,
)
from raftdjango.entries.locked_rows import encode_locked_rows
from raftdjango.node.process import RaftNode
from raftdjango.wire import worker_pb2
from tests.node.network import MemoryNetwork, MemoryNode
from tests.waiting import wait_until

GROUP = "default"
NODE_TIMEOUT_S = 30.0
NOTES = Table("note", ("id", "text"), (0,))


class LoopThread:
    """An event loop in a thread."""

    def __init__(self) -> None:
        self.loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self.loop.run_forever, daemon=True)
        self._thread.start()

    def run(self, work: Coroutine[Any, Any, Any]) -> Any:
        """Run on the loop; its result."""
        return asyncio.run_coroutine_threadsafe(work, self.loop).result(NODE_TIMEOUT_S)

    def call(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Call on the loop; its result."""

        async def called() -> Any:
            return function(*arguments)

        return self.run(called())

    def close(self) -> None:
        self.loop.call_soon_threadsafe(self.loop.stop)
        self._thread.join(NODE_TIMEOUT_S)
        self.loop.close()


class Cluster:
    """Nodes n1, n2, ... over an in-memory network, each with its files under one folder."""

    def __init__(self, size: int = 3, **settings: Any) -> None:
        # A short path: a socket's name has few bytes.
        self.folder = Path(tempfile.mkdtemp(prefix="rn"))
        self.network = MemoryNetwork()
        self.names = [f"n{number + 1}" for number in range(size)]
        self.nodes: dict[str, RaftNode] = {}
        self._clients: list[SocketClient] = []
        self._settings = {"election_timeout_ms": 300, "heartbeat_ms": 50, **settings}
        self.thread = LoopThread()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        for client in self._clients:
            client.close()
        for name in list(self.nodes):
            self.crash(name)
        self.thread.close()
        shutil.rmtree(self.folder, ignore_errors=True)

    def settings(self, name: str) -> Settings:
        """Settings of one node."""
        return Settings(
            node_id=name,
            nodes={each: f"http://127.0.0.1:1/{each}" for each in self.names},
            data_dir=self.folder / name,
            **self._settings,
        )

    def database(self, name: str) -> Path:
        """Database file of one node."""
        return self.folder / f"{name}.db"

    def start(self, *names: str) -> Cluster:
        """Start nodes; all if none is named."""

        async def start(name: str) -> None:
            node = MemoryNode(self.settings(name), {GROUP: self.database(name)}, self.network)
            await node.start()
            self.nodes[name] = node

        for name in names or self.names:
            self.thread.run(start(name))
        return self

    def stop(self, name: str) -> None:
        """Stop a node in good order."""
        self.thread.run(self.nodes.pop(name).stop())

    def crash(self, name: str) -> None:
        """Stop a node without a word to its peers."""
        node = self.nodes.pop(name)
        node.request_stop()
        node.request_stop()
        self.thread.run(node.stop())

    def client(self, name: str) -> SocketClient:
        """A client of one node."""
        client = SocketClient("default", settings=self.settings(name), database=self.database(name))
        self._clients.append(client)
        return client

    def status(self, name: str) -> dict[str, Any]:
        """A node's status, asked on its loop."""
        node = self.nodes[name]
        return self.thread.call(lambda: (node.groups.get(GROUP) or node.standbys[GROUP]).status())

    def leader(self, among: Iterable[str] | None = None) -> str:
        """Wait until the running nodes agree on a leader among them, and all are ready."""

        def agreed() -> str | None:
            names = list(among or self.nodes)
            found = [self.status(name) for name in names]
            leaders = {status["leader"] for status in found}
            ready = all(status["ready"] for status in found)
            leader = leaders.pop() if len(leaders) == 1 else None
            return leader if ready and leader in names else None

        return wait_until(agreed, "a leader")

    def level(self) -> None:
        """Wait until the running nodes have applied the same."""

        def same() -> bool:
            found = [self.status(name) for name in self.nodes]
            indexes = {s["applied_index"] for s in found} | {s["last_index"] for s in found}
            return len(indexes) == 1

        wait_until(same, "equal applied indexes")

    def rows(self, name: str, sql: str = "SELECT id, text FROM note ORDER BY id") -> list[Any]:
        """Rows of a node's database."""
        with closing(sqlite3.connect(self.database(name))) as connection:
            return connection.execute(sql).fetchall()


def command(body: Any, *, client: SocketClient, expires_in_ms: int = 20_000) -> tuple[bytes, bytes]:
    """(proposal id, encoded command) that expires as a worker's would."""
    proposal_id = proposal_ids.next()
    expires_at_ms = client.cluster_time_ms() + expires_in_ms
    return proposal_id, encode_command(Command(proposal_id, expires_at_ms, body))


def make_table(client: SocketClient) -> int:
    """Make the table `note`; the schema version that it gives."""
    return run_sql(client, "CREATE TABLE note (id INTEGER PRIMARY KEY AUTOINCREMENT, text TEXT)")


def run_sql(client: SocketClient, *statements: str) -> int:
    """Have statements run on every node, each as an entry; the schema version that the last gives."""
    pins = Pins(b"\0" * 16, "2026-01-01 00:00:00.000")
    version = 0
    for sql in statements:
        write_set = WriteSet(0, (Statement(sql, (), pins),))
        outcome = client.propose(*command(write_set, client=client), timeout_s=NODE_TIMEOUT_S)
        assert outcome.verdict.kind is VerdictKind.APPLIED, outcome
        version = outcome.log_index
    return version


def asking(token: bytes, *keys: int, **options: Any) -> worker_pb2.LockRequest:
    """A worker's request for these notes, or without keys for the write lock."""
    if keys:
        usual: dict[str, Any] = {
            "rows": encode_locked_rows(LockedRow("note", (key,)) for key in keys)
        }
    else:
        usual = {
            "hold_limit_ms": 600_000,
            "stall_timeout_ms": int(1000 * NODE_TIMEOUT_S),
            "holder": "a test",
        }
    return worker_pb2.LockRequest(proposal_id=token, **usual | options)


def lock(client: SocketClient, token: bytes, *keys: int, **options: Any) -> worker_pb2.LockState:
    """Ask for notes or for the write lock, and stand in the queue until there is an answer."""
    take, deadline = asking(token, *keys, **options), time.monotonic() + NODE_TIMEOUT_S
    while (state := client.lock(take, timeout_s=NODE_TIMEOUT_S)).waiting:
        assert time.monotonic() < deadline, state.why
    return state


def insert(schema_version: int, key: int, text: str) -> WriteSet:
    """A write-set that inserts one note."""
    return WriteSet(schema_version, (BlindInsert(NOTES, (0, 1), (key, text)),))


def write(cluster, client: SocketClient, key: int, *, timeout_s: float = NODE_TIMEOUT_S):
    """Insert the note with this key, and return the outcome."""
    proposal = command(insert(cluster.version, key, f"note {key}"), client=client)
    outcome = client.propose(*proposal, timeout_s=timeout_s)
    assert outcome.verdict.kind is VerdictKind.APPLIED, outcome
    return outcome


class Writer:
    """Writes notes through one simulated node until `finish`, and fails if a write does."""

    def __init__(self, cluster, name: str, first: int, pause_s: float = 0.0) -> None:
        self.acknowledged: list[int] = []
        self._pause_s = pause_s
        self._goes_on = True
        self._writing = cluster.begin(self._write, cluster, cluster.client(name), first)

    def _write(self, cluster, client: SocketClient, first: int) -> None:
        while self._goes_on:
            write(cluster, client, key := first + len(self.acknowledged))
            self.acknowledged.append(key)
            if self._pause_s:
                cluster.pass_time(self._pause_s)

    def finish(self) -> list[int]:
        self._goes_on = False
        self._writing.result()
        return self.acknowledged


def member(status: dict, name: str) -> dict:
    """Return what a status says of one member."""
    return next(row for row in status["members"] if row["id"] == name)
