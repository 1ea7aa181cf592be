"""The connections between replicas and their sources, without sockets.

The real view handles the stream request, and the real channels run at both ends.
"""

from __future__ import annotations

import asyncio
import errno
from collections import deque
from types import SimpleNamespace

from django.test import RequestFactory

from raftdjango.node.link.client import (
    CONNECT_TIMEOUT_S,
    CONTENT_TYPE,
    PROTOCOL,
    OpenedStream,
    SignedRequest,
)
from raftdjango.node.link.http.server import REQUEST_KEY, UpgradeResponse
from raftdjango.ops.api.views import EntriesView
from tests.support.simulated_nodes.clockwork import PROCESS, Process, the_loop

BUFFER_BYTES = 256 * 1024
"""A writer is paused while more than this many bytes are unread."""
RESEND_S = 0.2


class End:
    """One end of a connection, which is its own `StreamWriter` and `Transport`.

    As with TCP, all data arrives in order, and lost data is retransmitted.
    """

    def __init__(self, process: Process) -> None:
        self.transport = self
        self.process = process
        self.other: End
        self.is_closed = self._is_full = False
        self.early = b""
        """Data that arrived before a protocol was set."""
        self._protocol: asyncio.Protocol | None = None
        self._on_the_way: deque[tuple] = deque()
        self._arrived: deque[tuple] = deque()
        self._unread_bytes = 0
        self._loop = the_loop()
        process.connections.append(self)

    def get_extra_info(self, name: str) -> None:
        return None

    def is_closing(self) -> bool:
        return self.is_closed

    def set_write_buffer_limits(self, high: int) -> None:
        pass

    def set_protocol(self, protocol: asyncio.Protocol) -> None:
        self._protocol = protocol

    def write(self, data: bytes) -> None:
        self.send(self.other._receive, data)
        self._unread_bytes += len(data)
        if self._unread_bytes > BUFFER_BYTES and not self._is_full:
            self._is_full = True
            self._protocol.pause_writing()

    def close(self) -> None:
        if not self.is_closed:
            self.is_closed = True
            if self in self.process.connections:
                self.process.connections.remove(self)
            self.send(self.other._lose)

    abort = close

    def send(self, function, *arguments) -> None:
        """Call a function in the other end's process, after all earlier data has arrived."""
        self._on_the_way.append((function, arguments))
        self._loop.in_the_world(self._loop.network.delay_s(), self._arrive)

    def _arrive(self) -> None:
        other = self.other
        if not self._loop.network.loses(self.process.name, other.process.name):
            other._arrived.append(self._on_the_way.popleft())
            other.process.after(0, other._read)
        # Retransmit, unless this end is closed. In that case, the other end has to time out.
        elif not self.is_closed:
            self._loop.in_the_world(RESEND_S, self._arrive)

    def _read(self) -> None:
        function, arguments = self._arrived.popleft()
        if not self.is_closed:
            function(*arguments)

    def _receive(self, data: bytes) -> None:
        self.other._unread_bytes -= len(data)
        if self.other._is_full:
            self.other.process.after(0, self.other._resume)
        if self._protocol is None:
            self.early += data
        else:
            self._protocol.data_received(data)

    def _resume(self) -> None:
        if self._is_full and self._unread_bytes <= BUFFER_BYTES:
            self._is_full = False
            self._protocol.resume_writing()

    def _lose(self) -> None:
        self.close()
        if self._protocol is not None:
            self._protocol.connection_lost(None)


async def open_stream(
    peer, lane: str, signer, identity, batch: bytes, timeout_s: float
) -> OpenedStream:
    """Replaces the product's `open_stream`."""
    loop = the_loop()
    path = f"{peer.path}/{lane}"
    machine = loop.network.machines.get(peer.url)
    if machine is None or not machine.is_up or machine.node is None:
        await asyncio.sleep(2 * loop.network.delay_s())
        raise OSError(errno.ECONNREFUSED, "")
    if (PROCESS.get().name, machine.name) in loop.network.cut:
        timeout_s = CONNECT_TIMEOUT_S  # Not even the TCP connection is established.
    here = End(PROCESS.get())
    there = End(machine.process)
    here.other, there.other = there, here
    try:
        reply = None
        while reply is None:  # The first response provides the source's boot id.
            request = SignedRequest(peer, signer, identity, batch, path)
            answered = asyncio.Queue()
            here.send(_serve, there, path, request.headers, batch, answered.put_nowait)
            async with asyncio.timeout(timeout_s):
                reply = request.reply(*await answered.get())
        if here.is_closed:
            raise OSError(errno.ECONNRESET, "")
    except BaseException:
        here.close()
        raise
    return OpenedStream(reply.sender, request.envelope, here, here.early)


def _serve(end: End, path: str, headers: dict[str, str], body: bytes, answer) -> None:
    """Handle a stream request, as the HTTP server does."""
    server = SimpleNamespace(node=end.process.machine.node, on_loop=lambda call: call())
    request = RequestFactory().post(
        path, body, CONTENT_TYPE, headers={**headers, "Upgrade": PROTOCOL}, **{REQUEST_KEY: server}
    )
    response = EntriesView.as_view()(request, group=path.split("/")[-2]).render()
    named = {name.lower(): value for name, value in response.items()}
    end.send(answer, (response.status_code, named, response.content))
    if isinstance(response, UpgradeResponse):
        response.begin(end)
