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
    stream.set_write_buffer_limits(high=0)
    return stream
