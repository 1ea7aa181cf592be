"""The slow work on a timeline, beside the writing of entries: bases, merging and pruning."""

from __future__ import annotations

import logging
import time
from collections import deque
from functools import partial
from tempfile import TemporaryFile
from typing import TYPE_CHECKING

from raftdjango.archive import ArchiveError, retention
from raftdjango.archive import files as pieces
from raftdjango.archive.errors import ArchiveFileCorrupt
from raftdjango.archive.writing import write_base
from raftdjango.client.local_database import local_state
from raftdjango.entries.feed import FeedEntry
from raftdjango.fileio.locations import DirectoryLocation
from raftdjango.node.archiving.clock import unix_ms

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from raftdjango.archive import Archive, ArchiveFile, Span, Timeline
    from raftdjango.node.archiving.base_backups import BaseFiles

logger = logging.getLogger("raftdjango.node")

HOUR_MS = 3_600_000
BASE_EVERY_MS = 24 * HOUR_MS
BASE_ENTRIES = 1_000_000
"""So many entries get a new base sooner, but not within an hour. That keeps restores short."""
MERGE_COUNT = 150
"""So many recent segments are merged: five minutes' worth on a busy site."""
POLL_S, SEGMENT_POLLS = 0.5, 120
RESTORE_WAIT_S = 600.0
"""How long a node waits for the writer to upload a restored file, before it uploads its own."""


class Upkeep:
    """Looks after one timeline. One thread uses it, and the event loop reads its attributes."""

    def __init__(
        self,
        archive: Archive,
        name: str,
        *,
        files: BaseFiles,
        machine: str,
        kept_ms: int,
        pause: Callable[[], None],
        check_space: Callable[[int], None],
    ) -> None:
        """`pause()` raises when the work must end, and `check_space(bytes)` if those do not fit."""
        self._archive = archive
        self.timeline: Timeline = archive.timeline(name)
        self._files = files
        self._machine = machine
        self._kept_ms = kept_ms
        self._pause = pause
        self._check_space = check_space
        self._unlisted: list[ArchiveFile] = []
        """What this node has written, and a storage that lists slowly may not show yet."""
        self._restores_seen: dict[int, float] = {}
        self.spans: list[Span] = []
        self.lacks_base = True
        """Whether no base leads to the end of the timeline."""
        self.damage: list[str] = []

    def run(self, *, is_writer: bool, is_trusted: bool, cluster_ms: int, base_after: int) -> None:
        """Survey the timeline, and as its writer do what is due.

        `base_after` is an entry across which replaying may not give the database as it was, or 0.
        """
        timeline = self.timeline
        for piece in [each for each in timeline.unusable if not timeline.place.exists(each.name)]:
            del timeline.unusable[piece]
        timeline.refresh()
        unlisted = self._add_unlisted()
        self._survey()
        if not is_trusted:
            return
        steps: list[Callable[[], None]] = [partial(self._write_restores, is_writer=is_writer)]
        if is_writer:
            steps += [
                partial(self._prune, cluster_ms),  # This may make room for the others.
                partial(self._renew_base, cluster_ms, base_after),
                self._merge,
            ]
            if not unlisted:  # A reader must find the merged segment before its parts go.
                steps.insert(0, partial(retention.delete_merged, self.timeline, self._pause))
        errors = []
        for step in steps:
            try:
                step()
            except ArchiveError as error:  # A storage that deletes nothing still gets bases.
                errors.append(error)
            self._survey()
        if errors:
            raise errors[0]

    def _add_unlisted(self) -> bool:
        timeline = self.timeline
        known = {*timeline.bases, *timeline.segments, *timeline.unusable}
        unlisted, self._unlisted = self._unlisted, []
        for piece in unlisted:
            if piece not in known and timeline.place.exists(piece.name):
                self._add(piece)
        return bool(self._unlisted)

    def _add(self, piece: ArchiveFile) -> None:
        self._unlisted.append(piece)
        listed = self.timeline.bases if piece.kind == pieces.BASE else self.timeline.segments
        listed.append(piece)
        listed.sort()

    def _survey(self) -> None:
        timeline = self.timeline
        self.spans = spans = timeline.spans()
        end = max((each.last for each in timeline.segments), default=0)
        self.lacks_base = not spans or spans[-1].last < end
        damage = [
            str(each) for each in timeline.unusable.values() if isinstance(each, ArchiveFileCorrupt)
        ]
        for reason in damage:
            if reason not in self.damage:
                logger.error("In the archive in %s, %s", timeline.place.label, reason)
        self.damage = damage

    # -- bases ---------------------------------------------------------------------------------

    def _renew_base(self, cluster_ms: int, base_after: int) -> None:
        if self._is_base_due(cluster_ms, base_after):
            with self._files.confirmed_copy(self._pause) as (index, path):
                self._write_base(path, self._archived_entry(index))

    def _is_base_due(self, cluster_ms: int, base_after: int) -> bool:
        if self.lacks_base or (base := self.timeline.bases[-1]).last <= base_after:
            return True
        entries, age_ms = self.spans[-1].last - base.last, cluster_ms - base.cluster_ms
        if entries >= BASE_ENTRIES and age_ms >= HOUR_MS:
            return True
        return entries > 0 and age_ms >= min(BASE_EVERY_MS, self._kept_ms // 2)

    def _archived_entry(self, index: int) -> FeedEntry:
        """Wait for the segment with this entry. A base that came first would follow a gap."""
        for _ in range(SEGMENT_POLLS):
            self.timeline.refresh()
            self._add_unlisted()
            if any(each.first <= index <= each.last for each in self.timeline.segments):
                return next(self.timeline.entries(index, index))
            self._pause()
            time.sleep(POLL_S)
        raise ArchiveError(f"A base copy is ready, but the archive still lacks its entry {index}.")

    def _write_restores(self, *, is_writer: bool) -> None:
        timeline = self.timeline
        ends = {each.last: each for each in timeline.segments if each.kind == pieces.RESTORE}
        end = max((each.last for each in timeline.segments), default=0)
        for index in [each for each in self._files.restores() if each <= end]:
            piece = ends.get(index)
            is_wanted = piece is not None and all(base.last != index for base in timeline.bases)
            if piece is not None and is_wanted and self._files.is_finished(index):
                seen_at = self._restores_seen.setdefault(index, time.monotonic())
                if not is_writer and time.monotonic() - seen_at < RESTORE_WAIT_S:
                    continue
                path = self._files.restored(index)
                self._files.check_space(path.stat().st_size)
                self._write_base(path, FeedEntry(index, 0, piece.cluster_ms, piece.latest_ms, None))
            self._files.drop(index)

    def _write_base(self, path: Path, entry: FeedEntry) -> None:
        # Another history may have continued the timeline while the file was made.
        if (state := local_state(path)) is None or state.time_ms != entry.cluster_ms:
            raise ArchiveError(
                f"A base copy is ready, but entry {entry.index} of {self.timeline.path} is not "
                "this cluster's."
            )
        self._check_space(path.stat().st_size)
        with path.open("rb") as file, TemporaryFile(dir=self._files.directory) as scratch:
            base = write_base(
                self.timeline, file, scratch, entry=entry, machine=self._machine, pause=self._pause
            )
        self._add(base)
        logger.info(
            "Group %s: the archive has a base copy at entry %d", self._archive.group, base.last
        )

    # -- merging and pruning -------------------------------------------------------------------

    def _merge(self) -> None:
        timeline = self.timeline
        if len(waiting := retention.unmerged(timeline)) >= MERGE_COUNT:
            self._check_space(0)
            for piece in retention.merge(
                timeline, deque(waiting), machine=self._machine, pause=self._pause
            ):
                self._add(piece)

    def _prune(self, cluster_ms: int) -> None:
        def is_old(base: ArchiveFile) -> bool:
            # A clock may jump ahead. Cluster time does not, but it stands still during outages.
            return min(cluster_ms - base.cluster_ms, unix_ms() - base.latest_ms) >= self._kept_ms

        if isinstance(place := self.timeline.place, DirectoryLocation):
            place.remove_abandoned(self.timeline.path)
        # Other timelines stay whole: nothing shows whether their site has ended or is only quiet.
        retention.prune(self.timeline, is_old, self._pause)
