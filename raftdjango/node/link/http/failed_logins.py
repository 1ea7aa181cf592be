"""Rate-limits failed logins per client to prevent brute-force attacks on passwords and tokens."""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

logger = logging.getLogger("raftdjango.api")

FAILURES_MAX = 10
"""Maximum number of failed logins from one IP address within `WINDOW_S`."""
WINDOW_S = 60.0
RECORDED_FAILURES_MAX = 10_000


class FailedLogins:
    """A thread-safe record of the recent failed logins on one node."""

    def __init__(self, now: Callable[[], float] = time.monotonic) -> None:
        self._now = now
        self._lock = threading.Lock()
        self._recent_failures: deque[tuple[str, float]] = deque(maxlen=RECORDED_FAILURES_MAX)

    def wait_s(self, client: str) -> float:
        """Return the number of seconds for which the client is still locked out, or 0."""
        with self._lock:
            times = [failed_at for address, failed_at in self._recent_failures if address == client]
        if len(times) < FAILURES_MAX:
            return 0.0
        return max(0.0, times[-FAILURES_MAX] + WINDOW_S - self._now())

    def add(self, client: str, description: str) -> None:
        """Record and log a failed login. `description` must not include the password or token."""
        with self._lock:
            self._recent_failures.append((client, self._now()))
        if wait_s := self.wait_s(client):
            logger.warning(
                "%s sent %s. Logins from this address are blocked for %.0f s.",
                client,
                description,
                wait_s,
            )
        else:
            logger.warning("%s sent %s.", client, description)
