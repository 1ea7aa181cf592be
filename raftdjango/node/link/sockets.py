"""The socket setup that the worker socket and the streams to peers share."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, cast

if TYPE_CHECKING:
    import socket


async def streams_of(
    connection: socket.socket, **server_tls: Any
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Return a reader and a writer for a connected socket. If this fails, the caller closes it.

    If `asyncio.open_connection(sock=...)` is cancelled, uvloop before 0.24 closes the descriptor
    without telling the socket. The socket then closes that number again, which may by then be
    another connection or a file of the log.
    """
    loop, reader = asyncio.get_running_loop(), asyncio.StreamReader()
    protocol = asyncio.StreamReaderProtocol(reader)
    transport, _ = await loop.connect_accepted_socket(lambda: protocol, connection, **server_tls)
    return reader, asyncio.StreamWriter(transport, protocol, reader, loop)


def sending_at_once(transport: asyncio.BaseTransport) -> asyncio.Transport:
    """Return `transport`, set up so that `write` passes data to the socket immediately.

    uvloop writes immediately only above its buffer limit. Below it, uvloop first runs all callbacks
    that are ready, and one of them may be a sync of the log.
    """
    # uvloop's transports do not inherit from asyncio's classes.
    stream = cast("asyncio.Transport", transport)
    # A TLS transport pauses its protocol as soon as the buffer *reaches* the limit. With a limit of
    # 0 it would pause after every write, until the peer's next frame arrives.
    is_tls = stream.get_extra_info("sslcontext") is not None
    stream.set_write_buffer_limits(high=1 if is_tls else 0)
    return stream
