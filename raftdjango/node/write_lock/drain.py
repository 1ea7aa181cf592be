"""Lets the transactions that hold locks finish before their raftnode stops or is removed.

A transaction loses the write lock with its raftnode, and its row locks eight seconds later. If it
is in the middle of a payment, another buyer could then change its rows, and it would fail after the
charge. A draining raftnode therefore serves these transactions as usual, but tells any other
transaction that requests a lock to try again.

All databases drain together, because a transaction may need another database, such as the cache, in
order to finish.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.formats.wire.application_pb2 import LockRequest


class Drain:
    """The draining state that all groups of a raftnode share. Times are monotonic seconds."""

    def __init__(self) -> None:
        self.holder_checks: dict[str, Callable[[], bool]] = {}
        """Maps each group name to a callback that returns whether transactions hold locks there."""
        self._active_until = -math.inf

    def begin(self, until: float = math.inf) -> None:
        """Start or extend the drain."""
        self._active_until = max(self._active_until, until)

    def is_active(self, now: float) -> bool:
        """Return whether the raftnode is draining."""
        return now < self._active_until

    def rejects(self, request: LockRequest, now: float) -> bool:
        """Return whether to reject a transaction that holds no locks in the request's database."""
        return self.is_active(now) and not request.holds_other_locks

    def is_complete(self) -> bool:
        """Return whether no transaction holds locks in any database."""
        return not any(has_holders() for has_holders in self.holder_checks.values())
