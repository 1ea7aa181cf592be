"""Caches DNS lookups to tolerate slow name servers and to avoid flooding them with queries."""

from __future__ import annotations

import asyncio
import socket
from typing import Any

REFRESH_INTERVAL_S = 2.0
"""Minimum interval between lookups of a host name. Connection attempts are far more frequent."""


class HostLookup:
    """The cached IP addresses of one host. Use it only on the event loop.

    Only the first connection waits for the system resolver, which takes five seconds if the first
    name server does not respond. Later connections use the cached result while it is refreshed in
    the background, so they succeed even if all name servers are down.
    """

    def __init__(self, host: str, port: int) -> None:
        self._host = host
        self._port = port
        self._addresses: list[Any] = []
        self._error: OSError | None = None
        self._task: asyncio.Task[None] | None = None
        self._refresh_at = float("-inf")

    async def addresses(self) -> list[Any]:
        """Return the cached addresses, or raise the latest error if no lookup has succeeded."""
        loop = asyncio.get_running_loop()
        if self._task is None and loop.time() >= self._refresh_at:
            self._task = loop.create_task(self._resolve())
        if not self._addresses and self._task is not None:
            # Shield the lookup from cancellation, because the other lane may be waiting for it.
            await asyncio.shield(self._task)
        if not self._addresses and self._error is not None:
            raise type(self._error)(*self._error.args)
        return self._addresses

    async def _resolve(self) -> None:
        loop = asyncio.get_running_loop()
        try:
            self._addresses = await loop.getaddrinfo(
                self._host, self._port, type=socket.SOCK_STREAM
            )
        except OSError as error:
            self._error = error
        except UnicodeError as error:  # A label in the host name is empty or too long.
            self._error = socket.gaierror(socket.EAI_NONAME, str(error))
        finally:
            self._task = None
            self._refresh_at = loop.time() + REFRESH_INTERVAL_S
