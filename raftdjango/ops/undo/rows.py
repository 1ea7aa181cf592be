"""The types that describe the rows of an undo. All values are as SQLite stores them."""

from __future__ import annotations

from enum import StrEnum
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftdjango.formats.sql.schema import TableDefinition
    from raftdjango.ops.history.changes import ChangeId

Key = tuple[Any, ...]
Values = dict[str, Any]
"""Values by column name. Text that is not valid UTF-8 is a `RawText`."""


class RowId(NamedTuple):
    """Identifies a row. The name of its table is case-folded."""

    alias: str
    table: str
    key: Key


class Action(StrEnum):
    """What the undo does to a row. The values appear in `undo --json`."""

    RESTORE = "restore"
    """Insert a row that the change deleted."""
    REVERT = "revert"
    """Set the columns that the change altered to their earlier values."""
    REMOVE = "remove"
    """Delete a row that the change inserted."""


class Reason(StrEnum):
    """Why a row cannot be taken back. The values appear in `undo --json`."""

    CHANGED = "changed"
    """A later write changed `columns`."""
    SAVED_AGAIN = "saved_again"
    """A later write deliberately set `columns` to the values that the change gave them."""
    DELETED = "deleted"
    """A later write deleted the updated row, or changed its key."""
    KEY_TAKEN = "key_taken"
    """Another row has the key of the deleted row."""
    CONSTRAINT = "constraint"
    """The earlier values violate a constraint. SQLite's message is in `detail`."""
    PARENT_GONE = "parent_gone"
    """The row to which `columns` referred, `other`, no longer exists or has moved."""
    PARENT_REPLACED = "parent_replaced"
    """The earlier values of `columns` would now refer to a different row, `other`."""
    REFERENCED = "referenced"
    """The row `other` would lose its parent, or get a different one."""
    FILE_REPLACED = "file_replaced"
    """The earlier value of `columns` names a file in another storage that was written later."""
    TREE_CHANGED = "tree_changed"
    """A later write renumbered the nested sets of the row's tree."""
    MIGRATED = "migrated"
    """A migration has altered or written to the table that is named in `detail`."""
    UNRECORDED = "unrecorded"
    """The change wrote to the table as plain SQL, so its rows are unknown. The key is empty."""
    DEPENDS = "depends"
    """The row can only be taken back together with `other`, which has a conflict."""
    NOT_SELECTED = "not_selected"
    """The row can only be taken back together with `other`, whose model was not selected."""


class Conflict(NamedTuple):
    """A row that the undo has to leave as it is."""

    row: RowId
    reason: Reason
    columns: tuple[str, ...] = ()
    """The columns of `row` that the reason concerns."""
    other: RowId | None = None
    later: ChangeId | None = None
    """A commit of the later change that is in the way, if it is known."""
    detail: str = ""
    """Never contains a row's values, unless a trigger of the project put them in its message."""


class Row(NamedTuple):
    """A row that the change has written, and that has not been taken back yet."""

    id: RowId
    action: Action
    before: Values | None
    """What the undo writes: a whole deleted row, or the altered columns. None for `REMOVE`."""
    after: Values | None
    """What the change wrote: a whole inserted row, or the altered columns. None for `RESTORE`."""
    now: Values | None
    """The whole row that has this key now, if there is one."""
    conflict: Conflict | None = None
    is_incomplete: bool = False
    """Whether the row would return without a child that it had."""


class Counts(NamedTuple):
    """Numbers of rows. The field names are keys in `undo --json`."""

    restore: int = 0
    revert: int = 0
    remove: int = 0
    left: int = 0
    """The rows that have a conflict. The other fields don't include them."""
    incomplete: int = 0
    """The deleted rows that return without a child that they had. They also count as written."""

    @property
    def writes(self) -> int:
        """The number of rows that the undo writes."""
        return self.restore + self.revert + self.remove

    def plus(self, other: Counts) -> Counts:
        """Return the sum of two counts."""
        return Counts(*map(sum, zip(self, other, strict=True)))


class Step(NamedTuple):
    """One statement of an undo."""

    row: Row
    table: TableDefinition
    values: Mapping[str, Any] | None
    """The values to insert or set, or None to delete the row."""
    is_temporary: bool = False
    """Whether this update only frees a unique value. A later step gives the final values."""
    may_commit: bool = False
    """Whether the steps up to and including this one leave the database consistent."""
