"""How long work on a file says how far it is."""

from __future__ import annotations

from collections.abc import Callable

Progress = Callable[[int, int], None]
"""Gets how much is done, and how much there is in all. It may raise to cancel the work."""


def no_progress(done: int, total: int) -> None:
    """Ignore a report of progress."""


def copying_and_checking(progress: Progress) -> tuple[Progress, Progress]:
    """Divide a step between making a copy and checking it, which takes about twice as long."""
    return (
        lambda done, total: progress(done, 3 * total),
        lambda done, total: progress(total + 2 * done, 3 * total),
    )
