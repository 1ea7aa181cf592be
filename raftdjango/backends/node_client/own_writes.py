"""Records the writes made by a block of code, for `last_write()` and the middleware.

Connections report each proposal and its result to this module. The records are stored in context
variables, so they propagate across asgiref's threads and tasks.
"""

from __future__ import annotations

from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING

from raftdjango.backends.node_client import LockedOut
from raftdjango.exceptions import ClusterUnavailable, TransactionTooLarge

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping


class WriteTracker(dict[str, int]):
    """Maps each alias to the log index of the last write within a `recording()` block."""

    def __init__(self, outer: WriteTracker | None = None) -> None:
        super().__init__()
        self.outer = outer
        self.committed = False
        """Whether a transaction was applied."""
        self.undecided: set[bytes] = set()
        """The ids of the proposals that are in flight or whose outcome is unknown."""
        self.may_have_side_effects = False
        """Whether the code has tried to change something, and so may have called a service too."""

    @property
    def may_have_written(self) -> bool:
        """Whether a transaction was committed or might still be committed."""
        return self.committed or bool(self.undecided)


_current_record: ContextVar[WriteTracker | None] = ContextVar("raftdjango_record", default=None)
_last_writes: ContextVar[Mapping[str, int]] = ContextVar(
    "raftdjango_last_writes",
    default={},  # noqa: B039 - never mutated
)
"""The log index of the current task's or thread's last write, by alias.

asgiref propagates changes made in an awaited thread back to the caller.
"""


@contextmanager
def recording() -> Iterator[WriteTracker]:
    """Record all writes made in the block, including those in any threads and tasks it starts."""
    record = WriteTracker(_current_record.get())
    token = _current_record.set(record)
    try:
        yield record
    finally:
        _current_record.reset(token)


@contextmanager
def unrecorded() -> Iterator[None]:
    """Suspend recording within the block. Use this for writes that don't change project data."""
    token = _current_record.set(None)
    try:
        yield
    finally:
        _current_record.reset(token)


def _active_records() -> Iterator[WriteTracker]:
    record = _current_record.get()
    while record is not None:
        yield record
        record = record.outer


@contextmanager
def proposing(proposal_id: bytes) -> Iterator[None]:
    """Mark a proposal as undecided until the block has determined its outcome."""
    records = list(_active_records())
    for record in records:
        record.undecided.add(proposal_id)
    try:
        yield
    except (ClusterUnavailable, TransactionTooLarge, LockedOut):
        _mark_decided(records, proposal_id)
        raise
    # Any other exception, such as `CommitUncertain` or an interrupt, leaves the proposal undecided.
    _mark_decided(records, proposal_id)


def _mark_decided(records: list[WriteTracker], proposal_id: bytes) -> None:
    for record in records:
        record.undecided.discard(proposal_id)


def record_commit() -> None:
    """Record that a transaction was applied."""
    for record in _active_records():
        record.committed = True


def record_possible_side_effect() -> None:
    """Record that the running code may have done something that a rollback cannot undo."""
    for record in _active_records():
        record.may_have_side_effects = True


def record_write(alias: str, log_index: int) -> None:
    """Record the log index of a write-set that a connection has proposed."""
    for record in _active_records():
        record[alias] = max(log_index, record.get(alias, 0))
    _last_writes.set({**_last_writes.get(), alias: log_index})


def last_write_index(alias: str) -> int:
    """Return the log index of this task's or thread's last write, or 0 if there is none."""
    record = _current_record.get()
    return max(_last_writes.get().get(alias, 0), record.get(alias, 0) if record is not None else 0)
