"""Lets `raftctl recover` use a log that begins after the end of its database.

Such a gap appears if the database is replaced with an older copy, or if SQLite's recovery discards
commits whose entries have been compacted. The log may then have the only copy of the later writes.
The entries of the gap are taken from the first of these sources that has them:

1. The log's oldest segment file, which usually still contains the end of the gap.
2. The archive, if it can restore the database up to there.

Otherwise, those entries are missing for good, and the operator may choose to skip them. The later
entries then meet other rows than they did in the cluster, so their results can differ (see
`skip_report.py`). All entries are applied to a copy of the database. The operator can thus see the
outcome before anything changes, and an interruption leaves the database as it was.
"""

from __future__ import annotations

from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from itertools import chain
from typing import TYPE_CHECKING

from raftcore.storage.compacted import read_compacted_entries
from raftdjango.backends.node_client.local_database import connect_read_only
from raftdjango.conf import get_settings
from raftdjango.formats.archive import ArchiveError, open_archive
from raftdjango.formats.archive.timeline import PointInTimeUnreachable
from raftdjango.formats.entries import MalformedCommand, WriteSet, decode_command
from raftdjango.formats.system_tables.schema import STATE
from raftdjango.node.applier import (
    Applier,
    ApplyGate,
    LogEntry,
    copy_database,
    open_database,
    remove_database,
)
from raftdjango.node.database.applier_runner import log_entries
from raftdjango.node.limits import APPLY_BATCH_BYTES_MAX, APPLY_BATCH_ENTRIES_MAX
from raftdjango.node.problems import with_reason
from raftdjango.node.raft.stuck.decision import rejections_among, rejections_in
from raftdjango.ops.repair.skip_report import SkipReport, name_entries
from raftdjango.utils.files.progress import no_progress

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Iterator
    from pathlib import Path

    from raftcore.storage.protocol import LogStore
    from raftcore.types import Entry
    from raftdjango.formats.archive import Timeline
    from raftdjango.formats.system_tables.schema import AppliedState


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

    def describe(self) -> str:
        """Return the sentences that say which entries are in the gap, and where they were found."""
        sentences = [
            f"The gap between the database and its log consists of {name_entries(self.indexes)}."
        ]
        if self.compacted:
            in_files = range(self.compacted[0].index, self.indexes.stop)
            sentences.append(f"This machine's disk still has {name_entries(in_files)}.")
        if self.timeline:
            sentences.append(f"The archive has {name_entries(self.not_in_files)}.")
        if self.archive_error:
            sentences.append(with_reason("The archive cannot be read.", self.archive_error))
        if self.missing:
            sentences.append(
                f"No copy of {name_entries(self.missing)} was found. Each entry is at most one of "
                "the site's writes, and may be a write that had failed."
            )
        else:
            sentences.append("No write will be missing.")
        return " ".join(sentences)


# -- Finding the entries ---------------------------------------------------------------------------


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
        matching = (item for item in reversed(timelines) if _can_fill(item, state, gap))
        return replace(gap, timeline=next(matching, None))
    except (ArchiveError, OSError) as error:
        return replace(gap, archive_error=str(error))


def _can_fill(timeline: Timeline, state: AppliedState, gap: LogGap) -> bool:
    """Return whether a timeline reaches the end of the gap, and has this machine's history."""
    if not timeline.bases_for(gap.not_in_files[-1]):
        return False
    own_entries = [(entry.index, entry.term, entry.time_ms) for entry in gap.compacted[:1]]
    own_entries.append((state.applied_index, state.applied_term, state.time_ms))
    # If the histories agree on an entry, they agree on all earlier entries.
    for index, term, time_ms in own_entries:
        try:
            archived = next(timeline.entries(index, index))
        except PointInTimeUnreachable:
            continue
        return (archived.term, archived.cluster_ms) == (term, time_ms)
    return False


# -- Applying the entries --------------------------------------------------------------------------


@contextmanager
def completed_copy(
    gap: LogGap, database: Path, log: LogStore
) -> Iterator[tuple[sqlite3.Connection, SkipReport | None]]:
    """Yield a temporary copy of the database that has every entry which could be found.

    Also yield a report if entries had to be skipped.
    """
    path = database.resolve().with_name(f"{database.resolve().name}.recovering")
    remove_database(path)
    try:
        if gap.timeline is not None:
            gap.timeline.fetch_base(gap.not_in_files[-1], path)
        else:
            with closing(connect_read_only(database)) as source:
                copy_database(source, path, progress=no_progress)
        with closing(open_database(path)) as connection:
            yield connection, _apply_across_gap(gap, connection, log)
    finally:
        remove_database(path)


def _apply_across_gap(
    gap: LogGap, connection: sqlite3.Connection, log: LogStore
) -> SkipReport | None:
    report = _skip_missing(gap, connection, log) if gap.missing else None
    applier = Applier(connection)
    applier.prepare()
    applier.rebuild_indexes()
    applier.gate = ApplyGate(
        rejections_in(log, log.first_index - 1) | rejections_among(gap.compacted)
    )
    try:
        if gap.timeline is not None:
            _apply_archived(gap.timeline, gap.not_in_files[-1], applier)
        for batch in _local_batches(gap, log):
            for entry, applied in zip(batch, applier.apply_batch(batch), strict=True):
                if report is not None:
                    report.record(entry, applied)
    finally:
        applier.finish_checkpoint()
    return report


def _apply_archived(timeline: Timeline, last_index: int, applier: Applier) -> None:
    for entry in timeline.entries(applier.state.applied_index + 1, last_index):
        if entry.rejection:
            applier.gate.reject(entry.index, entry.rejection)
        applier.apply_batch([LogEntry(entry.index, entry.term, entry.cluster_ms, entry.command)])


def _skip_missing(gap: LogGap, connection: sqlite3.Connection, log: LogStore) -> SkipReport:
    connection.execute(f"UPDATE main.{STATE} SET applied_index = ?", (gap.missing[-1],))
    # If a missing entry had SQL statements, all later writes expect its index as the schema
    # version. They would be rejected, even those to tables that the statements did not touch.
    versions = map(_expected_schema_version, chain.from_iterable(_local_batches(gap, log)))
    version = max((version for version in versions if version in gap.missing), default=0)
    if version:
        connection.execute(f"UPDATE main.{STATE} SET schema_version = ?", (version,))
    return SkipReport(gap.missing, has_skipped_statements=bool(version))


def _expected_schema_version(entry: LogEntry) -> int:
    try:
        body = decode_command(entry.command).body if entry.command else None
    except MalformedCommand:
        return 0  # The applier decides whether the members have rejected this entry.
    return body.schema_version if isinstance(body, WriteSet) else 0


def _local_batches(gap: LogGap, log: LogStore) -> Iterator[list[LogEntry]]:
    for start in range(0, len(gap.compacted), APPLY_BATCH_ENTRIES_MAX):
        yield log_entries(gap.compacted[start : start + APPLY_BATCH_ENTRIES_MAX])
    next_index = log.first_index
    while next_index <= log.last_index:
        entries = log.entries(next_index, log.last_index, APPLY_BATCH_BYTES_MAX)
        yield log_entries(entries)
        next_index = entries[-1].index + 1
