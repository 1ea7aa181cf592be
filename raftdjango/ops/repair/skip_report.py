"""Tells the operator what becomes of the writes that follow skipped entries of the log.

Nothing records the results that those writes had in the cluster, so the report cannot say which of
them have changed. It lists the signs that a write depended on a skipped entry.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from raftdjango.formats.entries import (
    ApplyResultKind,
    BlindInsert,
    BlindUpdate,
    WriteSet,
    decode_command,
)
from raftdjango.formats.entries.packed import has_operation
from raftdjango.node.database.long_entry import table_names
from raftdjango.ops.text.lists import format_list

if TYPE_CHECKING:
    from raftdjango.node.applier import Applied, LogEntry


@dataclass
class SkipReport:
    """The results of the writes that follow the skipped entries."""

    skipped: range
    has_skipped_statements: bool
    applied_count: int = 0
    tables_by_failed_index: dict[int, list[str]] = field(default_factory=dict)
    """The tables of each write that was rejected, or that found no row to update."""
    tables_with_new_keys: set[str] = field(default_factory=set)
    """The tables for which the applier has chosen primary keys."""

    def record(self, entry: LogEntry, applied: Applied) -> None:
        # A duplicate or expired proposal has no recorded result, and is not a write of its own.
        if entry.command is None or applied.result is None or not applied.recorded:
            return
        command = decode_command(entry.command)
        write_set = command.body
        if not isinstance(write_set, WriteSet):
            return
        found_no_row = has_operation(write_set, BlindUpdate) and not applied.result.row_count
        if applied.result.kind is not ApplyResultKind.APPLIED or found_no_row:
            self.tables_by_failed_index[entry.index] = table_names(command)
            return
        self.applied_count += 1
        self.tables_with_new_keys |= _tables_with_new_keys(write_set)

    def describe(self) -> str:
        failed = self.tables_by_failed_index
        lines = [
            f"Without {name_entries(self.skipped)}, {self.applied_count:,} of the "
            f"{self.applied_count + len(failed):,} later writes can be applied. They may include "
            "a write that had failed because of a missing write, such as a duplicate."
        ]
        if self.has_skipped_statements:
            lines.append(
                "A missing entry contained SQL statements, probably from a migration. You will "
                "have to run that migration again, so check first that it won't convert the later "
                "rows a second time."
            )
        if failed:
            entries = [f"entry {index}: {', '.join(tables)}" for index, tables in failed.items()]
            lines.append(
                "These later writes have no effect, either because they had also failed in the "
                "cluster or because they depend on a missing write:"
            )
            lines.append(format_list(entries, limit=len(entries)))
        if tables := sorted(self.tables_with_new_keys):
            lines.append(
                "If a missing write added rows to one of these tables, the later rows get other "
                "primary keys than before, so check those rows and any rows that refer to them:"
            )
            lines.append(format_list(tables, limit=len(tables)))
        return "\n".join(lines)


def name_entries(indexes: range) -> str:
    """Return a phrase such as "entries 5 to 9"."""
    if len(indexes) == 1:
        return f"entry {indexes[0]:,}"
    return f"entries {indexes[0]:,} to {indexes[-1]:,}"


def _tables_with_new_keys(write_set: WriteSet) -> set[str]:
    if not has_operation(write_set, BlindInsert):  # This avoids decoding a large entry.
        return set()
    return {
        operation.table.name
        for operation in write_set.operations
        if isinstance(operation, BlindInsert) and operation.without_key
    }
