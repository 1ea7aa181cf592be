"""Pass the health check and send the maintenance page, on the socket that the supervisor passes."""

from __future__ import annotations

import asyncio
import json
import signal
import socket
from contextlib import closing, suppress
from http import HTTPStatus

from raftdjango.middleware.maintenance_page import MAINTENANCE_HEADERS, MAINTENANCE_PAGE

LISTENER_DESCRIPTOR = 3
TIMEOUT_S = 3.0
_HEALTH_HEADERS = {"Content-Type": "application/json", "Cache-Control": "no-store"}
_HEALTH_CODES = {
    b"/raft/health": HTTPStatus.OK,
    b"/raft/health/writable": HTTPStatus.SERVICE_UNAVAILABLE,
}


def build_response(request: bytes) -> bytes:
    """Return the response to the request that begins with these bytes."""
    method, _, rest = request.partition(b" ")
    path = rest.partition(b" ")[0].partition(b"?")[0]
    if path in _HEALTH_CODES:
        code = _HEALTH_CODES[path]
        headers = _HEALTH_HEADERS
        body = json.dumps({"status": "maintenance"}).encode()
    else:
        code = HTTPStatus.SERVICE_UNAVAILABLE
        headers = MAINTENANCE_HEADERS
        body = MAINTENANCE_PAGE.encode()
    fields = {**headers, "Content-Length": len(body), "Connection": "close"}
    lines = [f"HTTP/1.1 {code.value} {code.phrase}", *(f"{k}: {v}" for k, v in fields.items())]
    return "\r\n".join([*lines, "", ""]).encode() + (b"" if method == b"HEAD" else body)


async def _respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with closing(writer), suppress(OSError, EOFError, asyncio.LimitOverrunError):
        async with asyncio.timeout(TIMEOUT_S):
            writer.write(build_response(await reader.readuntil(b"\n")))
            writer.write_eof()
            # Closing with unread data would reset the connection, and discard the response.
            while await reader.read(65536):
                pass


async def _serve() -> None:
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    listener = socket.socket(fileno=LISTENER_DESCRIPTOR)
    # The server calls `listen()` again, and the web server will need a long queue too.
    server = await asyncio.start_server(_respond, sock=listener, backlog=socket.SOMAXCONN)
    await stop.wait()
    server.close()
    while requests := asyncio.all_tasks() - {asyncio.current_task()}:
        await asyncio.wait(requests)


if __name__ == "__main__":
    asyncio.run(_serve())
