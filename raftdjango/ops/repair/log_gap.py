"""Lets `raftctl recover` use a log that begins after the end of its database.

Such a gap appears if the database is replaced with an older copy, or if SQLite's recovery discards
commits whose entries have been compacted. The log may then have the only copy of the later writes.
The entries of the gap are taken from the first of these sources that has them:

1. The log's oldest segment file, which usually still contains the end of the gap.
2. The archive, if it has all remaining entries.

Otherwise, those entries are missing for good, and the operator may choose to skip them. The later
entries then meet other rows than they did in the cluster, so their results can differ. Nothing
records the original results, and `SkipReport` therefore lists every write that may be affected.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from raftcore.storage.compacted import read_compacted_entries
from raftdjango.applier import LogEntry
from raftdjango.archive import ArchiveError, open_archive
from raftdjango.archive.timeline import PointInTimeUnreachable
from raftdjango.conf import get_settings
from raftdjango.data_dir.cluster_id import recovered_id
from raftdjango.entries import (
    ApplyResultKind,
    BlindInsert,
    BlindUpdate,
    WriteSet,
    decode_command,
)
from raftdjango.entries.packed import has_operation
from raftdjango.node.database.applier_runner import log_entries
from raftdjango.node.database.long_entry import table_names
from raftdjango.node.limits import APPLY_BATCH_BYTES_MAX, APPLY_BATCH_ENTRIES_MAX
from raftdjango.node.problems import with_reason
from raftdjango.node.raft.stuck.decision import rejections_among
from raftdjango.ops.text.lists import format_list
from raftdjango.system_tables.schema import STATE

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from raftcore.storage.protocol import LogStore
    from raftcore.types import Entry
    from raftdjango.applier import Applied, Applier
    from raftdjango.archive import Timeline
    from raftdjango.system_tables.schema import AppliedState


@dataclass(frozen=True)
class LogGap:
    """The entries between the end of a database and the beginning of its log."""

    indexes: range
    compacted: list[Entry]
    """The end of the gap, as far as the log's files still contain it."""
    timeline: Timeline | None = None
    """The timeline of the archive that has the rest of the gap, if any."""
    archive_error: str = ""

    @property
    def not_in_files(self) -> range:
        return self.indexes[: len(self.indexes) - len(self.compacted)]

    @property
    def missing(self) -> range:
        """The entries that no source has."""
        return range(0) if self.timeline else self.not_in_files


def find_gap(group: str, state: AppliedState, log_dir: Path, first_index: int) -> LogGap | None:
    """Look for the entries between a database and its log. Return None if there is no gap."""
    indexes = range(state.applied_index + 1, first_index)
    if not indexes:
        return None
    compacted = [entry for entry in read_compacted_entries(log_dir) if entry.index in indexes]
    gap = LogGap(indexes, compacted)
    location = get_settings().archive
    if not gap.not_in_files or not location:
        return gap
    try:
        timelines = open_archive(group, location).timelines((state.cluster_id or b"").hex())
        matching = (item for item in reversed(timelines) if _has_gap_entries(item, state, gap))
        return LogGap(indexes, compacted, next(matching, None))
    except (ArchiveError, OSError) as error:
        return LogGap(indexes, compacted, archive_error=str(error))


def _has_gap_entries(timeline: Timeline, state: AppliedState, gap: LogGap) -> bool:
    """Return whether a timeline has the rest of the gap, and belongs to this machine's history."""
    known = {entry.index: (entry.term, entry.time_ms) for entry in gap.compacted[:1]}
    known[state.applied_index] = (state.applied_term, state.time_ms)
    last_index = max(gap.not_in_files[-1], *known)
    try:
        for entry in timeline.entries(state.applied_index, last_index):
            if entry.index in known and known[entry.index] != (entry.term, entry.cluster_ms):
                return False
    except PointInTimeUnreachable:
        if timeline.unusable:
            raise
        return False
    return True


def describe_gap(database: Path, gap: LogGap) -> str:
    """Return the sentences that say which entries are in the gap, and which of them are missing."""
    sentences = [f"{database} does not contain {_name(gap.indexes)}, and neither does its log."]
    if gap.compacted:
        in_files = range(gap.compacted[0].index, gap.indexes.stop)
        sentences.append(f"An old file of the log still has {_name(in_files)}.")
    if gap.timeline:
        sentences.append(f"The archive has {_name(gap.not_in_files)}.")
    if gap.archive_error:
        sentences.append(with_reason("The archive cannot be read.", gap.archive_error))
    if gap.missing:
        sentences.append(
            f"No copy of {_name(gap.missing)} was found, so up to {len(gap.missing):,} of the "
            "site's writes will be missing. If SQLite discarded the commits, the gap begins at or "
            "just before a large write that had failed anyway."
        )
    else:
        sentences.append("No write will be missing.")
    return " ".join(sentences)


def _name(indexes: range) -> str:
    if len(indexes) == 1:
        return f"entry {indexes[0]:,}"
    return f"entries {indexes[0]:,} to {indexes[-1]:,}"


@dataclass
class SkipReport:
    """What became of the writes that follow the skipped entries."""

    skipped: range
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

    def describe(self, database: Path) -> str:
        lines = [
            f"{database} is missing {_name(self.skipped)}. Later writes that were applied: "
            f"{self.applied_count:,}."
        ]
        if failed := self.tables_by_failed_index:
            entries = [f"entry {index}: {', '.join(tables)}" for index, tables in failed.items()]
            lines.append(
                "These later writes had no effect, either because they had also failed in the "
                "cluster or because they depend on a missing write:"
            )
            lines.append(format_list(entries, limit=len(entries)))
        if tables := sorted(self.tables_with_new_keys):
            lines.append(
                "If a missing write added rows to one of these tables, the later rows now have "
                "different primary keys, so check those rows and any rows that refer to them:"
            )
            lines.append(format_list(tables, limit=len(tables)))
        return "\n".join(lines)


def _tables_with_new_keys(write_set: WriteSet) -> set[str]:
    if not has_operation(write_set, BlindInsert):  # This avoids decoding a large entry.
        return set()
    return {
        operation.table.name
        for operation in write_set.operations
        if isinstance(operation, BlindInsert) and operation.without_key
    }


def apply_across_gap(
    gap: LogGap, connection: sqlite3.Connection, applier: Applier, log: LogStore
) -> SkipReport | None:
    """Apply the entries of the gap and the whole log. Return a report if entries were skipped."""
    if gap.timeline is not None:
        _apply_archived(gap.timeline, gap.not_in_files, applier)
    elif gap.missing:
        _skip(connection, applier, gap.missing[-1])
    for index, reason in rejections_among(gap.compacted).items():
        applier.gate.reject(index, reason)
    report = SkipReport(gap.missing)
    try:
        for entries in _local_batches(gap, log):
            batch = log_entries(entries)
            for entry, applied in zip(batch, applier.apply_batch(batch), strict=True):
                report.record(entry, applied)
    finally:
        applier.finish_checkpoint()
    return report if gap.missing else None


def _apply_archived(timeline: Timeline, indexes: range, applier: Applier) -> None:
    for entry in timeline.entries(indexes[0], indexes[-1]):
        if entry.rejection:
            applier.gate.reject(entry.index, entry.rejection)
        applier.apply_batch([LogEntry(entry.index, entry.term, entry.cluster_ms, entry.command)])


def _skip(connection: sqlite3.Connection, applier: Applier, last_index: int) -> None:
    # The database now differs from the cluster's. Changing its cluster id in the same statement
    # keeps the raftnode from serving it as a member's database if the command is interrupted.
    connection.execute(
        f"UPDATE main.{STATE} SET applied_index = ?, cluster_id = ?",
        (last_index, recovered_id(applier.state.cluster_id or b"")),
    )
    applier.prepare()


def _local_batches(gap: LogGap, log: LogStore) -> Iterator[Sequence[Entry]]:
    for start in range(0, len(gap.compacted), APPLY_BATCH_ENTRIES_MAX):
        yield gap.compacted[start : start + APPLY_BATCH_ENTRIES_MAX]
    next_index = log.first_index
    while next_index <= log.last_index:
        entries = log.entries(next_index, log.last_index, APPLY_BATCH_BYTES_MAX)
        yield entries
        next_index = entries[-1].index + 1
