"""Reads this machine's wall clock, which can jump and can differ from other machines' clocks."""

import time


def wall_time() -> float:
    """Return the current Unix time. Use it only for reporting, never for deadlines."""
    return time.time()  # noqa: TID251
