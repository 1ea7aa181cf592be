"""Tells what a commit has written, without decoding its rows.

A captured operation lists its rows. A blind write or a statement was executed only by the appliers,
and the apply result has the row count of the last such operation in the write-set. Any earlier one
has an upper bound if it lists keys, and otherwise no count at all. Rows that the appliers change
through triggers, or through the ON DELETE action of a blind write, appear nowhere in the log.

This module works directly on the protobuf messages, because `decode_command()` takes several times
as long.
"""

from __future__ import annotations

from enum import Enum
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.formats.entries import entry_pb2 as pb
from raftdjango.formats.entries.codec import LARGE_BYTES
from raftdjango.formats.entries.immutable import immutable
from raftdjango.formats.entries.operations import (
    BLIND_DELETE,
    BLIND_INSERT,
    BLIND_UPDATE,
    CHANGE_WHERE,
    DELETE,
    INSERT,
    INSERT_STAGED,
    STATEMENT,
    UPDATE,
)
from raftdjango.formats.entries.packed import split_command
from raftdjango.formats.entries.rows import COLUMNS_MAX, iterate_rows
from raftdjango.formats.system_tables.schema import is_project_name
from raftdjango.ops.history.statements import target_of

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftdjango.formats.entries.feed import FeedEntry

_LISTED_VERBS = {
    INSERT: "INSERT",
    BLIND_INSERT: "INSERT",
    INSERT_STAGED: "INSERT",
    UPDATE: "UPDATE",
    DELETE: "DELETE",
}
"""The operations whose number of rows is in the entry itself."""
_UNLISTED_KINDS = frozenset({BLIND_UPDATE, BLIND_DELETE, CHANGE_WHERE, STATEMENT})
_REPORTING_KINDS = _UNLISTED_KINDS | {BLIND_INSERT}
"""The operations that set the row count of the apply result."""


class Bound(Enum):
    """How a number of rows relates to the truth."""

    EXACT = "exact"
    UPPER = "upper"
    LOWER = "lower"


@immutable
class Write:
    """The effect of one operation on one table."""

    table: str
    verb: str
    """One of the verbs of `statements.Target`."""
    rows: int
    operation: pb.Operation
    bound: Bound = Bound.EXACT
    new_name: str = ""


class Outline(NamedTuple):
    """A write-set whose operations are parsed one part at a time, which bounds the memory."""

    entry: FeedEntry
    header: pb.WriteSet
    parts: Sequence[memoryview]
    """The encoded operations of a large write-set. A small one has them in `header`."""

    @classmethod
    def of(cls, entry: FeedEntry) -> Outline:
        """Parse a commit. A restore has an empty outline."""
        command = entry.command or b""
        parts: Sequence[memoryview] = ()
        if len(command) >= LARGE_BYTES:
            command, parts = split_command(command) or (command, ())
        return cls(entry, pb.Command.FromString(command).write_set, parts)

    def writes(self) -> Iterator[Write]:
        """Yield the writes in order, omitting those that are known to have changed nothing."""
        # Iterating over a slice is faster than iterating over a repeated field.
        tables = [table.name for table in self.header.tables[:]]
        remaining = None
        for operation in self._operations():
            kind = operation.kind
            if kind in _REPORTING_KINDS and remaining:
                remaining -= 1
            if kind in _UNLISTED_KINDS:
                if remaining is None:
                    remaining = self._count_after_first_unlisted()
                rows = self._rows(operation, is_last=not remaining)
                write = _unlisted_write(operation, tables, rows)
            else:
                write = _listed_write(operation, tables)
            if write:
                yield write

    def _operations(self) -> Iterator[pb.Operation]:
        if not self.parts:
            return iter(self.header.operations[:])
        messages = (pb.WriteSet.FromString(bytes(part)) for part in self.parts)
        return (operation for message in messages for operation in message.operations[:])

    def _count_after_first_unlisted(self) -> int:
        """Return how many operations overwrite the row count of the first unlisted operation."""
        if len(self.header.operations) == 1:
            return 0
        kinds = (operation.kind for operation in self._operations())
        next(kind for kind in kinds if kind in _UNLISTED_KINDS)
        return sum(kind in _REPORTING_KINDS for kind in kinds)

    def _rows(self, operation: pb.Operation, *, is_last: bool) -> int | None:
        if is_last:
            return pb.ApplyResult.FromString(self.entry.apply_result).row_count
        return operation.expected_rows if operation.HasField("expected_rows") else None


def shape_of(entry: FeedEntry) -> tuple[bytes, int]:
    """Return a value that commits share if they write as many rows to the same columns.

    It omits the keys, so the commits can differ in how many keys a blind write lists.
    """
    shape = pb.CommandShape.FromString(entry.command or b"")
    shape.DiscardUnknownFields()
    return shape.SerializeToString(), pb.ApplyResult.FromString(entry.apply_result).row_count


def _listed_write(operation: pb.Operation, tables: list[str]) -> Write | None:
    verb = _LISTED_VERBS.get(operation.kind)
    if verb is None or (verb == "UPDATE" and not operation.columns):
        return None
    return Write(tables[operation.table], verb, operation.rows or 1, operation)


def _unlisted_write(operation: pb.Operation, tables: list[str], rows: int | None) -> Write | None:
    kind = operation.kind
    if kind == STATEMENT:
        return _statement_write(operation, rows)
    if rows == 0:
        return None
    table = tables[operation.table]
    verb = "UPDATE" if operation.columns else "DELETE"
    if rows is not None:
        return Write(table, verb, rows, operation)
    if kind == CHANGE_WHERE:
        return Write(table, verb, 0, operation, Bound.LOWER)
    keys = set(iterate_rows(operation.key, COLUMNS_MAX))
    return Write(table, verb, len(keys), operation, Bound.UPPER)


def _statement_write(operation: pb.Operation, rows: int | None) -> Write | None:
    target = target_of(operation.sql)
    if target is None or not is_project_name(target.table):
        return None
    if target.verb not in _LISTED_VERBS.values():
        return Write(target.table, target.verb, 0, operation, new_name=target.new_name)
    if not target.is_counted:
        rows = None
    if rows == 0:
        return None
    bound = Bound.LOWER if rows is None or target.replaces else Bound.EXACT
    return Write(target.table, target.verb, rows or 0, operation, bound)
