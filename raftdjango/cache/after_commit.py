"""Records a writer's position again after its open transactions have committed.

Code often invalidates a key inside the transaction that changes the data, for example in a
`post_save` handler. The position that it records then precedes its own commit. With any cache, a
visitor can refill the key before that commit. Without a second mark, a visitor on a slow machine
could do so for as long as that machine lags.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from django.db import connections

from raftdjango.backends.sqlite3.replication import replication_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable


class _PendingMarks:
    """The buckets that one cache has written during a transaction on another database."""

    def __init__(self, alias: str, record: Callable[[set[int]], None]) -> None:
        self.record = record
        self.buckets: set[int] = set()
        self._replication = replication_of(connections[alias])
        self._last_index = self._replication.last_index

    def record_if_written(self) -> None:
        if self._replication.last_index != self._last_index:
            self.record(self.buckets)


def mark_after_commit(
    aliases: Iterable[str], buckets: set[int], record: Callable[[set[int]], None]
) -> None:
    """Call `record` once after each open transaction on these databases has committed a write."""
    for alias in aliases:
        if buckets and connections[alias].in_atomic_block:
            _pending_marks(alias, record).buckets.update(buckets)


def _pending_marks(alias: str, record: Callable[[set[int]], None]) -> _PendingMarks:
    connection = connections[alias]
    for _, callback, *_ in connection.run_on_commit:
        pending = getattr(callback, "__self__", None)
        if isinstance(pending, _PendingMarks) and pending.record == record:
            return pending
    pending = _PendingMarks(alias, record)
    connection.on_commit(pending.record_if_written, robust=True)
    return pending
