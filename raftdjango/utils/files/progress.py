"""Progress callbacks for long-running file operations."""

from __future__ import annotations

from collections.abc import Callable

ProgressCallback = Callable[[int, int], None]
"""A callback that receives the completed and total amounts of work.

The callback may raise an exception to cancel the operation.
"""


def no_progress(done: int, total: int) -> None:
    """Discard a progress update."""


def split_copy_and_check_progress(
    progress: ProgressCallback,
) -> tuple[ProgressCallback, ProgressCallback]:
    """Split a progress callback into two: one for copying a file and one for checking the copy.

    Checking takes about twice as long as copying, so it accounts for two thirds of the total.
    """
    return (
        lambda done, total: progress(done, 3 * total),
        lambda done, total: progress(total + 2 * done, 3 * total),
    )
