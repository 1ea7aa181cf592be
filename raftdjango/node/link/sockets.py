"""Socket helpers shared by the application socket and the streams between peers."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, cast

if TYPE_CHECKING:
    import socket


async def wrap_in_streams(
    connection: socket.socket, **server_tls: Any
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Return a reader and a writer for a connected socket, which the caller must close on error.

    This avoids `asyncio.open_connection(sock=...)`. If that call is canceled, uvloop before 0.24
    closes the file descriptor without updating the socket object. The socket later closes the same
    descriptor again, by which time it may belong to another connection or to a log file.
    """
    loop = asyncio.get_running_loop()
    reader = asyncio.StreamReader()
    protocol = asyncio.StreamReaderProtocol(reader)
    transport, _ = await loop.connect_accepted_socket(lambda: protocol, connection, **server_tls)
    return reader, asyncio.StreamWriter(transport, protocol, reader, loop)


def disable_write_buffering(transport: asyncio.BaseTransport) -> asyncio.Transport:
    """Configure a transport to write data to the socket immediately, and return the transport.

    uvloop writes immediately only if its buffer limit is exceeded. Otherwise, it first runs all
    pending callbacks, which may include a slow fsync of the log.
    """
    # uvloop's transports do not inherit from asyncio's classes.
    stream = cast("asyncio.Transport", transport)
    # A TLS transport pauses its protocol as soon as the buffer *reaches* the limit. With a limit of
    # 0 it would pause after every write, until the peer's next frame arrives.
    is_tls = stream.get_extra_info("sslcontext") is not None
    stream.set_write_buffer_limits(high=1 if is_tls else 0)
    return stream
