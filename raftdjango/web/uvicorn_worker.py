"""A uvicorn server that shares its listening socket with earlier and later servers.

This class accepts connections itself, for three reasons. The event loop may delete a Unix socket
when it stops listening. uvicorn would run safe requests that were abandoned while no server was
running. And when it stops, uvicorn closes the connections whose requests it has not read yet.
"""

from __future__ import annotations

import asyncio
import faulthandler
import os
import signal
import time
from typing import TYPE_CHECKING, Any

import uvicorn

from raftdjango.backends.sqlite3.modes import SAFE_METHODS
from raftdjango.utils.allocator import PeriodicRelease
from raftdjango.web.asgi_gate import ADMITTED_KEY
from raftdjango.web.visitors import is_abandoned

if TYPE_CHECKING:
    import socket

REQUEST_WAIT_S = 5.0
"""How long a stopping server waits for the request on a connection that it has accepted."""


class _KeepsQueuedWrites:
    """Extends uvicorn's protocol, so that an unsafe request survives its sender while it is queued.

    On a disconnect, uvicorn drops the body that it has received, and Django cancels the request.
    """

    def eof_received(self) -> bool:
        """Return whether to keep the connection open."""
        cycle = getattr(self, "cycle", None)
        if cycle is None or cycle.more_body or cycle.response_started:
            return False
        scope = cycle.scope
        return scope["method"] not in SAFE_METHODS and ADMITTED_KEY not in scope["state"]


class Worker(uvicorn.Server):
    """Serves an ASGI application in a child process of `asgi_server`."""

    def __init__(self, config: uvicorn.Config, listener: socket.socket, timeout_s: int) -> None:
        super().__init__(config)
        self._listener = listener
        self._timeout_s = timeout_s
        self._parent_pid = os.getppid()
        self._memory = PeriodicRelease()
        self._connecting: set[asyncio.Task[object]] = set()
        self._protocol_class: Any = type(
            "Protocol", (_KeepsQueuedWrites, config.http_protocol_class), {}
        )

    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        """Start the application, and then accept connections."""
        await super().startup(sockets=[])
        if self.started:
            faulthandler.register(signal.SIGALRM, chain=True)
            asyncio.get_running_loop().add_reader(self._listener.fileno(), self._accept)

    async def on_tick(self, counter: int) -> bool:
        """Return whether the server should stop."""
        # If a view blocks the event loop, the alarm prints the stacks and ends the process.
        signal.alarm(self._timeout_s)
        self._memory.release_if_due()
        return await super().on_tick(counter) or os.getppid() != self._parent_pid

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        """Stop accepting connections, and respond on those that have been accepted."""
        signal.alarm(0)
        asyncio.get_running_loop().remove_reader(self._listener.fileno())
        self._listener.close()
        deadline = time.monotonic() + REQUEST_WAIT_S
        while self._has_unread_request() and time.monotonic() < deadline:
            await asyncio.sleep(0.01)
        await super().shutdown()

    def _accept(self) -> None:
        try:
            connection, _ = self._listener.accept()
        except (BlockingIOError, ConnectionAbortedError):
            return
        if is_abandoned(connection):
            connection.close()
            return
        loop = asyncio.get_running_loop()
        task = loop.create_task(loop.connect_accepted_socket(self._create_protocol, connection))
        self._connecting.add(task)
        task.add_done_callback(self._connecting.discard)

    def _create_protocol(self) -> asyncio.Protocol:
        return self._protocol_class(  # type: ignore[no-any-return]
            config=self.config, server_state=self.server_state, app_state=self.lifespan.state
        )

    def _has_unread_request(self) -> bool:
        # An HTTP connection gets a `cycle` with its first request. A WebSocket has no such field.
        return bool(self._connecting) or any(
            hasattr(connection, "cycle") and connection.cycle is None
            for connection in self.server_state.connections
        )
