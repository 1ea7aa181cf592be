"""Finds the rows that would return with the name of someone else's file outside the databases.

A row stores only the name of its file, and a later upload can take that name. The log knows nothing
about the files on a disk or in a bucket, so their modification time has to tell.
"""

from __future__ import annotations

from itertools import product
from typing import TYPE_CHECKING, Any

from django.core.files.storage import FileSystemStorage
from django.utils.translation import gettext

from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.missing_rows.files import modification_time_ms
from raftdjango.ops.undo.references import file_fields
from raftdjango.ops.undo.rows import Conflict, Reason
from raftdjango.storage.backend import bucket_of

if TYPE_CHECKING:
    from raftdjango.ops.undo.store import Store


class OutsideFiles:
    """The files in all storages other than `ReplicatedStorage`."""

    def __init__(self) -> None:
        self._remote_times: dict[tuple[object, str], int | None] = {}
        """Each remote file is looked up once, because a plan is made again under the write lock."""

    def leave_replaced(self, store: Store, since_ms: int) -> None:
        """Record a conflict for each row whose earlier file has been written since a time."""
        for (alias, table), (field_table, field) in product(store.tables(), file_fields()):
            if table != field_table or bucket_of(field.storage):
                continue
            for number, row, *_ in store.items(alias, table):
                name = (row.before or {}).get(field.column)
                is_own_file = isinstance(name, str) and name not in ("", field.default)
                if is_own_file and (self.time_ms(field, str(name)) or 0) > since_ms:
                    store.leave(number, Conflict(row.id, Reason.FILE_REPLACED, (field.column,)))

    def time_ms(self, field: Any, name: str) -> int | None:
        """Return a file's modification time, None if it is missing, or 0 if the time is unknown."""
        if isinstance(field.storage, FileSystemStorage):
            return modification_time_ms(field.storage, name)
        if (field, name) not in self._remote_times:
            self._remote_times[field, name] = _ask_storage(field, name)
        return self._remote_times[field, name]


def _ask_storage(field: Any, name: str) -> int | None:
    try:
        if not field.storage.exists(name):
            return None
        return int(field.storage.get_modified_time(name).timestamp() * 1000)
    except NotImplementedError:
        return 0
    except Exception as error:  # Each storage has its own exceptions.
        raise OperationAborted(
            gettext(
                "The storage of %(field)s could not tell whether a file has been replaced: "
                "%(error)s. Run the undo again when the storage is available."
            )
            % {"field": field, "error": error}
        ) from error
