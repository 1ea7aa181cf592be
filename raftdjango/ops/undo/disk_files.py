"""Finds the rows that would return with the name of someone else's file in a `FileSystemStorage`.

A row stores only the name of its file. Once the file has been deleted, a later upload can take that
name. The log knows nothing about such files, so their modification time has to tell.
"""

from __future__ import annotations

from itertools import product
from typing import TYPE_CHECKING, Any

from django.core.files.storage import FileSystemStorage

from raftdjango.ops.missing_rows.files import modification_time_ms
from raftdjango.ops.undo.references import file_fields
from raftdjango.ops.undo.rows import Conflict, Reason

if TYPE_CHECKING:
    from raftdjango.ops.undo.store import Store


def leave_replaced_files(store: Store, since_ms: int) -> None:
    """Record a conflict for each row whose earlier file has been written since a time."""
    for (alias, table), (field_table, field) in product(store.tables(), file_fields()):
        if table == field_table and isinstance(field.storage, FileSystemStorage):
            for number, row, *_ in store.items(alias, table):
                if row.before and _is_replaced(field, row.before.get(field.column), since_ms):
                    store.leave(number, Conflict(row.id, Reason.FILE_REPLACED, (field.column,)))


def _is_replaced(field: Any, name: object, since_ms: int) -> bool:
    if not isinstance(name, str) or name in ("", field.default):
        return False
    return (modification_time_ms(field.storage, name) or 0) > since_ms
