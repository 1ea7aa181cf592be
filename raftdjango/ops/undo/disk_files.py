"""Finds the rows that would return with the name of someone else's file in a `FileSystemStorage`.

A row stores only the name of its file. Once the file has been deleted, a later upload can take that
name. The log knows nothing about such files, so their modification time has to tell.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from django.core.files.storage import FileSystemStorage

from raftdjango.ops.missing_rows.files import modification_time_ms
from raftdjango.ops.undo.references import file_fields
from raftdjango.ops.undo.rows import Conflict, Reason

if TYPE_CHECKING:
    from raftdjango.ops.undo.store import Store


def leave_replaced_files(store: Store, since_ms: int) -> None:
    """Record a conflict for each row whose earlier file has been written since a time."""
    fields = [item for item in file_fields() if isinstance(item[1].storage, FileSystemStorage)]
    for alias, table in store.tables():
        for field in (field for name, field in fields if name == table):
            for number, row, _ in store.items(alias, table):
                name = (row.before or {}).get(field.column)
                if not isinstance(name, str) or name in ("", field.default):
                    continue
                if (modification_time_ms(field.storage, name) or 0) > since_ms:
                    store.leave(number, Conflict(row.id, Reason.FILE_REPLACED, (field.column,)))
