"""Support for legacy write-sets whose auto-increment keys were chosen without a key lease.

Such a write-set contains a marker: a `ValidatedRead` of the key allocator's table. The marker's key
consists of the name of the project's table and the first chosen key. The applier accepts the
write-set if neither that key nor any higher key has been leased or used. The allocator's row is not
checked for changes, because a lease of lower keys is harmless.
"""

from __future__ import annotations

from raftdjango.formats.entries.commands import Operation, Table, ValidatedRead

ALLOCATOR = "raftdjango_key"
"""The system table that stores the first unleased key of each table."""
_ALLOCATOR_TABLE = Table(ALLOCATOR, ("table_name", "next_key"), (0, 1))


NO_KEYS_LEFT = "has no keys left"
"""The suffix of the apply result's message when a table has run out of keys.

Do not reword this text. Nodes store the message in a replicated table, and `with_advice()` matches
on the suffix.
"""


def with_advice(message: str) -> str:
    """Return an apply result's message, adding advice if a table has run out of keys."""
    if not message.endswith(NO_KEYS_LEFT):
        return message
    return (
        f"{message}. The table contains, or once contained, a row whose primary key is close to "
        "SQLite's maximum. Nothing was written. Assign primary keys explicitly, or delete that "
        "row and lower the table's value in sqlite_sequence."
    )


def keys_chosen_by(operation: Operation) -> tuple[str, int] | None:
    """Return the table and first key of a chosen-keys marker, or None for other operations."""
    if (
        not isinstance(operation, ValidatedRead)
        or operation.table != _ALLOCATOR_TABLE
        or operation.before
    ):
        return None
    table, first_key = operation.key
    return (table, first_key) if isinstance(table, str) and isinstance(first_key, int) else None
