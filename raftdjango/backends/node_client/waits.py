"""Tells the web server when the current request is waiting for the cluster.

The server uses this to run other views in the meantime, and to notice overload (see
`middleware/admission/gate.py`). Outside a request, the notifications have no effect.
"""

from __future__ import annotations

import os
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar


class WaitObserver:
    """Receives the notifications about one request. This base class ignores them."""

    def waiting(self, alias: str) -> AbstractContextManager[None]:
        """Return a context manager that surrounds a wait for a lock, a commit or current data."""
        return nullcontext()

    def on_progress(self, expected_wait_s: float) -> None:
        """Record that other writes have been committed, and how long a new one would wait."""

    def on_granted(self) -> None:
        """Record that the current wait is about to end with a write lock."""

    def on_released(self) -> None:
        """Record that the request has released a write lock."""

    def take_queued_s(self) -> float:
        """Return how long the request waited for its view to start. Later calls return 0."""
        return 0.0


NO_OBSERVER = WaitObserver()
current_observer: ContextVar[WaitObserver] = ContextVar("raftdjango_waits", default=NO_OBSERVER)


def waiting(alias: str) -> AbstractContextManager[None]:
    """Mark a block in which the current request waits for the cluster of a database."""
    return current_observer.get().waiting(alias)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=lambda: current_observer.set(NO_OBSERVER))
