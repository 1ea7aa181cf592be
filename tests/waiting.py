"""Polling for a condition, so that no test has to sleep for a guessed time."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator
from typing import TypeVar

TIMEOUT_S = 180.0
"""A timeout that only something broken reaches, however busy the machine is."""

T = TypeVar("T")


def wait_until(condition: Callable[[], T | None], what: str, timeout_s: float = TIMEOUT_S) -> T:
    """Call `condition` until it returns something true, and return that.

    After `timeout_s`, raise an `AssertionError` that says "waited ... s for `what`".
    """
    pauses = _pauses(what, time.monotonic(), timeout_s)
    while not (value := condition()):
        time.sleep(next(pauses))
    return value


async def await_until(
    condition: Callable[[], T | None], what: str, timeout_s: float = TIMEOUT_S
) -> T:
    """Do what `wait_until` does, but let the event loop run between the calls."""
    pauses = _pauses(what, time.monotonic(), timeout_s)
    while not (value := condition()):
        await asyncio.sleep(next(pauses))
    return value


def _pauses(what: str, began: float, timeout_s: float) -> Iterator[float]:
    # The pauses grow, so that a short wait ends promptly and a long one costs little CPU time.
    while (waited_s := time.monotonic() - began) <= timeout_s:
        yield min(max(waited_s / 10, 0.002), 0.02)
    raise AssertionError(f"waited {timeout_s:g} s for {what}")
