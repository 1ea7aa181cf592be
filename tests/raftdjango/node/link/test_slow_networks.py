"""Tests of the transport on networks that are slow or drop packets."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from typing import Any

import pytest

from raftdjango.node.link.interface import Forward
from tests.support.peers.callers import HEARTBEAT
from tests.support.peers.nodes import Node, make_node
from tests.support.waiting import await_until

pytestmark = pytest.mark.extended


async def throttled(node: Node, bytes_per_s: int) -> asyncio.Server:
    """Start a proxy to `node` that limits the bandwidth."""

    async def carry(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(ConnectionError):
            while data := await reader.read(bytes_per_s // 20):
                await asyncio.sleep(len(data) / bytes_per_s)
                writer.write(data)
                await writer.drain()
        writer.close()

    async def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        ours, theirs = await asyncio.open_connection(*node.server.address)
        await asyncio.gather(carry(reader, theirs), carry(ours, writer))

    return await asyncio.start_server(accept, "127.0.0.1", 0, limit=8192)


def test_a_large_entry_crosses_a_slow_link() -> None:
    """The transfer takes longer than any timeout for a silent peer."""

    async def main() -> None:
        timers = {"election_timeout_ms": 1000, "heartbeat_ms": 150}
        n1, n2 = make_node("n1", **timers), make_node("n2", **timers)
        await n1.listen()
        await n2.listen()
        slow = await throttled(n2, 1_000_000)
        port = slow.sockets[0].getsockname()[1]
        urls = {"n1": n1.url, "n2": f"http://127.0.0.1:{port}"}
        await n1.join(urls)
        await n2.join(urls)
        try:
            await await_until(
                lambda: n1.transport._link_by_name["n2"].entries.outgoing, "the streams"
            )
            proposal = Forward(b"id", bytes(4_000_000))
            n1.transport.send("n2", proposal)
            await await_until(lambda: n2.group.items, "the items")
            assert n2.group.items == [proposal]
            assert not n1.group.disconnected
        finally:
            await n1.stop()
            await n2.stop()
            slow.close()
            await asyncio.sleep(0.1)

    asyncio.run(main())


def test_an_address_that_drops_packets_does_not_hide_the_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def main() -> None:
        n1, n2 = make_node("n1"), make_node("n2")
        await n1.listen()
        await n2.listen()
        with contextlib.ExitStack() as stack:
            # A listener that never accepts drops new connections once its backlog is full.
            deaf = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0))
            for _ in range(2):
                client = stack.enter_context(socket.socket())
                client.setblocking(False)
                client.connect_ex(deaf.getsockname())
            loop = asyncio.get_running_loop()
            real = loop.getaddrinfo

            async def both(host: str, port: int, **options: Any) -> Any:
                (info,) = await real("127.0.0.1", port, **options)
                return [(*info[:4], deaf.getsockname()), info]

            monkeypatch.setattr(loop, "getaddrinfo", both)
            urls = {"n1": n1.url, "n2": n2.url}
            await n1.join(urls)
            try:
                await n2.join(urls)
                n1.transport.send("n2", HEARTBEAT)
                await await_until(lambda: n2.group.items, "the items")
            finally:
                await n1.stop()
                await n2.stop()

    asyncio.run(main())
