"""Tells the operator of the other timelines in the archive: another site's, or this site's data."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from django.db import DEFAULT_DB_ALIAS

from raftdjango.archive import ArchiveError, files
from raftdjango.archive.reader import has_data, wrote_beside
from raftdjango.archive.timeline import local_time
from raftdjango.client.local_database import has_project_tables
from raftdjango.conf import replicated_aliases

if TYPE_CHECKING:
    from pathlib import Path

    from raftdjango.archive import Archive, Timeline

ACTIVE_MS = 24 * 3_600_000
"""For how long after its last write another cluster counts as a writer."""


class Neighbours:
    """What a node has last seen of the other timelines. The event loop reads its attributes."""

    def __init__(self, archive: Archive, database: Path) -> None:
        self._archive, self._database = archive, database
        self._has_data = False
        self.writers: list[str] = []
        """The timelines that other clusters write."""
        self.site = ""
        """The text of the problem that this cluster is empty and another timeline is not."""

    @property
    def sharing(self) -> str:
        """The text of the problem that another cluster writes here."""
        directories = " and ".join(f"{self._archive.group}/{name}" for name in self.writers)
        return directories and (
            f"Another cluster writes to the archive in {self._archive.place.label} too, in "
            f"{directories}. Commands here leave that alone. Give the site that came later, such as "
            "staging, an ARCHIVE of its own, and restart its raftnodes. Then move that site's "
            "folder out of this archive, which ends this warning a little later, or wait a day."
        )

    def look(self, own_name: str, now_ms: int) -> None:
        """List the archive. Without other timelines, that is one request."""
        archive = self._archive
        others = [archive.timeline(name) for name in sorted(archive.names()) if name != own_name]
        own = archive.timeline(own_name)
        self.writers = [each.name for each in others if _is_written(each, own, now_ms)]
        self.site = self._describe_site(own, others) if others else ""

    def _describe_site(self, own: Timeline, others: list[Timeline]) -> str:
        has_tables = has_project_tables(self._database)
        # Other databases, such as a shard without tenants, may stay as `migrate` has left them.
        if self._has_data or (has_tables and self._archive.group != DEFAULT_DB_ALIAS):
            return ""
        own.refresh()
        if (has_tables and not own.segments) or (own.segments and has_data(own)):
            self._has_data = bool(own.segments)
            return ""
        for each in others:
            each.refresh()
        if not (full := [each for each in others if each.bases and has_data(each)]):
            return ""
        command = "manage.py raftctl restore --all --as-of latest"
        if len(replicated_aliases()) > 1 and not has_tables:
            command += ". If the other databases have their data, replace --all by --database"
        return (
            f"This cluster has no data, but the archive in {self._archive.place.label} has a "
            f"site, up to {local_time(max(each.end.latest_ms for each in full))}. To bring that "
            f"back: {command}. If this is another site, give it an ARCHIVE of its own."
        )


def _is_written(other: Timeline, own: Timeline, now_ms: int) -> bool:
    with suppress(ArchiveError):  # Another site's folder may be closed to this one.
        end = max(other.listed(files.RECENT), key=lambda each: each.last, default=None)
        if end is not None and now_ms - end.latest_ms < ACTIVE_MS:
            own.bases = own.bases or own.listed(files.BASES)
            return bool(own.bases) and wrote_beside(end, own)
    return False
