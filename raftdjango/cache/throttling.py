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
        try_update = getattr(self.cache, "_try_update", None)
        if try_update is None:
            return super().throttle_success()
        is_allowed = True  # Like REST framework's throttles, don't reject requests in an outage.

        def count(history: list[float] | None) -> list[float] | None:
            nonlocal is_allowed
            self.now = self.timer()
            self.history = [time for time in history or () if time > self.now - self.duration]
            is_allowed = len(self.history) < self.num_requests
            if not is_allowed:
                return None
            self.history.insert(0, self.now)
            return self.history

        try_update(self.key, count, self.duration)
        return is_allowed or self.throttle_failure()


class AnonRateThrottle(SimpleRateThrottle, throttling.AnonRateThrottle):
    """Limits the requests of anonymous clients, by IP address."""


class UserRateThrottle(SimpleRateThrottle, throttling.UserRateThrottle):
    """Limits the requests of each user, or of each IP address if the client is anonymous."""


class ScopedRateThrottle(SimpleRateThrottle, throttling.ScopedRateThrottle):
    """Limits each client's requests to the views that share a `throttle_scope`."""
