"""Reads the marker of a legacy write-set whose worker chose auto-increment keys without a lease.

The marker is a `ValidatedRead` of the key allocator's table, with the user's table and the first
chosen key as its key. The applier accepts the write-set if no key from there on has been leased or
used. It does not compare the allocator's row, because a lease of lower keys does no harm.
"""

from __future__ import annotations

from raftdjango.entries.commands import Operation, Table, ValidatedRead

ALLOCATOR = "raftdjango_key"
"""The system table that holds, for each table, the first key that has not been leased."""
_TABLE = Table(ALLOCATOR, ("table_name", "next_key"), (0, 1))


NO_KEYS_LEFT = "has no keys left"
"""How a verdict's message ends when a table has run out of keys.

It must not be reworded: nodes store the message, and `with_remedy` looks for this ending.
"""


def with_remedy(message: str) -> str:
    """Return a verdict's message, with advice added if it says that a table has no keys left."""
    if not message.endswith(NO_KEYS_LEFT):
        return message
    return (
        f"{message}: a row has, or had, a key next to the largest that SQLite knows. Nothing "
        "was written. Give rows keys of your own, or remove that row and lower the table's number "
        "in sqlite_sequence."
    )


def keys_chosen_by(operation: Operation) -> tuple[str, int] | None:
    """Return the table and the first key if the operation is such a marker, or else None."""
    if not isinstance(operation, ValidatedRead) or operation.table != _TABLE or operation.before:
        return None
    table, first = operation.key
    return (table, first) if isinstance(table, str) and isinstance(first, int) else None
