"""Finds the entry that caused a conflict, among the entries that this node applied recently.

The result is only a hint in the error message, and no part of the verdict. After a restart, or for
a late conflict, the node does not know. Entries are decoded only when there is a conflict.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING

from raftdjango.entries import (
    ApplyResultKind,
    BlindDelete,
    BlindUpdate,
    Delete,
    Insert,
    Update,
    WriteSet,
    decode_command,
)

if TYPE_CHECKING:
    from raftdjango.entries import ApplyResult, Operation, Row

ENTRIES_MAX = 256
BYTES_MAX = 16 * 1024
"""The size of the largest entry that is remembered."""


class ConflictWinners:
    """The most recently applied entries. `note()` and `find()` may run in different threads."""

    def __init__(self) -> None:
        self._entries: deque[tuple[int, bytes]] = deque(maxlen=ENTRIES_MAX)

    def note(self, index: int, command: bytes, verdict: ApplyResult | None) -> None:
        """Remember an entry, if it was applied and is small enough."""
        if (
            verdict is not None
            and verdict.kind is ApplyResultKind.APPLIED
            and len(command) <= BYTES_MAX
        ):
            self._entries.append((index, command))

    def find(self, index: int, verdict: ApplyResult) -> int:
        """Return the last log index before `index` at which the verdict's row changed, or 0."""
        if verdict.kind is not ApplyResultKind.CONFLICT or not verdict.key:
            return 0  # A constraint's verdict names the loser's own row.
        for earlier_index, command in reversed(tuple(self._entries)):
            if earlier_index < index and _changes_row(command, verdict.table, verdict.key):
                return earlier_index
        return 0


def _changes_row(command: bytes, table: str, key: Row) -> bool:
    body = decode_command(command).body
    return isinstance(body, WriteSet) and any(
        each.table.name == table and key in _changed_keys(each)
        for each in body.operations
        if isinstance(each, Insert | Update | Delete | BlindUpdate | BlindDelete)
    )


def _changed_keys(operation: Operation) -> tuple[Row, ...]:
    if isinstance(operation, Insert):
        return (operation.table.key_of(operation.row),)
    if isinstance(operation, BlindUpdate | BlindDelete):
        return operation.keys
    if isinstance(operation, Update) and not operation.changes:
        return ()  # An update without changes only checks the row.
    return (operation.key,) if isinstance(operation, Update | Delete) else ()
