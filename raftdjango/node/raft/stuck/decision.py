"""Reads the log ahead of the applier, to find out whether an entry was rejected."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftcore.types import EntryKind
from raftdjango.entries import MalformedCommand, Reject, decode_command
from raftdjango.node.limits import APPLY_BATCH_BYTES_MAX

if TYPE_CHECKING:
    from raftcore.storage.protocol import LogStore
    from raftcore.types import Entry
    from raftdjango.node.raft.stuck.record import Promise

REJECT_BYTES_MAX = 16 * 1024
"""No `Reject` is larger, so larger entries need not be decoded."""


class Decision:
    """Searches the committed entries after a promised one for the end of the promise."""

    def __init__(self, log: LogStore, index: int) -> None:
        self._log = log
        self._read_index = index
        self.is_made = False
        self.reason: str | None = None
        """The reason, if the decision is to reject the entry."""

    def read_on(self, promise: Promise, commit_index: int) -> None:
        """Read one more batch of the entries up to `commit_index`, which must be on disk."""
        if self.is_made or self._read_index >= commit_index:
            return
        for entry in self._log.entries(self._read_index + 1, commit_index, APPLY_BATCH_BYTES_MAX):
            self._read_index = entry.index
            if (reject := _valid_reject(entry)) and reject.index == promise.index:
                self.reason = reject.reason
            if self.reason is not None or entry.time_ms > promise.until_ms:
                self.is_made = True
                return


def rejections_in(log: LogStore, after: int) -> dict[int, str]:
    """Return the reason of each entry that the log rejects after this index, by the entry's index."""
    found: dict[int, str] = {}
    while after < log.last_index:
        entries = log.entries(after + 1, log.last_index, APPLY_BATCH_BYTES_MAX)
        for reject in filter(None, map(_valid_reject, entries)):
            found.setdefault(reject.index, reject.reason)
        after = entries[-1].index
    return found


def _valid_reject(entry: Entry) -> Reject | None:
    """Return the entry's command if that is a `Reject` which has not expired."""
    if entry.kind is not EntryKind.COMMAND or len(entry.data) > REJECT_BYTES_MAX:
        return None
    try:
        command = decode_command(entry.data)
    except MalformedCommand:
        return None
    if isinstance(command.body, Reject) and entry.time_ms <= command.expires_at_ms:
        return command.body
    return None
