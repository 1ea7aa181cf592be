"""Throttles for Django REST framework that count concurrent requests exactly.

REST framework reads a client's request history, and later overwrites it. Requests that arrive in
between are forgotten, and a replicated write makes that interval much longer than it is with Redis.
These classes check the limit again while they update the history atomically. The keys and values
are the same as REST framework's, and a client that is already over its limit causes no write.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from rest_framework import throttling

__all__ = ["AnonRateThrottle", "ScopedRateThrottle", "SimpleRateThrottle", "UserRateThrottle"]


class SimpleRateThrottle(throttling.SimpleRateThrottle):
    """The base class for exact throttles. With another backend, it behaves like its parent."""

    if TYPE_CHECKING:
        num_requests: int
        duration: int

    def throttle_success(self) -> bool:
        """Count the request, or reject it if concurrent requests have used up the limit."""
        update = getattr(self.cache, "_update_atomically", None)
        if update is None:
            return super().throttle_success()
        is_allowed = False

        def count(history: list[float] | None) -> list[float] | None:
            nonlocal is_allowed
            is_allowed = self._admit(history or [])
            return self.history if is_allowed else None

        update(self.key, count, self.duration)
        return is_allowed or self.throttle_failure()

    def _admit(self, times: list[float]) -> bool:
        """Set the history to the recent `times`, and add this request if the limit allows it."""
        self.now = self.timer()
        self.history = self._recent(times)
        if len(self.history) >= self.num_requests:
            return False
        self.history.insert(0, self.now)
        return True

    def _recent(self, times: list[float]) -> list[float]:
        return sorted((time for time in times if time > self.now - self.duration), reverse=True)


class AnonRateThrottle(SimpleRateThrottle, throttling.AnonRateThrottle):
    """Limits the requests of anonymous clients, by IP address."""


class UserRateThrottle(SimpleRateThrottle, throttling.UserRateThrottle):
    """Limits the requests of each user, or of each IP address if the client is anonymous."""


class ScopedRateThrottle(SimpleRateThrottle, throttling.ScopedRateThrottle):
    """Limits each client's requests to the views that share a `throttle_scope`."""
