"""Runs the archiving of one group in two threads, and reports on it.

One thread writes entries, and the other does the slow work. The event loop and the applier never
wait for either, so an archive that is missing, full or slow delays no write. The threads last, unlike
those of `offload`, because a storage such as S3 keeps its connection in the thread that uses it.
"""

from __future__ import annotations

import asyncio
import logging
import math
import threading
from collections import deque
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from raftcore.types import Role
from raftdjango.archive import Archive, ArchiveError
from raftdjango.archive import files as pieces
from raftdjango.archive.writing import open_private_location
from raftdjango.entries import RESTORE_FORMAT_VERSION, Barrier, member_name
from raftdjango.fileio.locations import DirectoryLocation
from raftdjango.fileio.space import shortage
from raftdjango.node.archiving import maintenance
from raftdjango.node.archiving.applied import FeedGap
from raftdjango.node.archiving.base_backups import BaseFiles
from raftdjango.node.archiving.other_timelines import Neighbours
from raftdjango.node.archiving.segments import SegmentWriter
from raftdjango.node.archiving.site_mark import mark_site
from raftdjango.node.context import Part
from raftdjango.node.limits import LOG_KEPT_BYTES
from raftdjango.node.problems import DIFFERING, Blocks, Kind, sentence
from raftdjango.node.tasks import Stopped, every, offload, post

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from raftdjango.node.archiving.feed import Feed
    from raftdjango.node.database.comparing import Comparer
    from raftdjango.node.raft.replication import Replication
    from raftdjango.node.raft.state import GroupState
    from raftdjango.wire.status import ArchiveStatus, Status

logger = logging.getLogger("raftdjango.node")

WRITE_S = 2.0
"""The time between two segments, and between two looks of the other nodes is twice as long."""
TAKE_OVER_S = 4.0
"""An entry waits so long before the first other node steps in, and `WRITE_S` more for each next."""
GAP_S = 30.0
"""How much longer a node waits that would leave a gap. Another may still have the entries."""
SURVEY_S = 300.0
"""The time between two surveys of the whole timeline, while nothing calls for one."""
NEIGHBOURS_S = 30.0
"""The time between two looks for what other clusters have written."""
RETRY_S = 2.0
"""The first pause before another survey while something is lacking. It doubles each time."""
RETRY_MAX_S = 30.0
LAST_WRITE_S = 3.0
"""How long a clean stop waits for the last entries to be archived."""
LATE_S = 60.0
"""A lag or an error is a problem of the cluster's health once it has lasted for so long."""


class Archiver(Part):
    """Keeps the archive of one group up to date, together with those of the other nodes."""

    def __init__(
        self, state: GroupState, feed: Feed, comparer: Comparer, raft: Replication
    ) -> None:
        self._state, self._opened, self._feed = state, state.opened, feed
        self._comparer, self._proposals = comparer, raft.proposals
        loop = asyncio.get_running_loop()
        compare = partial(post, loop, comparer.propose)
        self._write_entry = partial(post, loop, raft.proposals.submit_own, Barrier())
        self._files = BaseFiles(state.database, state.directory, compare=compare)
        comparer.on_comparison = self._files.on_comparison
        state.opened.applier.on_restore = self._on_restore
        raft.compaction.unneeded_by_feed = feed.unneeded_index
        state.problems.watch(Kind.ARCHIVE, lambda: self._facts()["problem"])
        state.problems.watch(Kind.ARCHIVE_HAS_THE_SITE, self._describe_site)
        self._was_restored = False
        self._archive: Archive | None = None
        self._neighbours: Neighbours | None = None
        self._greeted: set[str] = set()
        self._marked = ""
        """The timeline that is known to name its site."""
        self._segments: SegmentWriter | None = None
        self._upkeep: maintenance.Upkeep | None = None
        self._waiting: deque[tuple[float, int]] = deque()
        """Since when entries are not known to be archived, each time with the last of them."""
        self._rank = 0
        self._looked_at = self._whole_at = self._nudged_at = state.now()
        self._look_s = 0.0
        """How long the last look took. The slower the storage, the longer a writer may need."""
        self._ahead_since = 0.0
        self._errors: dict[str, tuple[float, str]] = {}
        """For each thread whose work fails: since when, and the latest message."""
        self._is_ending = threading.Event()
        self._is_closed = threading.Event()
        self._needs_survey = threading.Event()
        self._threads = [
            threading.Thread(target=run, name=f"raft-{name}-{state.name}", daemon=True)
            for name, run in (("archive", self._follow), ("upkeep", self._keep_up))
        ]

    # -- on the event loop ---------------------------------------------------------------------

    async def run(self) -> None:
        for thread in self._threads:
            thread.start()
        await every(1.0, self._tick)

    def status(self) -> Status:
        return {"archive": self._facts()}

    async def finish(self) -> None:
        """Write the last entries before a clean stop, unless that takes long."""
        self._is_ending.set()
        await offload(self._threads[0].join, LAST_WRITE_S)

    async def close(self) -> None:
        """Begin no further work. A thread that waits for the storage is left behind."""
        self._is_closed.set()
        self._is_ending.set()
        self._needs_survey.set()

    def _tick(self) -> None:
        """Note which entries wait, and this node's place among those that may step in."""
        state, waiting, now = self._state, self._waiting, self._state.now()
        archived = self._segments.index if self._segments else self._feed.first_index - 1
        while waiting and waiting[0][1] <= archived:
            waiting.popleft()
        if state.applied_index > (waiting[-1][1] if waiting else archived):
            # The longer the wait, the fewer times are kept.
            is_soon = len(waiting) > 1 and 100 * (now - waiting[-1][0]) < now - waiting[0][0]
            waiting.append((waiting.pop()[0] if is_soon else now, state.applied_index))
        # The leader comes last, since it has the most to do.
        leader = member_name(state.leader or "")
        names = sorted(
            {*self._opened.roster.members, state.machine}, key=lambda n: (n == leader, n)
        )
        self._rank = names.index(state.machine)
        self._tell_of_neighbours()
        if not self._lacks_base:
            self._whole_at = now
        elif self._is_stalled(now):
            # Nodes step in for entries that wait. An idle cluster has none, and needs a base too.
            self._nudged_at = now
            self._proposals.submit_own(Barrier())

    def _tell_of_neighbours(self) -> None:
        if (neighbours := self._neighbours) is None:
            return
        self._state.problems[Kind.ARCHIVE_IS_SHARED] = neighbours.sharing
        if new := set(neighbours.writers) - self._greeted:
            # An entry shows that this site lives, so no reader takes the other for its successor.
            self._greeted |= new
            self._proposals.submit_own(Barrier())

    def _describe_site(self) -> str:
        # The next look may be minutes away, and a second restore would undo the writes until then.
        return self._neighbours.site if self._neighbours and not self._was_restored else ""

    def _on_restore(self, index: int, path: Path) -> None:
        self._was_restored = True
        self._files.on_restore(index, path)

    def _is_stalled(self, now: float) -> bool:
        segments = self._segments
        if segments is None or self._errors or self._is_distrusted():
            return False
        has_entries = self._waiting and self._feed.first_index <= self._state.applied_index
        if has_entries or (segments.is_writer and not segments.would_leave_gap):
            return False
        return now - max(self._whole_at, self._nudged_at) >= TAKE_OVER_S

    @property
    def _lacks_base(self) -> bool:
        """Whether no base is known to lead to this node's entries."""
        if self._upkeep is None or self._segments is None:
            return True
        has_gap = self._segments.would_leave_gap and not self._is_distrusted()
        return self._upkeep.lacks_base or has_gap

    def _facts(self) -> ArchiveStatus:
        """Return what this node knows of the archive, for its status."""
        now, segments = self._state.now(), self._segments
        spans = self._upkeep.spans if self._upkeep else []
        is_whole = not self._lacks_base
        # Between two looks, the writer is taken to keep its pace.
        is_current = now - self._looked_at < 3 * WRITE_S and "archive" not in self._errors
        lag_s = self._waited_s(self._looked_at if is_current else now)
        since, error = min(self._errors.values(), default=(now, ""))
        problem, machine = "", self._state.machine
        if lag_s >= LATE_S:
            problem = f"{machine} finds the latest writes missing in the archive. {error}"
        elif now - self._whole_at >= LATE_S and not is_whole:
            problem = f"The archive has no base copy for the latest writes yet. {error}"
        elif now - since >= LATE_S:
            problem = f"{machine} has trouble with the archive. {error}"
        elif self._upkeep and self._upkeep.damage:
            problem = f"In the archive, {self._upkeep.damage[0]} Delete it."
        return {
            "place": str(self._state.settings.archive),
            "timeline": segments.timeline.name if segments and not segments.is_guess else None,
            "index": (segments.own_index or None) if segments else None,
            "writer": end.machine if segments and (end := segments.end) else None,
            "lag_s": round(lag_s, 1),
            "oldest_time": spans[0].first_ms / 1000 if spans else None,
            "complete_since": spans[-1].first_ms / 1000 if spans and is_whole else None,
            "clock_ahead_s": round(self._feed.clock.ahead_ms() / 1000),
            "error": error,
            "problem": problem and sentence(problem.strip()),
        }

    # -- the thread that writes entries --------------------------------------------------------

    def _follow(self) -> None:
        while True:
            # An empty timeline has no moment at all, so its first base is urgent.
            is_begun = self._errors or (self._segments is not None and self._segments.end)
            if self._is_ending.wait(WRITE_S if is_begun else WRITE_S / 4):
                break
            self._attempt("archive", self._round)
        self._attempt("archive", self._round)

    def _round(self) -> None:
        state, feed = self._state, self._feed
        if any(state.problems[kind] for kind in DIFFERING):
            feed.forget()
            for index in self._files.restores():
                self._files.drop(index)
        if feed.knows_time or self._is_ending.is_set():
            feed.catch_up()
        # A base needs a comparison, and so that level.
        if not state.cluster_id or state.level < RESTORE_FORMAT_VERSION:
            return
        if self._segments is None:
            self._archive = Archive(open_private_location(self._state.settings.archive), state.name)
            self._segments = SegmentWriter(
                self._archive, feed, cluster_id=state.cluster_id, machine=state.machine
            )
        elif not self._is_look_due(self._segments):
            return
        self._look(self._segments)
        if not self._is_distrusted():
            self._segments.fill_gaps(self._before_segment)
            self._write(self._segments)
        if self._files.restores():
            self._needs_survey.set()
        self._looked_at = state.now()
        if (end := self._segments.end) is not None:
            # The last segment may be unfinished, or another history's.
            self._feed.read_index = min(end.first - 2, self._segments.own_index - 1)

    def _look(self, segments: SegmentWriter) -> None:
        before, name, began = segments.end, segments.timeline.name, self._state.now()
        segments.look()
        self._look_s = self._state.now() - began
        self._check_lead(segments)
        end, is_same = segments.end, segments.timeline.name == name
        if before is None or end is None or end.last < before.last or not is_same:
            self._needs_survey.set()

    def _write(self, segments: SegmentWriter) -> None:
        feed = self._feed
        has_entries = feed.last_index > max(segments.index, feed.first_index - 1)
        if has_entries and self._is_own_turn(segments):
            is_new, restores = segments.would_leave_gap or not segments.is_writer, segments.restores
            try:
                segments.write(self._before_segment)
            finally:
                is_new |= segments.restores > restores
                if segments.is_writer and (is_new or segments.recent >= maintenance.MERGE_COUNT):
                    self._needs_survey.set()

    def _is_look_due(self, segments: SegmentWriter) -> bool:
        waited_s = self._state.now() - self._looked_at
        if segments.is_up_to_date and "archive" not in self._errors:
            return waited_s >= NEIGHBOURS_S
        return waited_s >= 1.5 * WRITE_S or self._is_own_turn(segments)

    def _is_own_turn(self, segments: SegmentWriter) -> bool:
        if len(self._opened.roster.members) == 1:
            return True
        patience_s = TAKE_OVER_S + self._rank * WRITE_S + 4 * self._look_s
        if segments.would_leave_gap:
            patience_s += GAP_S
        elif self._is_ending.is_set():
            return True
        elif segments.is_writer:
            if self._state.now() - self._errors.get("upkeep", (math.inf,))[0] < LATE_S:
                return True
            patience_s += GAP_S  # Another node may have the space for a base.
        elif segments.end is None:
            patience_s -= TAKE_OVER_S
        return self._waited_s(self._state.now()) >= patience_s

    def _waited_s(self, now: float) -> float:
        """Return for how long the oldest entry has waited that is not known to be archived."""
        archived = self._segments.index if self._segments else 0
        since = next((at for at, index in self._waiting.copy() if index > archived), now)
        return max(now - since, 0.0)

    def _check_lead(self, segments: SegmentWriter) -> None:
        state = self._state
        if segments.index <= self._feed.last_index:
            self._ahead_since = 0.0
        elif state.now() - (since := self._ahead_since or state.now()) < TAKE_OVER_S:
            self._ahead_since = since
        else:
            self._ahead_since = 0.0
            has_all = state.role is Role.LEADER and state.core.commit_index < segments.index
            segments.check_lead(has_all_entries=has_all and state.has_caught_up)
            if has_all and segments.index > self._feed.last_index:
                self._write_entry()  # If the archive has another in its place, all nodes fork.

    def _before_segment(self) -> None:
        self._pause()
        self._check_space(pieces.SEGMENT_BYTES)

    # -- the thread that does the slow work ----------------------------------------------------

    def _keep_up(self) -> None:
        every_s = min(SURVEY_S, self._kept_ms / 4000)
        retry_s = RETRY_S
        self._needs_survey.wait()
        while not self._is_closed.is_set():
            self._needs_survey.clear()
            self._attempt("upkeep", self._survey)
            self._attempt("neighbours", self._look_around)
            if "upkeep" in self._errors:
                self._is_closed.wait(retry_s)
            elif self._lacks_base:
                self._needs_survey.wait(retry_s)
            else:
                self._rest(every_s)
                retry_s = RETRY_S / 2
            retry_s = min(2 * retry_s, RETRY_MAX_S)

    def _rest(self, seconds: float) -> None:
        """Wait for the next survey, and look for other timelines meanwhile."""
        for _ in range(looks := math.ceil(seconds / NEIGHBOURS_S)):
            if self._needs_survey.wait(seconds / looks):
                return
            self._attempt("neighbours", self._look_around)

    def _look_around(self) -> None:
        if self._archive is not None and self._segments is not None and not self._segments.is_guess:
            self._neighbours = self._neighbours or Neighbours(self._archive, self._state.database)
            with suppress(ArchiveError):  # The survey tells of an archive that fails.
                timeline, data_dir = self._segments.timeline, self._state.settings.data_dir
                self._neighbours.look(timeline.name, self._feed.clock.now_ms())
                if self._marked != timeline.name and mark_site(timeline, data_dir):
                    self._marked = timeline.name

    def _survey(self) -> None:
        archive, segments = self._archive, self._segments
        if archive is None or segments is None:
            return
        if self._upkeep is None or self._upkeep.timeline.name != segments.timeline.name:
            self._upkeep = maintenance.Upkeep(
                archive,
                segments.timeline.name,
                files=self._files,
                machine=self._state.machine,
                kept_ms=self._kept_ms,
                pause=self._pause,
                check_space=self._check_space,
            )
        self._upkeep.run(
            is_writer=segments.is_writer,
            is_trusted=not self._is_distrusted(),
            cluster_ms=self._opened.applier.state.time_ms,
            base_after=self._comparer.foreign_write_after,
        )

    @property
    def _kept_ms(self) -> int:
        return int(self._state.settings.archive_days * 24 * maintenance.HOUR_MS)

    # -- both threads --------------------------------------------------------------------------

    def _attempt(self, job: str, work: Callable[[], None]) -> None:
        try:
            self._pause()
            work()
        except Stopped:
            return
        except Exception as error:
            if self._is_closed.is_set():
                return
            reason = str(error)
            if not isinstance(error, ArchiveError):
                reason = (
                    f"Node {self._state.machine} cannot write to the archive: {reason.rstrip('.')}."
                )
            since, before = self._errors.get(job, (self._state.now(), ""))
            self._errors = self._errors | {job: (since, reason)}
            if not before:
                is_expected = isinstance(error, ArchiveError | FeedGap | OSError)
                logger.warning(
                    "Group %s: %s Writes go on, and the node keeps trying.",
                    self._state.name,
                    reason,
                    exc_info=not is_expected,
                )
        else:
            if job in self._errors:
                self._errors = {
                    each: reason for each, reason in self._errors.items() if each != job
                }
                logger.info("Group %s: the archive works again", self._state.name)

    def _is_distrusted(self) -> bool:
        """Return whether this node's verdicts or rows may be wrong. It then only reads."""
        return bool(self._state.problems.blocking(Blocks.ARCHIVE))

    def _pause(self) -> None:
        if self._is_closed.is_set():
            raise Stopped

    def _check_space(self, size: int) -> None:
        """Refuse to fill a disk that the database or the log needs."""
        assert self._archive is not None
        if (
            not isinstance(place := self._archive.place, DirectoryLocation)
            or not place.root.is_dir()
        ):
            return
        own = {each.stat().st_dev for each in (self._opened.group_dir, self._opened.database)}
        if place.root.stat().st_dev in own and (
            reason := shortage([place.root]) or shortage([place.root], size + LOG_KEPT_BYTES, 1)
        ):
            raise ArchiveError(f"The archive shares a disk with the database, and {reason}.")
