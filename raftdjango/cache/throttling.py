"""Makes the throttles of Django REST framework count concurrent requests exactly.

REST framework reads a client's request history, and later overwrites it. Requests that arrive in
between are forgotten, and a replicated write makes that interval much longer than it is with Redis.
Importing this module replaces the overwrite with an atomic update that checks the limit again. The
keys and values stay the same, and a client that is already over its limit causes no write.

The app imports this module if the project has a `ReplicatedCache`. The classes are REST
framework's own, and can be imported from here too.
"""

from __future__ import annotations

from typing import Any

from rest_framework.throttling import (
    AnonRateThrottle,
    ScopedRateThrottle,
    SimpleRateThrottle,
    UserRateThrottle,
)

__all__ = ["AnonRateThrottle", "ScopedRateThrottle", "SimpleRateThrottle", "UserRateThrottle"]

_overwrite_history = SimpleRateThrottle.throttle_success


def _count_request(throttle: Any) -> bool:
    """Count the request, or reject it if concurrent requests have used up the limit."""
    update = getattr(throttle.cache, "_update_atomically", None)
    # If the history is already full, a subclass has decided to allow the request anyway.
    if update is None or len(throttle.history) >= throttle.num_requests:
        return _overwrite_history(throttle)
    is_allowed = False

    def count(history: list[float] | None) -> list[float] | None:
        nonlocal is_allowed
        is_allowed = _admit(throttle, history or [])
        return throttle.history if is_allowed else None

    update(throttle.key, count, throttle.duration)
    return is_allowed or throttle.throttle_failure()


def _admit(throttle: Any, times: list[float]) -> bool:
    """Set the history to the recent `times`, and add this request if the limit allows it."""
    throttle.now = throttle.timer()
    recent = (time for time in times if time > throttle.now - throttle.duration)
    throttle.history = sorted(recent, reverse=True)
    if len(throttle.history) >= throttle.num_requests:
        return False
    throttle.history.insert(0, throttle.now)
    return True


SimpleRateThrottle.throttle_success = _count_request  # type: ignore[method-assign,assignment]
