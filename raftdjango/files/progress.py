"""How long work on a file says how far it is."""

from __future__ import annotations

from collections.abc import Callable

Progress = Callable[[int, int], None]
"""Gets how much is done, and how much there is in all. It may raise to cancel the work."""


def no_progress(done: int, total: int) -> None:
    """Ignore a report of progress."""
