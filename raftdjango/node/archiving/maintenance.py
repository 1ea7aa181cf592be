"""Timeline maintenance: taking base backups, merging segments and enforcing retention.

These operations are slow, so they run in their own thread to avoid delaying new segments.
"""

from __future__ import annotations

import logging
import time
from bisect import bisect_right
from collections import deque
from functools import partial
from itertools import groupby
from tempfile import TemporaryFile
from typing import TYPE_CHECKING

from raftdjango.backends.node_client.local_database import local_state
from raftdjango.formats.archive import ArchiveError, files, retention
from raftdjango.formats.archive.errors import ArchiveFileCorrupt, FileLeftBehind
from raftdjango.formats.archive.writing import write_base
from raftdjango.formats.entries.feed import FeedEntry
from raftdjango.node.archiving.base_schedule import DAY_MS, BaseSchedule
from raftdjango.node.archiving.clock import unix_ms
from raftdjango.utils.files.locations import DirectoryLocation

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from raftdjango.formats.archive import Archive, ArchiveFile, Span, Timeline
    from raftdjango.node.archiving.base_backups import BaseBackupStaging

logger = logging.getLogger("raftdjango.node")

MERGE_COUNT = 150
"""Number of recent segments that triggers a merge. A busy site writes this many in five minutes."""
POLL_INTERVAL_S = 0.5
SEGMENT_POLLS_MAX = 120
"""Maximum number of polls while waiting for a base backup's entry to be archived."""
RESTORE_UPLOAD_DELAY_S = 600.0
"""How long a node waits for the writer to upload a restored file before uploading its own copy."""


class TimelineMaintenance:
    """Runs the maintenance tasks for one timeline.

    Methods are called only from the maintenance thread, but the event loop reads the public
    attributes.
    """

    def __init__(
        self,
        archive: Archive,
        name: str,
        *,
        staging: BaseBackupStaging,
        machine: str,
        retention_ms: int,
        check_stop: Callable[[], None],
        check_space: Callable[[int], None],
    ) -> None:
        """Both callbacks abort the current task by raising an exception.

        `check_stop()` raises on shutdown, and `check_space(size)` raises if the archive does not
        have room for `size` bytes.
        """
        self._archive = archive
        self.timeline: Timeline = archive.timeline(name)
        self._staging = staging
        self._machine = machine
        self._retention_ms = retention_ms
        self._check_stop = check_stop
        self._check_space = check_space
        self._unlisted_files: list[ArchiveFile] = []
        """Files that this node has written but that may not appear in storage listings yet."""
        self._restore_seen_at: dict[int, float] = {}
        self._schedule: BaseSchedule | None = None
        self._last_verified: tuple[ArchiveFile, int] | None = None
        """The base backup that pruning last found intact, and the day of that check."""
        self.spans: list[Span] = []
        self.needs_base = True
        """Whether the timeline lacks a base backup from which its last entry can be reached."""
        self.corruption_errors: list[str] = []

    def run(
        self, *, is_writer: bool, is_trusted: bool, cluster_ms: int, base_required_after: int
    ) -> None:
        """Refresh the timeline and run the maintenance tasks that are due.

        Only the writer takes regular base backups, merges segments and prunes old files. A node
        whose data is not trusted does not modify the archive at all.

        If `base_required_after` is not 0, replaying past that log index may not reproduce the
        database, so a newer base backup is required.
        """
        self._forget_deleted_files()
        self.timeline.refresh()
        has_unlisted_files = self._add_unlisted_files()
        self._update_status()
        if not is_trusted:
            return
        tasks: list[Callable[[], None]] = []
        # A merged segment must appear in storage listings before its source segments are deleted.
        if is_writer and not has_unlisted_files:
            tasks.append(partial(retention.delete_merged, self.timeline, self._check_stop))
        tasks.append(partial(self._upload_restored_files, is_writer=is_writer))
        if is_writer:
            # Prune first, since that may free up space for the remaining tasks.
            tasks.append(partial(self._prune, cluster_ms))
            tasks.append(partial(self._take_base_if_due, cluster_ms, base_required_after))
            tasks.append(self._merge_if_due)
        else:
            self._schedule = None  # The writer makes the daily checks in the meantime.
        self._run_tasks(tasks)

    def _run_tasks(self, tasks: list[Callable[[], None]]) -> None:
        """Run all tasks even if some fail, and then raise one of their errors.

        For example, base backups must still be uploaded if the storage backend denies deletions.
        """
        errors = []
        for task in tasks:
            try:
                task()
            except ArchiveError as error:
                errors.append(error)
            self._update_status()
        if errors:
            # The caller must learn of a file that was left behind, in order to delay its retry.
            raise next((error for error in errors if isinstance(error, FileLeftBehind)), errors[0])

    def _forget_deleted_files(self) -> None:
        """Stop tracking unusable files that no longer exist."""
        timeline = self.timeline
        deleted = [file for file in timeline.unusable if not timeline.location.exists(file.name)]
        for file in deleted:
            del timeline.unusable[file]

    def _add_unlisted_files(self) -> bool:
        """Add newly written files that the storage listing omits. Return True if any were added."""
        timeline = self.timeline
        known_files = {*timeline.bases, *timeline.segments, *timeline.unusable}
        candidates = self._unlisted_files
        self._unlisted_files = []
        for file in candidates:
            if file not in known_files and timeline.location.exists(file.name):
                self._add_file(file)
        return bool(self._unlisted_files)

    def _add_file(self, file: ArchiveFile) -> None:
        self._unlisted_files.append(file)
        listing = self.timeline.bases if file.kind == files.BASE else self.timeline.segments
        listing.append(file)
        listing.sort()

    def _last_archived_index(self) -> int:
        return max((segment.last for segment in self.timeline.segments), default=0)

    def _update_status(self) -> None:
        """Update the public attributes, and log any newly detected corruption."""
        timeline = self.timeline
        spans = timeline.spans()
        self.spans = spans
        self.needs_base = not spans or spans[-1].last < self._last_archived_index()
        messages = [
            str(error)
            for error in timeline.unusable.values()
            if isinstance(error, ArchiveFileCorrupt)
        ]
        for message in messages:
            if message not in self.corruption_errors:
                logger.error("Found corruption in %s. %s", timeline.location.label, message)
        self.corruption_errors = messages

    # -- Base backups --------------------------------------------------------------------------

    def _take_base_if_due(self, cluster_ms: int, base_required_after: int) -> None:
        if self._is_base_due(cluster_ms, base_required_after):
            with self._staging.verified_snapshot(self._check_stop) as (index, path):
                self._upload_base(path, self._wait_for_archived_entry(index))

    def _is_base_due(self, cluster_ms: int, base_required_after: int) -> bool:
        if self.needs_base:
            return True
        newest_base = self.timeline.bases[-1]
        if newest_base.last <= base_required_after:
            return True
        if self._schedule is None or self._schedule.base != newest_base:
            self._schedule = BaseSchedule(
                self.timeline,
                cluster_ms=cluster_ms,
                retention_ms=self._retention_ms,
                check_stop=self._check_stop,
            )
        return self._schedule.is_due(cluster_ms, self._staging.database_bytes())

    def _wait_for_archived_entry(self, index: int) -> FeedEntry:
        """Wait until an entry has been archived, and return it.

        Uploading a base backup before its entry would leave a gap in the timeline.
        """
        for _ in range(SEGMENT_POLLS_MAX):
            self.timeline.refresh()
            self._add_unlisted_files()
            if any(segment.first <= index <= segment.last for segment in self.timeline.segments):
                return next(self.timeline.entries(index, index))
            self._check_stop()
            time.sleep(POLL_INTERVAL_S)
        raise ArchiveError(
            f"Cannot upload the base backup because entry {index} has not been archived yet."
        )

    def _upload_restored_files(self, *, is_writer: bool) -> None:
        """Upload restored databases as base backups, and delete obsolete staged files."""
        restore_segments = {
            segment.last: segment
            for segment in self.timeline.segments
            if segment.kind == files.RESTORE
        }
        last_archived_index = self._last_archived_index()
        for index in self._staging.restore_indexes():
            if index > last_archived_index:
                continue
            segment = restore_segments.get(index)
            if segment is not None and self._should_upload_restore(index):
                seen_at = self._restore_seen_at.setdefault(index, time.monotonic())
                if not is_writer and time.monotonic() - seen_at < RESTORE_UPLOAD_DELAY_S:
                    continue
                path = self._staging.restore_path(index)
                self._staging.check_space(path.stat().st_size)
                entry = FeedEntry(index, 0, segment.cluster_ms, segment.latest_ms, None)
                self._upload_base(path, entry)
            self._staging.delete_restore(index)

    def _should_upload_restore(self, index: int) -> bool:
        has_base = any(base.last == index for base in self.timeline.bases)
        return not has_base and self._staging.is_restore_complete(index)

    def _upload_base(self, path: Path, entry: FeedEntry) -> None:
        # A cluster with a diverged history may have extended the timeline while the file was
        # being prepared.
        state = local_state(path)
        if state is None or state.time_ms != entry.cluster_ms:
            raise ArchiveError(
                f"Cannot upload the base backup because entry {entry.index} of timeline "
                f"{self.timeline.path} was not written by this cluster."
            )
        self._check_space(path.stat().st_size)
        with path.open("rb") as database, TemporaryFile(dir=self._staging.directory) as scratch:
            base = write_base(
                self.timeline,
                database,
                scratch,
                entry=entry,
                machine=self._machine,
                check_stop=self._check_stop,
            )
        self._add_file(base)
        logger.info(
            "Group %s: Archived a base backup at log index %d.", self._archive.group, base.last
        )

    # -- Merging and pruning -------------------------------------------------------------------

    def _merge_if_due(self) -> None:
        unmerged = retention.unmerged_segments(self.timeline)
        if len(unmerged) < MERGE_COUNT:
            return
        self._check_space(0)  # Require only the minimum free space.
        # A file is pruned as a whole, so merging across a base backup would retain expired entries.
        base_indexes = [base.last for base in self.timeline.bases]
        for _, sources in groupby(unmerged, lambda file: bisect_right(base_indexes, file.last)):
            for segment in retention.merge(
                self.timeline, deque(sources), machine=self._machine, check_stop=self._check_stop
            ):
                self._add_file(segment)

    def _prune(self, cluster_ms: int) -> None:
        def is_expired(base: ArchiveFile) -> bool:
            # Require both clocks to agree. The wall clock can jump forward, whereas cluster time
            # never jumps but is paused during outages.
            age_ms = min(cluster_ms - base.cluster_ms, unix_ms() - base.latest_ms)
            return age_ms >= self._retention_ms

        def is_intact(base: ArchiveFile) -> bool:
            # If the storage denies deletions, don't download the base backup again at every retry.
            check = (base, cluster_ms // DAY_MS)
            if check != self._last_verified and not self.timeline.is_intact(base):
                return False
            self._last_verified = check
            return True

        location = self.timeline.location
        if isinstance(location, DirectoryLocation):
            location.remove_abandoned(self.timeline.path)
        # Other timelines are never pruned, because there is no way to tell whether their site has
        # been shut down or is merely idle. They may also have the last copy of missing writes.
        retention.prune(self.timeline, is_expired, is_intact, self._check_stop)
