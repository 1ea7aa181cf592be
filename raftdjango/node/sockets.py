"""The socket setup that the worker socket and the streams to peers share."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

if TYPE_CHECKING:
    import asyncio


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
