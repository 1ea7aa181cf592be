"""Rebuilds a database at a restore point from the archive, using the same applier as a raftnode.

A replay unpacks a base backup, applies the entries that follow it, and compares each apply result
with the result recorded in the archive.
"""

from __future__ import annotations

from contextlib import ExitStack, closing
from typing import TYPE_CHECKING

from django.utils.translation import gettext

from raftdjango.formats.archive import ArchiveError
from raftdjango.formats.entries import decode_apply_result
from raftdjango.node.applier import Applier, ApplyGate, EnvironmentFault, LogEntry, open_database
from raftdjango.ops.backups.backup import writing_backup
from raftdjango.ops.backups.full_disk import reporting_full_disk
from raftdjango.ops.backups.plain_sqlite import CorruptCopy
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.text.times import format_time
from raftdjango.utils.files.progress import no_progress
from raftdjango.utils.files.temporary import check_space, checking_space

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence
    from pathlib import Path

    from raftdjango.formats.archive import Timeline
    from raftdjango.formats.entries.feed import FeedEntry
    from raftdjango.utils.files.progress import ProgressCallback

BATCH_ENTRIES = 2000
"""Maximum number of entries in a batch."""
BATCH_BYTES = 2 * 1024 * 1024
"""Size at which a batch ends. This limits memory use, because each batch is decoded as a whole."""


class ReplayFailed(OperationAborted):
    """Raised when a replay fails or produces a different result than the cluster did."""


class Replay:
    """Applies the archive's entries to a scratch copy of a node's database."""

    def __init__(self, path: Path) -> None:
        self._directory = path.parent
        with ExitStack() as on_failure, reporting_full_disk(self._directory):
            self.connection = on_failure.enter_context(closing(open_database(path)))
            self._prepare()
            on_failure.pop_all()

    def _prepare(self) -> None:
        try:
            self.connection.execute("PRAGMA synchronous = OFF")
            self._applier = Applier(self.connection)
            self._applier.prepare()
            self._applier.rebuild_indexes()
        except EnvironmentFault as fault:
            raise ReplayFailed(
                gettext("The archive's base backup cannot be used on this machine: %(error)s")
                % {"error": fault}
            ) from fault

    def close(self) -> None:
        """Finish any checkpoint in progress and close the database."""
        self._applier.finish_checkpoint()
        self.connection.close()

    def checkpoint(self) -> None:
        """Write all changes to the database file. `close()` does too, but it ignores errors."""
        self._applier.finish_checkpoint()
        self.connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()

    def current_index(self) -> int:
        """Return the index of the entry that is being applied, or 0 if there is none."""
        return self._applier.current[0] if self._applier.current else 0

    def take_changed_tables(self) -> set[str]:
        """Return the tables that entries may have changed since the previous call."""
        return self._applier.take_changed_tables()

    def advance(
        self, timeline: Timeline, index: int, progress: ProgressCallback = no_progress
    ) -> None:
        """Apply the timeline's entries up to and including `index`."""
        start = self._applier.state.applied_index
        if start < index:
            for batch in batches(timeline.entries(start + 1, index), BATCH_ENTRIES):
                self.apply(batch)
                progress(batch[-1].index - start, index - start)

    def apply(self, entries: Sequence[FeedEntry]) -> None:
        """Apply a batch. Raise `ReplayFailed` if an entry fails or produces a different result."""
        with reporting_full_disk(self._directory):
            check_space(self._directory)
            self._apply(entries)

    def _apply(self, entries: Sequence[FeedEntry]) -> None:
        applier = self._applier
        applier.gate = ApplyGate(
            {entry.index: entry.rejection for entry in entries if entry.rejection}
        )
        try:
            results = applier.apply_batch(
                [
                    LogEntry(entry.index, entry.term, entry.cluster_ms, entry.command)
                    for entry in entries
                ]
            )
        except EnvironmentFault as fault:
            self._check_results(entries, [result.recorded for result in fault.applied])
            failed_entry = entries[min(len(fault.applied), len(entries) - 1)]
            message = gettext(
                "Archive entry %(index)s (%(time)s) cannot be applied on this machine: %(error)s"
            )
            raise _replay_error(failed_entry, message, error=fault) from fault
        self._check_results(entries, [result.recorded for result in results])

    def _check_results(self, entries: Sequence[FeedEntry], results: Sequence[bytes]) -> None:
        """Raise `ReplayFailed` if an apply result differs from the result in the archive."""
        for entry, result in zip(entries, results, strict=False):
            if not entry.has_same_effect(result):
                message = gettext(
                    "Archive entry %(index)s (%(time)s) produced a different result than it "
                    "did on the cluster (replay: %(actual)s; cluster: %(expected)s). A program "
                    "other than Django may have written to a node's database."
                )
                raise _replay_error(
                    entry,
                    message,
                    actual=_describe_result(result),
                    expected=_describe_result(entry.apply_result),
                )


def replay_to(
    timeline: Timeline,
    index: int,
    path: Path,
    on_fetched: ProgressCallback = no_progress,
    on_applied: ProgressCallback = no_progress,
) -> int:
    """Write a node's database as of `index` to `path`, and return the base backup's log index."""
    with reporting_full_disk(path.parent):
        base = timeline.fetch_base(index, path, checking_space(path.parent, on_fetched))
    with closing(Replay(path)) as replay:
        replay.advance(timeline, index, on_applied)
        with reporting_full_disk(path.parent):
            replay.checkpoint()
    return base


def back_up_as_of(
    timeline: Timeline,
    index: int,
    target: Path,
    on_fetched: ProgressCallback = no_progress,
    on_applied: ProgressCallback = no_progress,
) -> int:
    """Replay like `replay_to()`, but produce an ordinary SQLite file that is checked and synced."""
    try:
        with writing_backup(target, size=0) as partial_path:
            return replay_to(timeline, index, partial_path, on_fetched, on_applied)
    except CorruptCopy as error:
        raise ReplayFailed(
            gettext(
                "The database rebuilt from the archive at log index %(index)s is corrupt: "
                "%(error)s. Choose a restore point that uses a different base backup."
            )
            % {"index": index, "error": error}
        ) from error


def describe_skipped_files(timeline: Timeline) -> list[str]:
    """Return an error message for each unusable archive file that the reader skipped."""
    # A file that no longer exists is not corrupt. It was merged or pruned after it was listed.
    unusable = timeline.unusable.items()
    return [str(error) for file, error in unusable if timeline.location.exists(file.name)]


def batches(entries: Iterable[FeedEntry], entries_max: int) -> Iterator[list[FeedEntry]]:
    """Yield the entries in batches of at most `entries_max`.

    If reading the archive fails, yield the entries read so far before re-raising the error.
    """
    batch: list[FeedEntry] = []
    size = 0
    try:
        for entry in entries:
            batch.append(entry)
            size += len(entry.command or b"")
            if len(batch) == entries_max or size >= BATCH_BYTES:
                yield batch
                batch = []
                size = 0
    except ArchiveError:
        if batch:
            yield batch
        raise
    if batch:
        yield batch


def _describe_result(data: bytes) -> str:
    if not data:
        return gettext("not executed")
    result = decode_apply_result(data)
    detail = result.message or f"row count {result.row_count}"
    return f"{result.kind.name}, {detail}"


def _replay_error(entry: FeedEntry, message: str, **params: object) -> ReplayFailed:
    """Return a `ReplayFailed` error for the entry, with advice on the last usable restore point."""
    problem = message % {"index": entry.index, "time": format_time(entry.time_ms), **params}
    advice = gettext("To stop just before this entry, use --as-of %(index)s.") % {
        "index": entry.index - 1
    }
    return ReplayFailed(f"{problem} {advice}")
