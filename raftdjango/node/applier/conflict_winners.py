"""Searches this node's recently applied entries for the entry that caused a conflict.

The winning entry is only used as a hint in the error message and is not part of the apply result.
The search fails if that entry is too old or was applied before the node restarted. The cached
entries are decoded only when a conflict occurs.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING

from raftdjango.formats.entries import (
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
    from raftdjango.formats.entries import ApplyResult, Operation, Row

ENTRIES_MAX = 256
ENTRY_BYTES_MAX = 16 * 1024
"""Maximum size of a cached entry."""


class ConflictWinners:
    """A cache of recently applied entries.

    `record()` and `find()` may be called from different threads.
    """

    def __init__(self) -> None:
        self._entries: deque[tuple[int, bytes]] = deque(maxlen=ENTRIES_MAX)

    def record(self, index: int, command: bytes, result: ApplyResult | None) -> None:
        """Cache an entry if it was applied successfully and is small enough."""
        if (
            result is not None
            and result.kind is ApplyResultKind.APPLIED
            and len(command) <= ENTRY_BYTES_MAX
        ):
            self._entries.append((index, command))

    def find(self, index: int, result: ApplyResult) -> int:
        """Return the index of the last entry before `index` that changed the conflicting row.

        Return 0 if no such entry is cached.
        """
        if result.kind is not ApplyResultKind.CONFLICT or not result.key:
            # The key in a constraint conflict identifies the losing transaction's own row, which
            # does not help to find the winning entry.
            return 0
        for earlier_index, command in reversed(tuple(self._entries)):
            if earlier_index < index and _changes_row(command, result.table, result.key):
                return earlier_index
        return 0


def _changes_row(command: bytes, table: str, key: Row) -> bool:
    body = decode_command(command).body
    return isinstance(body, WriteSet) and any(
        operation.table.name == table and key in _changed_keys(operation)
        for operation in body.operations
        if isinstance(operation, Insert | Update | Delete | BlindUpdate | BlindDelete)
    )


def _changed_keys(operation: Operation) -> tuple[Row, ...]:
    if isinstance(operation, Insert):
        return (operation.table.key_of(operation.row),)
    if isinstance(operation, BlindUpdate | BlindDelete):
        return operation.keys
    if isinstance(operation, Update) and not operation.changes:
        return ()  # An update without changes only validates the row.
    return (operation.key,) if isinstance(operation, Update | Delete) else ()
