"""Counts the wrong passwords and tokens of each client, so that nobody can try many."""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

logger = logging.getLogger("raftdjango.api")

WRONG_MAX = 10
"""How many wrong logins one IP address may send within `WINDOW_S`."""
WINDOW_S = 60.0
REMEMBERED_MAX = 10_000


class FailedLogins:
    """The recent wrong logins at one node. Several threads may use it."""

    def __init__(self, now: Callable[[], float] = time.monotonic) -> None:
        self._now = now
        self._lock = threading.Lock()
        self._recent: deque[tuple[str, float]] = deque(maxlen=REMEMBERED_MAX)

    def wait_s(self, client: str) -> float:
        """Return for how long this client's logins are still refused unchecked, or 0."""
        with self._lock:
            times = [at for each, at in self._recent if each == client][-WRONG_MAX:]
        return max(0.0, times[0] + WINDOW_S - self._now()) if len(times) == WRONG_MAX else 0.0

    def add(self, client: str, what: str) -> None:
        """Count and log a wrong login. `what` describes it, and must not contain its secret."""
        with self._lock:
            self._recent.append((client, self._now()))
        wait_s = self.wait_s(client)
        then = f" Its logins are refused for {wait_s:.0f} s." if wait_s else ""
        logger.warning("%s sent %s.%s", client, what, then)
