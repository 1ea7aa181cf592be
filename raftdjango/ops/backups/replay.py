"""Makes the database of an earlier moment from the archive, with the applier's own code.

It unpacks a base copy, applies the entries since, and compares each verdict with the recorded one.
"""

from __future__ import annotations

from contextlib import closing
from typing import TYPE_CHECKING

from django.utils.translation import gettext

from raftdjango.applier import Applier, EnvironmentFault, Gate, LogEntry, open_database
from raftdjango.archive import ArchiveError
from raftdjango.entries import decode_apply_result
from raftdjango.fileio.progress import no_progress
from raftdjango.ops.backups.backup import writing_backup
from raftdjango.ops.backups.plain_sqlite import CorruptCopy
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.text.times import format_time

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence
    from pathlib import Path

    from raftdjango.archive import Timeline
    from raftdjango.entries.feed import FeedEntry
    from raftdjango.fileio.progress import Progress

BATCH_ENTRIES, BATCH_BYTES = 2000, 2 * 1024 * 1024
"""A batch ends with the entry that reaches one of these. All its entries are decoded at once."""


class ReplayFailed(OperationAborted):
    """An entry cannot be applied here, or has another effect than it had on the cluster."""


class Replay:
    """Applies the archive's entries to a scratch copy of a node's database."""

    def __init__(self, path: Path) -> None:
        self.connection = open_database(path)
        try:
            self.connection.execute("PRAGMA synchronous = OFF")
            self._applier = Applier(self.connection)
            self._applier.prepare()
            self._applier.rebuild_indexes()
        except EnvironmentFault as fault:
            self.connection.close()
            raise ReplayFailed(
                gettext("The archive's copy of the database cannot be used here: %(error)s")
                % {"error": fault}
            ) from fault

    def close(self) -> None:
        """Close the database."""
        self._applier.finish_checkpoint()
        self.connection.close()

    def current_index(self) -> int:
        """Return the index of the entry that is being applied."""
        return self._applier.current[0] if self._applier.current else 0

    def advance(self, timeline: Timeline, index: int, progress: Progress = no_progress) -> None:
        """Apply the entries up to `index`."""
        start = self._applier.state.applied_index
        if start < index:
            for batch in batches(timeline.entries(start + 1, index), BATCH_ENTRIES):
                self.apply(batch)
                progress(batch[-1].index - start, index - start)

    def apply(self, entries: Sequence[FeedEntry]) -> None:
        """Apply the next entries, or raise `ReplayFailed`."""
        applier = self._applier
        applier.gate = Gate({each.index: each.rejection for each in entries if each.rejection})
        try:
            results = applier.apply_batch(
                [LogEntry(each.index, each.term, each.cluster_ms, each.command) for each in entries]
            )
        except EnvironmentFault as fault:
            self._compare(entries, [each.recorded for each in fault.applied])
            failed = entries[min(len(fault.applied), len(entries) - 1)]
            reason = gettext("cannot be applied on this machine: %(error)s") % {"error": fault}
            raise _failure(failed, reason) from fault
        self._compare(entries, [each.recorded for each in results])

    def _compare(self, entries: Sequence[FeedEntry], verdicts: Sequence[bytes]) -> None:
        for entry, verdict in zip(entries, verdicts, strict=False):
            if not entry.has_same_effect(verdict):
                reason = gettext(
                    "ends differently than it did on the cluster (here: %(here)s; there: "
                    "%(there)s). Another program than Django may have written to a node's database."
                ) % {"here": _describe(verdict), "there": _describe(entry.apply_result)}
                raise _failure(entry, reason)


def replay_to(
    timeline: Timeline,
    index: int,
    path: Path,
    on_fetched: Progress = no_progress,
    on_applied: Progress = no_progress,
) -> int:
    """Write a node's database as of `index` to `path`. Return the index of the base copy."""
    base = timeline.fetch_base(index, path, on_fetched)
    with closing(Replay(path)) as replay:
        replay.advance(timeline, index, on_applied)
    return base


def back_up_as_of(
    timeline: Timeline,
    index: int,
    target: Path,
    on_fetched: Progress = no_progress,
    on_applied: Progress = no_progress,
) -> int:
    """Do what `replay_to()` does, but leave an ordinary SQLite file that is checked and synced."""
    try:
        with writing_backup(target, 0) as part:
            return replay_to(timeline, index, part, on_fetched, on_applied)
    except CorruptCopy as damage:
        raise ReplayFailed(
            gettext(
                "The database that the archive gives for log index %(index)s is damaged: "
                "%(wrong)s. Choose a moment that has another base copy before it."
            )
            % {"index": index, "wrong": damage}
        ) from damage


def damage_met(timeline: Timeline) -> list[str]:
    """Return what is wrong with the pieces that the reader has found a way around."""
    # A piece that has gone since it was listed was merged into a larger one, or was too old.
    unusable = timeline.unusable.items()
    return [str(error) for piece, error in unusable if timeline.location.exists(piece.name)]


def batches(entries: Iterable[FeedEntry], length: int) -> Iterator[list[FeedEntry]]:
    """Yield the entries in batches, also those that come before a damaged piece."""
    batch: list[FeedEntry] = []
    size = 0
    try:
        for entry in entries:
            batch.append(entry)
            size += len(entry.command or b"")
            if len(batch) == length or size >= BATCH_BYTES:
                yield batch
                batch, size = [], 0
    except ArchiveError:
        if batch:
            yield batch
        raise
    if batch:
        yield batch


def _describe(data: bytes) -> str:
    if not data:
        return gettext("not executed")
    verdict = decode_apply_result(data)
    return f"{verdict.kind.name}, {verdict.message or f'row count {verdict.row_count}'}"


def _failure(entry: FeedEntry, reason: str) -> ReplayFailed:
    return ReplayFailed(
        gettext(
            "Entry %(index)s of the archive, of %(time)s, %(why)s The latest moment before it is: "
            "--as-of %(before)s."
        )
        % {
            "index": entry.index,
            "time": format_time(entry.time_ms),
            "why": reason,
            "before": entry.index - 1,
        }
    )
