"""Decide when a timeline that can already be restored gets another base backup.

A base backup costs one upload and two downloads of the whole database. It adds no restore point,
so it is taken only for one of these reasons:

* The log since the newest base backup is large, which makes restores slow.
* A segment in that log is unreadable, so the later entries cannot be restored.
* The newest base backup has reached the end of the retention period. Only a new base backup lets
  the earlier data expire. This reason lapses once the newest two base backups both have the
  current data.

File names do not record sizes, so the writer reads the new part of the log once a day.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.formats.archive import PointInTimeUnreachable
from raftdjango.formats.entries import Restore, WriteSet, decode_command

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raftdjango.formats.archive import Timeline
    from raftdjango.formats.entries.feed import FeedEntry

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
LARGE_LOG_ENTRIES = 1_000_000
"""Number of entries that triggers a base backup, but at most once an hour."""
LARGE_LOG_FRACTION = 0.5
"""Size of the log, relative to the database, that triggers a base backup at the daily check."""


class BaseSchedule:
    """Decides when the successor of a timeline's newest base backup is due."""

    def __init__(
        self,
        timeline: Timeline,
        *,
        cluster_ms: int,
        retention_ms: int,
        check_stop: Callable[[], None],
    ) -> None:
        self._timeline = timeline
        self._retention_ms = retention_ms
        self._check_stop = check_stop
        self.base = timeline.bases[-1]
        # Start with the next daily check. Otherwise, every restart would download the log again.
        self._measured_day = max(cluster_ms - self.base.cluster_ms, 0) // DAY_MS
        self._measured_index = self.base.last
        self._log_bytes = 0
        self._unchanged_index = 0

    def is_due(self, cluster_ms: int, database_bytes: int) -> bool:
        """Return whether to take a base backup now."""
        age_ms = cluster_ms - self.base.cluster_ms
        if self._timeline.end.last - self.base.last >= LARGE_LOG_ENTRIES and age_ms >= HOUR_MS:
            return True
        large_bytes = LARGE_LOG_FRACTION * database_bytes
        try:
            if age_ms >= self._retention_ms and not self._has_two_current_bases():
                return True
            if age_ms // DAY_MS > self._measured_day:
                self._measure_log(large_bytes)
                self._measured_day = age_ms // DAY_MS
        except PointInTimeUnreachable:
            return True
        return self._log_bytes > large_bytes

    def _measure_log(self, bytes_max: float) -> None:
        for entry in self._entries_after(self._measured_index):
            self._measured_index = entry.index
            self._log_bytes += len(entry.command or b"")
            if self._log_bytes > bytes_max:
                return

    def _has_two_current_bases(self) -> bool:
        bases = self._timeline.bases
        if len(bases) < 2:
            return False
        # Even an unused database has new entries, such as those of elections and comparisons.
        for entry in self._entries_after(max(bases[-2].last, self._unchanged_index)):
            if _is_write(entry):
                return False
            self._unchanged_index = entry.index
        return True

    def _entries_after(self, index: int) -> Iterator[FeedEntry]:
        for entry in self._timeline.entries(index + 1, self._timeline.end.last):
            self._check_stop()
            yield entry


def _is_write(entry: FeedEntry) -> bool:
    if entry.command is None or not entry.is_applied:
        return False
    return isinstance(decode_command(entry.command).body, WriteSet | Restore)
