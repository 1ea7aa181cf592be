"""Repeats an attempt until a deadline."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator


def polling(seconds: float, interval_s: float = 0.1) -> Iterator[None]:
    """Yield immediately, and then every `interval_s` seconds until `seconds` have elapsed."""
    deadline = time.monotonic() + seconds
    yield
    while time.monotonic() < deadline:
        time.sleep(interval_s)
        yield
