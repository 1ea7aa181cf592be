"""Lets another thread pause the applier while the members decide whether to reject an entry."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING

from raftdjango.formats.entries import (
    ApplyResult,
    ApplyResultKind,
    Command,
    WriteSet,
    encode_command,
    entry_pb2,
)
from raftdjango.formats.system_tables.errors import EnvironmentFault
from raftdjango.node.applier.log_entries import LogEntry

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence


class Halted(EnvironmentFault):
    """The applier has reached an entry that this node has promised not to apply."""


class ApplyGate:
    """A barrier that the applier checks before each entry and COMMIT. Any thread may close it."""

    def __init__(
        self,
        rejected: Mapping[int, str] | None = None,
        on_entry: Callable[[int], None] = lambda index: None,
    ) -> None:
        """Create an open gate.

        `rejected` maps the log index of each rejected entry to the reason for its rejection.
        `on_entry(index)` is called before an entry is executed and may raise an exception to stop
        the applier.
        """
        self._results_by_rejected_index: dict[int, ApplyResult] = {}
        for index, reason in (rejected or {}).items():
            self.reject(index, reason)
        self._on_entry = on_entry
        self._lock = threading.Lock()
        self._closed_from_index: int | None = None
        self.passed_index = 0
        """Index of the last entry that may have been committed.

        The applier has started to commit this entry and has not reported a rollback.
        """

    def reject(self, index: int, reason: str) -> None:
        """Mark an entry as rejected. The entry must not have been passed to the applier yet."""
        self._results_by_rejected_index[index] = ApplyResult(
            ApplyResultKind.OPERATIONAL_ERROR, message=reason
        )

    def close(self, index: int) -> bool:
        """Prevent the entry at `index` and all later entries from being committed.

        Return False if the entry's COMMIT has already started.
        """
        with self._lock:
            if index <= self.passed_index:
                return False
            if self._closed_from_index is None or index < self._closed_from_index:
                self._closed_from_index = index
            return True

    def close_now(self) -> None:
        """Prevent any further COMMIT from starting."""
        with self._lock:
            self._closed_from_index = 0

    def strip_rejected(self, entries: Sequence[LogEntry]) -> Sequence[LogEntry]:
        """Return the entries, with each rejected entry replaced by an empty write-set.

        This is necessary because a rejected entry may be impossible to decode.
        """
        if not self._results_by_rejected_index:
            return entries
        return [
            _with_empty_write_set(entry)
            if entry.index in self._results_by_rejected_index
            else entry
            for entry in entries
        ]

    def before_entry(self, index: int) -> ApplyResult | None:
        """Return the apply result if the entry is rejected, or None if it should be executed."""
        self._check_open(index)
        if (result := self._results_by_rejected_index.get(index)) is None:
            self._on_entry(index)
        return result

    def before_commit(self, last_index: int) -> None:
        """Raise `Halted` unless the entries up to `last_index` may be committed."""
        with self._lock:
            self._check_open(last_index)
            self.passed_index = last_index

    def rolled_back(self, applied_index: int) -> None:
        """Record that the entries after `applied_index` were rolled back."""
        with self._lock:
            self.passed_index = applied_index

    def _check_open(self, index: int) -> None:
        if self._closed_from_index is not None and index >= self._closed_from_index:
            raise Halted(
                "The applier is paused while the members decide whether to reject an entry."
            )


def _with_empty_write_set(entry: LogEntry) -> LogEntry:
    """Return a copy of the entry with the same proposal id and an empty write-set."""
    if entry.command is None:
        return entry
    message = entry_pb2.Command.FromString(entry.command)
    command = Command(message.proposal_id, message.expires_at_ms, WriteSet(0, ()))
    return LogEntry(entry.index, entry.term, entry.time_ms, encode_command(command))
