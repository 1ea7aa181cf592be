"""Reads the log ahead of the applier to determine whether an entry was rejected."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftcore.types import EntryKind
from raftdjango.formats.entries import MalformedCommand, Reject, decode_command
from raftdjango.node.limits import APPLY_BATCH_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftcore.storage.protocol import LogStore
    from raftcore.types import Entry
    from raftdjango.node.raft.stuck.record import Promise

REJECT_BYTES_MAX = 16 * 1024
"""Upper bound on the size of a `Reject` entry. Larger entries are skipped without decoding."""


class Decision:
    """Searches the committed log past a stuck entry until a `Reject` or the promise's expiry."""

    def __init__(self, log: LogStore, index: int) -> None:
        self._log = log
        self._read_index = index
        self.is_made = False
        self.reason: str | None = None
        """The reason for the rejection, or None if the entry has not been rejected."""

    def read_next_batch(self, promise: Promise, commit_index: int) -> None:
        """Scan the next batch of entries. All entries up to `commit_index` must be on disk."""
        if self.is_made or self._read_index >= commit_index:
            return
        for entry in self._log.entries(self._read_index + 1, commit_index, APPLY_BATCH_BYTES_MAX):
            self._read_index = entry.index
            reject = _valid_reject(entry)
            if reject is not None and reject.index == promise.index:
                self.reason = reject.reason
            if self.reason is not None or entry.time_ms > promise.until_ms:
                self.is_made = True
                return


def rejections_in(log: LogStore, after: int) -> dict[int, str]:
    """Scan the log after an index, and return a mapping from rejected indexes to their reasons."""
    reason_by_index: dict[int, str] = {}
    while after < log.last_index:
        entries = log.entries(after + 1, log.last_index, APPLY_BATCH_BYTES_MAX)
        reason_by_index = rejections_among(entries) | reason_by_index
        after = entries[-1].index
    return reason_by_index


def rejections_among(entries: Iterable[Entry]) -> dict[int, str]:
    """Return the reason for each index that these entries reject. The first reason counts."""
    reason_by_index: dict[int, str] = {}
    for entry in entries:
        reject = _valid_reject(entry)
        if reject is not None:
            reason_by_index.setdefault(reject.index, reject.reason)
    return reason_by_index


def _valid_reject(entry: Entry) -> Reject | None:
    """Return the entry's command if it is an unexpired `Reject`, or None otherwise."""
    if entry.kind is not EntryKind.COMMAND or len(entry.data) > REJECT_BYTES_MAX:
        return None
    try:
        command = decode_command(entry.data)
    except MalformedCommand:
        return None
    if isinstance(command.body, Reject) and entry.time_ms <= command.expires_at_ms:
        return command.body
    return None
