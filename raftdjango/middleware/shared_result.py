"""Lets concurrent health checks share one recent result."""

from __future__ import annotations

import math
import threading
import time
from typing import TYPE_CHECKING, Generic, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable

T = TypeVar("T")

LIFETIME_S = 0.5
"""How long a result is reused. A longer time would delay the proxy's reaction to a failure."""
STALE_S_MAX = 3.0
"""How long a result is reused while another thread is already computing the next one."""


class SharedResult(Generic[T]):
    """Calls a function in at most one thread at a time, and reuses its result."""

    _value: T

    def __init__(self, compute: Callable[[], T]) -> None:
        self._compute = compute
        self._mutex = threading.Lock()
        self._computed_at = -math.inf

    def get(self) -> T:
        """Return a recent result. This takes at most as long as one call of the function."""
        requested_at = time.monotonic()
        if self._mutex.acquire(blocking=requested_at - self._computed_at >= STALE_S_MAX):
            try:
                if requested_at - self._computed_at >= LIFETIME_S:
                    self._value = self._compute()
                    self._computed_at = time.monotonic()
            finally:
                self._mutex.release()
        return self._value
