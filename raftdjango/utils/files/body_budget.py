"""Limits the total size of the request bodies that a web server process stores.

The server stores a body before any view has authenticated its sender, so anyone can use this space.
A plain limit would let one visitor block everybody's uploads. Instead, a visitor may hold only as
much as remains for the others. Only bytes that have arrived count, and small bodies are exempt, so
forms and API calls keep working when the budget is exhausted.

The budget also shrinks with the free disk space, which accounts for the other processes.
"""

from __future__ import annotations

import threading
from collections import Counter
from contextlib import suppress
from contextvars import ContextVar
from ipaddress import ip_network
from typing import TYPE_CHECKING, Any

from raftdjango.utils.files.temporary import (
    CHECK_INTERVAL_BYTES,
    DiskFull,
    SpooledBody,
    spare_bytes,
)
from raftdjango.utils.forks import PerProcess

if TYPE_CHECKING:
    from collections.abc import Callable

MEMORY_BYTES = 256 * 1024
"""A body of up to this size stays in memory, and does not count toward the budget."""
UPLOADS_PER_BUDGET = 20
BUDGET_BYTES_MIN = 500_000_000

body_factory: ContextVar[Callable[[], SpooledBody] | None] = ContextVar("body", default=None)
"""Creates the file for the current request's body. Only raftdjango's ASGI server sets it."""


class BodyTooLarge(Exception):
    """Raised when a body exceeds `MAX_UPLOAD_MB`. The message is meant for the visitor."""


class BodyBudget:
    """Counts the bytes that each visitor's requests have stored."""

    def __init__(self, max_upload_mb: int) -> None:
        self._max_upload_mb = max_upload_mb
        self._body_bytes_max = max_upload_mb * 1_000_000
        self.limit = max(BUDGET_BYTES_MIN, UPLOADS_PER_BUDGET * self._body_bytes_max)
        self._used: Counter[str] = Counter()
        self._lock = PerProcess(threading.Lock)

    def check_size(self, size: int) -> None:
        """Raise `BodyTooLarge` if a body is too large. A container has no proxy that does this."""
        if size > self._body_bytes_max:
            raise BodyTooLarge(f"This site accepts uploads of up to {self._max_upload_mb} MB.")

    def reserve(self, address: str, size: int, free_bytes: float) -> bool:
        """Reserve `size` more bytes for a visitor, and return whether that was possible."""
        visitor = _visitor_of(address)
        # This lets a single visitor use half of the space that was free at first.
        limit = min(self.limit, 2 * free_bytes)
        with self._lock.get():
            remaining = limit - self._used.total() - size
            if self._used[visitor] + size > remaining:
                return False
            self._used[visitor] += size
        return True

    def release(self, address: str, size: int) -> None:
        """Return reserved bytes to the budget."""
        visitor = _visitor_of(address)
        with self._lock.get():
            self._used[visitor] -= size
            if not self._used[visitor]:
                del self._used[visitor]


def _visitor_of(address: str) -> str:
    # An IPv6 client can choose any address in its /64 network.
    return str(ip_network((address, 64), strict=False)) if ":" in address else address


class BudgetedBody(SpooledBody):
    """A request body that raises `DiskFull` if it exceeds its visitor's share of the budget."""

    def __init__(self, budget: BodyBudget, address: str, content_length: str = "") -> None:
        super().__init__(MEMORY_BYTES)
        self._declared_bytes = int(content_length) if content_length.isdecimal() else 0
        self._budget = budget
        self._address = address
        self._reservations: list[int] = []
        self._reserved_bytes = 0

    def write(self, data: Any) -> int:
        """Append data to the body. Raise `BodyTooLarge` if the whole body will be too large."""
        size = self.tell() + len(data)
        self._budget.check_size(max(size, self._declared_bytes))
        if size > max(MEMORY_BYTES, self._reserved_bytes):
            self.rollover()
            self._reserve(size + CHECK_INTERVAL_BYTES - self._reserved_bytes)
        return super().write(data)

    def _reserve(self, size: int) -> None:
        free_bytes = spare_bytes(self.directory)
        if not self._budget.reserve(self._address, size, free_bytes):
            is_short = 2 * free_bytes < self._budget.limit
            remedy = "free up space" if is_short else "raise DEPLOY['MAX_UPLOAD_MB']"
            raise DiskFull(
                f"The requests from {self._address} have used their share of the space for request "
                f"bodies. Apart from reserved space, {free_bytes / 2**20:.0f} MiB are free in "
                f"{self.directory}. To allow more, {remedy}.",
                self.directory,
            )
        self._reserved_bytes += size
        self._reservations.append(size)
        # Under ASGI, a cancelled request closes the body while another thread is still writing.
        if self.closed:
            self._release()

    def close(self) -> None:
        """Delete the body, and return its space to the budget."""
        try:
            super().close()
        finally:
            self._release()

    def _release(self) -> None:
        # `pop()` is atomic, so two threads cannot release the same reservation.
        with suppress(IndexError):
            while True:
                self._budget.release(self._address, self._reservations.pop())
