"""The functions of `tests.support.waiting`, with longer pauses between the checks.

Most checks here start a process or send a request. Repeating them many times per second would take
processor time away from the hosts.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TypeVar

from tests.support import waiting

PAUSE_MIN_S = 0.25
PAUSE_MAX_S = 2.0

T = TypeVar("T")


def wait_until(
    condition: Callable[[], T | None], what: str, timeout_s: float = waiting.TIMEOUT_S
) -> T:
    def check() -> T | None:
        started_at = time.monotonic()
        if not (value := condition()):
            _pause_after_check(started_at)
        return value

    return waiting.wait_until(check, what, timeout_s)


def wait_while(get_problem: Callable[[], str], what: str) -> None:
    def check() -> str:
        started_at = time.monotonic()
        if problem := get_problem():
            _pause_after_check(started_at)
        return problem

    waiting.wait_while(check, what)


def _pause_after_check(started_at: float) -> None:
    """Pause for as long as the check took, so that a slow check does not occupy a processor."""
    duration_s = time.monotonic() - started_at
    time.sleep(min(max(duration_s, PAUSE_MIN_S), PAUSE_MAX_S))
