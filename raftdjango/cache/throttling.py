"""Throttles for Django REST framework that count concurrent requests exactly.

REST framework reads a client's request history, and later overwrites it. Requests that arrive in
between are forgotten, and a replicated write makes that interval much longer than it is with Redis.
These classes check the limit again while they update the history atomically. The keys and values
are the same as REST framework's, and a client that is already over its limit causes no write.

If the cluster cannot accept writes, each process counts the further requests in its own memory. An
API therefore stays readable in an outage, but a client cannot make unlimited attempts.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from django.core.cache.backends.locmem import LocMemCache
from rest_framework import throttling

from raftdjango.fileio.forks import fork_barrier

__all__ = ["AnonRateThrottle", "ScopedRateThrottle", "SimpleRateThrottle", "UserRateThrottle"]

_unsaved = LocMemCache(__name__, {"OPTIONS": {"MAX_ENTRIES": 10_000}})
"""For each key, the times of the requests that this process could not add to the shared history."""
_unsaved_lock = fork_barrier()
"""A barrier, because a child would inherit the lock inside `_unsaved` too."""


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
        saved = self.history
        is_allowed = False

        def count(history: list[float] | None) -> list[float] | None:
            nonlocal saved, is_allowed
            saved = history or []
            is_allowed = self._admit(saved)
            return self.history if is_allowed else None

        if not try_update(self.key, count, self.duration):
            is_allowed = self._count_in_memory(saved)
        return is_allowed or self.throttle_failure()

    def _admit(self, times: list[float]) -> bool:
        """Set the history to the recent `times`, and add this request if the limit allows it."""
        self.now = self.timer()
        self.history = self._recent(times)
        if len(self.history) >= self.num_requests:
            return False
        self.history.insert(0, self.now)
        return True

    def _count_in_memory(self, saved: list[float]) -> bool:
        with _unsaved_lock:
            unsaved = _unsaved.get(self.key, [])
            if is_allowed := self._admit([*unsaved, *saved]):
                _unsaved.set(self.key, [self.now, *self._recent(unsaved)], self.duration)
        return is_allowed

    def _recent(self, times: list[float]) -> list[float]:
        return sorted((time for time in times if time > self.now - self.duration), reverse=True)


class AnonRateThrottle(SimpleRateThrottle, throttling.AnonRateThrottle):
    """Limits the requests of anonymous clients, by IP address."""


class UserRateThrottle(SimpleRateThrottle, throttling.UserRateThrottle):
    """Limits the requests of each user, or of each IP address if the client is anonymous."""


class ScopedRateThrottle(SimpleRateThrottle, throttling.ScopedRateThrottle):
    """Limits each client's requests to the views that share a `throttle_scope`."""
