"""Records which writes a piece of code has made, for `last_write()` and the middleware.

Connections report here what they propose, and with what result. Context variables carry the records
through the threads and tasks of asgiref.
"""

from __future__ import annotations

from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING

from raftdjango.client import LockedOut
from raftdjango.exceptions import ClusterUnavailable, TransactionTooLarge

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping


class Record(dict[str, int]):
    """Maps each alias to the log index of the last write inside one `recording()`."""

    def __init__(self, outer: Record | None = None) -> None:
        super().__init__()
        self.outer = outer
        self.committed = False
        """Whether a transaction was applied."""
        self.undecided: set[bytes] = set()
        """The ids of the proposals that are under way, or whose outcome is unknown."""

    @property
    def may_have_written(self) -> bool:
        """False only if it is certain that nothing was committed, and that nothing will be."""
        return self.committed or bool(self.undecided)


_record: ContextVar[Record | None] = ContextVar("raftdjango_record", default=None)
_last: ContextVar[Mapping[str, int]] = ContextVar("raftdjango_last_writes", default={})  # noqa: B039 - never changed
"""The last write of this task or thread, by alias. asgiref copies it back from awaited threads."""


@contextmanager
def recording() -> Iterator[Record]:
    """Record the writes inside, including those of threads and tasks that are started there."""
    record = Record(_record.get())
    token = _record.set(record)
    try:
        yield record
    finally:
        _record.reset(token)


@contextmanager
def unrecorded() -> Iterator[None]:
    """Keep the writes inside out of all records, because they change none of the project's data."""
    token = _record.set(None)
    try:
        yield
    finally:
        _record.reset(token)


def _records() -> Iterator[Record]:
    record = _record.get()
    while record is not None:
        yield record
        record = record.outer


@contextmanager
def proposing(proposal_id: bytes) -> Iterator[None]:
    """Mark a proposal as undecided until the code inside has learnt its outcome."""
    records = list(_records())
    for record in records:
        record.undecided.add(proposal_id)
    try:
        yield
    except (ClusterUnavailable, TransactionTooLarge, LockedOut):
        _decided(records, proposal_id)
        raise
    # After any other error, such as `CommitUncertain` or an interruption, it stays undecided.
    _decided(records, proposal_id)


def _decided(records: list[Record], proposal_id: bytes) -> None:
    for record in records:
        record.undecided.discard(proposal_id)


def note_commit() -> None:
    """Record that a transaction was applied."""
    for record in _records():
        record.committed = True


def note_write(alias: str, log_index: int) -> None:
    """Record the log index of a write-set that a connection has proposed."""
    for record in _records():
        record[alias] = max(log_index, record.get(alias, 0))
    _last.set({**_last.get(), alias: log_index})


def last_noted(alias: str) -> int:
    """Return the log index of the last write of this task or thread, or 0 if it has made none."""
    record = _record.get()
    return max(_last.get().get(alias, 0), record.get(alias, 0) if record is not None else 0)
