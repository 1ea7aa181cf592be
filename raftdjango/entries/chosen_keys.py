"""Encodes that a write-set uses automatic keys which no node has leased, and the first of them.

The encoding is a validated read of the allocator's row by a key that such a row never has.  The applier
accepts the write-set if none of these keys has been leased or used.  The row itself may have changed: a
lease of lower keys does not matter.
"""

from __future__ import annotations

from raftdjango.entries.commands import Operation, Table, ValidatedRead

ALLOCATOR = "raftdjango_key"
"""By table: the first key that was not leased yet."""
_TABLE = Table(ALLOCATOR, ("table_name", "next_key"), (0, 1))


NO_KEYS_LEFT = "has no keys left"
"""How a message of stored verdicts ends."""


def with_remedy(message: str) -> str:
    """An applier's message, and what can be done where a table has no keys left."""
    if not message.endswith(NO_KEYS_LEFT):
        return message
    return (
        f"{message}: a row has, or had, a key next to the largest that SQLite knows. Nothing was written. "
        "Give rows keys of your own, or remove that row and lower the table's number in sqlite_sequence."
    )


def keys_chosen(table: str, first: int) -> ValidatedRead:
    """Of this table, from `first` on."""
    return ValidatedRead(_TABLE, (table, first), b"")


def keys_chosen_by(operation: Operation) -> tuple[str, int] | None:
    """Table and first key; None if the operation says something else."""
    if not isinstance(operation, ValidatedRead) or operation.table != _TABLE or operation.before:
        return None
    table, first = operation.key
    return (table, first) if isinstance(table, str) and isinstance(first, int) else None
