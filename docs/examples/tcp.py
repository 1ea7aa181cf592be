"""The driver on an event loop, with TCP links to the other members."""

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from raftcore import Config, Malformed, Membership

from node import Machine, Node, Stopped

PACKET_BYTES_MAX = 1 << 26
WAITING_BYTES_MAX = 1 << 27
"""The most bytes queued for one member. Further packets are dropped, and Raft sends them again."""
CONNECT_S, WRITE_S, PAUSE_S = 3, 30, 1

Address = tuple[str, int]


class Link:
    """A queue and a connection to one member, which reconnects after errors."""

    def __init__(self, address: Callable[[], Address | None]) -> None:
        self.address, self.more = address, asyncio.Event()
        self.packets: deque[bytes] = deque()
        self.waiting_bytes = 0
        self.task = asyncio.get_running_loop().create_task(self.run())

    def put(self, packet: bytes) -> bool:
        if self.waiting_bytes + len(packet) > WAITING_BYTES_MAX:
            return False
        self.packets.append(packet)
        self.waiting_bytes += len(packet)
        self.more.set()
        return True

    async def run(self) -> None:
        while True:
            with suppress(OSError):  # This includes TimeoutError.
                await self.deliver()
            self.packets.clear()  # The queued packets are outdated by now.
            self.waiting_bytes = 0
            await asyncio.sleep(PAUSE_S)

    async def deliver(self) -> None:
        if (address := self.address()) is None:
            return
        async with asyncio.timeout(CONNECT_S):
            _, writer = await asyncio.open_connection(*address)
        try:
            while await self.more.wait():
                while self.packets:
                    packet = self.packets.popleft()
                    self.waiting_bytes -= len(packet)
                    writer.write(len(packet).to_bytes(4) + packet)
                    async with asyncio.timeout(WRITE_S):
                        await writer.drain()
                self.more.clear()
        finally:
            writer.close()


class TcpNode:
    """A node on an event loop, with a clock, a timer, and a link to each other member."""

    def __init__(
        self,
        config: Config,
        folder: Path,
        founders: Membership,
        machine: Machine,
        address: Callable[[str], Address | None],
    ) -> None:
        self.loop, self.address = asyncio.get_running_loop(), address
        self.links: dict[str, Link] = {}
        self.connections: set[asyncio.StreamWriter] = set()
        self.alarm: asyncio.TimerHandle | None = None
        self.ended: asyncio.Future[BaseException] = self.loop.create_future()
        self.node = Node(config, folder, founders, machine, self.send, self.now_ms())

    async def start(self, address: Address) -> None:
        self.server = await asyncio.start_server(self.serve, *address)
        self.set_alarm()

    def now_ms(self) -> int:
        return int(self.loop.time() * 1000)  # monotonic

    def call(self, method: Callable[..., Any], *arguments: Any) -> Any:
        """Give the node an input. Then set the timer anew, or notice that the node has stopped."""
        try:
            return method(*arguments, self.now_ms())
        finally:
            self.set_alarm()

    def set_alarm(self) -> None:
        if self.alarm is not None:
            self.alarm.cancel()
        if self.node.stopped is not None:
            if not self.ended.done():
                self.ended.set_result(self.node.stopped)
        elif (due_ms := self.node.core.next_timer()) is not None:
            self.alarm = self.loop.call_at(due_ms / 1000, self.ring)

    def ring(self) -> None:
        with suppress(Exception):  # `ended` has the error
            self.call(self.node.timer)

    def send(self, to: str, packet: bytes) -> bool:
        if len(packet) > PACKET_BYTES_MAX:
            logging.error("%d bytes for %s: send large snapshots in pieces", len(packet), to)
            return False
        if to not in self.links:
            if self.address(to) is None:
                logging.warning("The address of %s is not known yet", to)
            self.links[to] = Link(lambda: self.address(to))
        return self.links[to].put(packet)

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections.add(writer)
        try:
            while (length := int.from_bytes(await reader.readexactly(4))) <= PACKET_BYTES_MAX:
                self.call(self.node.receive, await reader.readexactly(length))
        except (asyncio.IncompleteReadError, asyncio.CancelledError, OSError, Malformed, Stopped):
            pass  # the other side reconnects
        except Exception:
            logging.exception("This node has stopped")
        finally:
            self.connections.discard(writer)
            writer.close()

    async def close(self) -> None:
        """Stop the node."""
        self.node.stop()
        self.set_alarm()
        self.server.close()
        for writer in self.connections:
            writer.close()
        for link in self.links.values():
            link.task.cancel()
        await asyncio.gather(*(link.task for link in self.links.values()), return_exceptions=True)
