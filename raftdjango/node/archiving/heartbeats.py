"""Decide which entries may wait before they are archived, so that an idle site uploads little.

A *heartbeat entry* only shows that a process is still running. For example, the holder of a named
lock renews its lease. No restore needs the latest of these entries, because it cannot
bring the process back. They therefore wait for the next other entry, or for the end of the current
five-minute period of cluster time. They are never omitted.

The decision depends on the entry's operations, and not on its sender. A transaction that renews a
lease and also changes anything else is archived at once, as is every entry that is not recognized.
All nodes have the same entries and periods, so a standby node knows what the writer is deferring.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftcore.types import EntryKind
from raftdjango.formats.entries import (
    ChangeWhere,
    Delete,
    Insert,
    KeyLease,
    MalformedCommand,
    Statement,
    Update,
    WriteSet,
    decode_command,
)
from raftdjango.node.archiving.applied import FeedGap, read_log

if TYPE_CHECKING:
    from raftcore.storage.protocol import LogReader
    from raftdjango.formats.entries import Operation

PERIOD_MS = 5 * 60_000
SEARCH_BYTES_MAX = 64 * 1024
"""How much of the log a search may read, since it blocks the event loop. The rest counts as due."""

LEASE_COLUMNS = {
    "raft_lock_place": {"renewed_ms"},
    "raft_named_lock": {"last_token"},
    "raft_worker_lease": {"renewals", "missed"},
}
"""The columns that a renewal changes, for named locks and for Celery workers that hold tasks.

A standby scheduler increases `last_token` to ask for a renewal. A process that takes a token also
inserts a slot, so its entry is archived at once.
"""
NOTICE_TABLE = "raft_notice"
WORKER_HEARTBEAT = {"exchange": "celeryev", "routing_key": "worker.heartbeat"}
"""The notice that each Celery worker posts every two seconds while events are enabled."""


class DueEntries:
    """Tracks the last applied entry that may not wait."""

    def __init__(self, log: LogReader) -> None:
        self._log = log
        self.last_index = 0
        """Index of the last entry that was due at the latest `update()`."""
        self.examined_index = 0
        """The entries after `last_index`, up to this index, may wait."""
        self._period = 0

    def update(self, applied_index: int, cluster_ms: int) -> None:
        """Examine the newly applied entries. Only the event loop may call this method."""
        period = cluster_ms // PERIOD_MS
        if period != self._period:
            self._period = period
            self.examined_index = self.last_index
        # In this order, a concurrent `find_last()` cannot skip an entry that is due.
        self.last_index = self.find_last(applied_index)
        self.examined_index = applied_index

    def find_last(self, applied_index: int) -> int:
        """Return the index of the last entry that is due. Any thread may call this method."""
        for index in range(applied_index, self.examined_index, -1):
            if not self._may_wait(index):
                return index
        return self.last_index

    def _may_wait(self, index: int) -> bool:
        if self._log.bytes_after(index - 1) > SEARCH_BYTES_MAX:
            return False
        try:
            (entry,) = read_log(self._log, after=index - 1, last=index, bytes_max=1)
        except FeedGap:
            return False
        return (
            entry.kind is EntryKind.COMMAND
            and entry.time_ms // PERIOD_MS >= self._period
            and is_heartbeat(entry.data)
        )


def is_heartbeat(command: bytes) -> bool:
    """Return whether an encoded command does nothing but show that a process is running."""
    try:
        body = decode_command(command).body
    except MalformedCommand:
        return False
    if isinstance(body, KeyLease):
        return body.table == NOTICE_TABLE
    return isinstance(body, WriteSet) and all(map(_is_heartbeat_operation, body.operations))


def _is_heartbeat_operation(operation: Operation) -> bool:
    if isinstance(operation, Statement):
        return False
    table = operation.table
    if table.name == NOTICE_TABLE:
        return _is_worker_heartbeat(operation)
    if table.name not in LEASE_COLUMNS:
        return False
    if isinstance(operation, Update):
        positions = [position for position, _ in operation.changes]
    elif isinstance(operation, ChangeWhere) and operation.columns:
        positions = list(operation.columns)
    else:
        return False
    return {table.columns[position] for position in positions} <= LEASE_COLUMNS[table.name]


def _is_worker_heartbeat(operation: Operation) -> bool:
    if isinstance(operation, Insert):
        row = dict(zip(operation.table.columns, operation.row, strict=False))
        return WORKER_HEARTBEAT.items() <= row.items()
    # The transaction that posts a notice also deletes the expired notices.
    return isinstance(operation, Delete)
