"""Lets another thread keep the applier from an entry, so that all nodes can reject that entry."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING

from raftdjango.applier.log_entries import LogEntry
from raftdjango.entries import (
    ApplyResult,
    ApplyResultKind,
    Command,
    WriteSet,
    encode_command,
    entry_pb2,
)
from raftdjango.system_tables.errors import EnvironmentFault

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence


class Halted(EnvironmentFault):
    """The applier has reached an entry that this node has promised not to apply."""


class Gate:
    """The applier asks this before each entry and each COMMIT. Any thread may close it."""

    def __init__(
        self,
        rejected: Mapping[int, str] | None = None,
        on_entry: Callable[[int], None] = lambda index: None,
    ) -> None:
        """`rejected` has the reason of each rejected entry, by its index.

        `on_entry(index)` is called before an entry is executed, and may raise to stop the applier.
        """
        self._verdicts: dict[int, ApplyResult] = {}
        for index, reason in (rejected or {}).items():
            self.reject(index, reason)
        self._on_entry = on_entry
        self._lock = threading.Lock()
        self._closed_from: int | None = None
        self.passed_index = 0
        """The last entry whose COMMIT has begun, and is not known to be rolled back."""

    def reject(self, index: int, reason: str) -> None:
        """Have an entry rejected that the applier has not been given yet."""
        self._verdicts[index] = ApplyResult(ApplyResultKind.OPERATIONAL_ERROR, message=reason)

    def close(self, index: int) -> bool:
        """Let no entry from `index` on be committed. Return False if it is too late for that."""
        with self._lock:
            if index <= self.passed_index:
                return False
            self._closed_from = (
                index if self._closed_from is None else min(index, self._closed_from)
            )
            return True

    def close_now(self) -> None:
        """Let no further COMMIT begin."""
        with self._lock:
            self._closed_from = 0

    def emptied(self, entries: Sequence[LogEntry]) -> Sequence[LogEntry]:
        """Return the entries with the rejected ones emptied, since even decoding them may fail."""
        if not self._verdicts:
            return entries
        return [_emptied(each) if each.index in self._verdicts else each for each in entries]

    def before_entry(self, index: int) -> ApplyResult | None:
        """Return the entry's verdict if it is rejected, or None if it is to be executed."""
        self._check(index)
        if (verdict := self._verdicts.get(index)) is None:
            self._on_entry(index)
        return verdict

    def before_commit(self, last_index: int) -> None:
        """Raise `Halted` unless the entries up to `last_index` may be committed."""
        with self._lock:
            self._check(last_index)
            self.passed_index = last_index

    def rolled_back(self, applied_index: int) -> None:
        """Note that no entry after `applied_index` was committed after all."""
        with self._lock:
            self.passed_index = applied_index

    def _check(self, index: int) -> None:
        if self._closed_from is not None and index >= self._closed_from:
            raise Halted("The members are deciding whether to reject an entry.")


def _emptied(entry: LogEntry) -> LogEntry:
    """Return the entry with the same proposal id, and a write-set without operations."""
    if entry.command is None:
        return entry
    message = entry_pb2.Command.FromString(entry.command)
    command = Command(message.proposal_id, message.expires_at_ms, WriteSet(0, ()))
    return LogEntry(entry.index, entry.term, entry.time_ms, encode_command(command))
