"""Warn the operator about other timelines in the archive.

Two situations are reported: another cluster is writing to the same archive, or this cluster is
empty while the archive contains data that the operator may want to restore.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from django.db import DEFAULT_DB_ALIAS

from raftdjango.backends.node_client.local_database import has_project_tables
from raftdjango.conf import replicated_aliases
from raftdjango.formats.archive import ArchiveError, files
from raftdjango.formats.archive.markers import Ownership
from raftdjango.formats.archive.reader import has_data, is_after_start
from raftdjango.formats.archive.timeline import local_time
from raftdjango.utils.advice import instruction

if TYPE_CHECKING:
    from pathlib import Path

    from raftdjango.formats.archive import Archive, ArchiveFile, Timeline
    from raftdjango.formats.archive.markers import Takeover

ACTIVITY_WINDOW_MS = 24 * 3_600_000
"""How long another cluster's timeline is considered active after its last write."""


class OtherTimelines:
    """The state of the archive's other timelines as of the last `refresh()`.

    The maintenance thread updates this object, and the event loop reads its public attributes.
    """

    def __init__(self, archive: Archive, database: Path) -> None:
        self._archive = archive
        self._database = database
        self._has_data = False
        self._last_index_without_data: dict[str, int] = {}
        """For each other timeline in which no data was found, the last log index that was read."""
        self.end_by_name: dict[str, ArchiveFile | None] = {}
        """The last recent segment of each other timeline, or None if it has no readable segment."""
        self.active_names: list[str] = []
        """Names of the timelines that other clusters are writing to."""
        self.empty_cluster_problem = ""
        """The warning shown if this cluster is empty but another timeline has data, or ""."""
        self.is_scanned = False
        """Whether an empty `empty_cluster_problem` means that there is no such problem."""

    @property
    def shared_archive_problem(self) -> str:
        """The warning shown if another cluster is writing to this archive, or ""."""
        directories = " and ".join(f"{self._archive.group}/{name}" for name in self.active_names)
        if not directories:
            return ""
        return (
            f"Another cluster is also writing to the archive in {self._archive.location.label}, "
            f"under {directories}. Commands run on this site ignore those files. Configure a "
            "separate ARCHIVE for the newer site (for example, staging) and restart its "
            "raftnodes. This warning clears shortly after you move that site's directory out of "
            "this archive, or one day after that site stops writing."
        )

    def refresh(self, own_name: str, now_ms: int) -> None:
        """Inspect the archive. This takes only one request if there are no other timelines."""
        archive = self._archive
        others = [
            archive.timeline(name) for name in sorted(archive.timeline_names()) if name != own_name
        ]
        own = archive.timeline(own_name)
        self._refresh_activity(own, others, now_ms)
        self.empty_cluster_problem = self._describe_empty_cluster(own, others) if others else ""
        # Only this cluster's own segments show whether its tables have data.
        is_undecided = others and not own.segments and archive.group == DEFAULT_DB_ALIAS
        if self.empty_cluster_problem or not is_undecided:
            self.is_scanned = True

    def _refresh_activity(self, own: Timeline, others: list[Timeline], now_ms: int) -> None:
        self.end_by_name = {other.name: _recent_end(other) for other in others}
        last_write_ms_by_name = {
            name: end.latest_ms
            for name, end in self.end_by_name.items()
            if end and _is_active(end, own, now_ms)
        }
        # A cluster that has reclaimed the archive is older than the cluster that it has displaced.
        takeover = self._read_takeover() if last_write_ms_by_name else None
        self.active_names = [
            name
            for name, last_write_ms in last_write_ms_by_name.items()
            if not (takeover and takeover.has_displaced(last_write_ms))
        ]

    def _read_takeover(self) -> Takeover | None:
        """Return the record with which the archive's current owner has taken it over."""
        with suppress(ArchiveError):  # A site outside containers needs no access to the markers.
            ownership = Ownership.read(self._archive.location, dict)
            return ownership.takeover_by(ownership.owner)
        return None

    def _describe_empty_cluster(self, own: Timeline, others: list[Timeline]) -> str:
        has_tables = has_project_tables(self._database)
        if not self._is_cluster_empty(own, has_tables=has_tables):
            return ""
        for timeline in others:
            timeline.refresh()
        restorable_timelines = [timeline for timeline in others if self._is_restorable(timeline)]
        if not restorable_timelines:
            return ""
        latest_ms = max(timeline.end.latest_ms for timeline in restorable_timelines)
        sentences = [
            f"This cluster has no data, but the archive in {self._archive.location.label} "
            f"contains a site's data up to {local_time(latest_ms)}. To restore it, "
            f"{instruction('restore', 'latest')}."
        ]
        if len(replicated_aliases()) > 1 and not has_tables:
            sentences.append(
                "If the other databases still have their data, use --database instead of --all."
            )
        sentences.append("If this is a different site, configure a separate ARCHIVE for it.")
        return " ".join(sentences)

    def _is_restorable(self, timeline: Timeline) -> bool:
        if not timeline.bases:
            return False
        # Proving that a timeline has no data means reading all of it, and the timeline of a cache's
        # database can be long. Don't repeat that unless the timeline has grown.
        if self._last_index_without_data.get(timeline.name) == timeline.end.last:
            return False
        if has_data(timeline):
            return True
        self._last_index_without_data[timeline.name] = timeline.end.last
        return False

    def _is_cluster_empty(self, own: Timeline, *, has_tables: bool) -> bool:
        if self._has_data:
            return False
        # It is normal for a non-default database, such as a shard without tenants, to contain only
        # what `migrate` created.
        if has_tables and self._archive.group != DEFAULT_DB_ALIAS:
            return False
        own.refresh()
        if not own.segments:
            return not has_tables
        if not has_data(own):
            return True
        # Cache the result, unless there are no readable segments.
        self._has_data = bool(own.segments)
        return False


def _recent_end(other: Timeline) -> ArchiveFile | None:
    with suppress(ArchiveError):  # This site may not have access to another site's directory.
        return max(other.list_files(files.RECENT), key=lambda segment: segment.last, default=None)
    return None


def _is_active(end: ArchiveFile, own: Timeline, now_ms: int) -> bool:
    """Return whether another timeline's last segment is recent and postdates the start of `own`."""
    if now_ms - end.latest_ms >= ACTIVITY_WINDOW_MS:
        return False
    if not own.bases:
        with suppress(ArchiveError):
            own.bases = own.list_files(files.BASES)
    return bool(own.bases) and is_after_start(end, own)
