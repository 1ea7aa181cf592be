"""Resolves a peer's host name, so that neither a slow name server nor a dead peer does harm."""

from __future__ import annotations

import asyncio
import socket
from typing import Any

AGAIN_S = 2.0
"""The least time between two look-ups of a name. Connections are tried far more often."""


class HostLookup:
    """The IP addresses of one host. It is used on the event loop only.

    Only the first connection waits for the name server, for as long as the system's resolver takes:
    a silent first server costs it five seconds. Later connections use the last answer while a new
    one is fetched, so they also work while no name server does.
    """

    def __init__(self, host: str, port: int) -> None:
        self._host, self._port = host, port
        self._found: list[Any] = []
        self._error: OSError | None = None
        self._asking: asyncio.Task[None] | None = None
        self._again_at = float("-inf")

    async def addresses(self) -> list[Any]:
        """Return the results of `getaddrinfo`, or raise its error if it has never succeeded."""
        loop = asyncio.get_running_loop()
        if self._asking is None and loop.time() >= self._again_at:
            self._asking = loop.create_task(self._ask())
        if not self._found and self._asking is not None:
            await asyncio.shield(self._asking)  # The peer's other lane waits for it, too.
        if not self._found and self._error is not None:
            raise type(self._error)(*self._error.args)
        return self._found

    async def _ask(self) -> None:
        loop = asyncio.get_running_loop()
        try:
            self._found = await loop.getaddrinfo(self._host, self._port, type=socket.SOCK_STREAM)
        except OSError as error:
            self._error = error
        except UnicodeError as error:  # The name has an empty or an overlong label.
            self._error = socket.gaierror(socket.EAI_NONAME, str(error))
        finally:
            self._asking, self._again_at = None, loop.time() + AGAIN_S
