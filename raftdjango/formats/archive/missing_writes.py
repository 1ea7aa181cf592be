"""The records of archived writes that a site is missing, for example after a disk rollback.

The records are stored in the timeline that contains the writes, because the site's own disks have
just proved unreliable. Every record is an empty file whose name has all the information. No record
is ever replaced or deleted, since a bucket may forbid that.

`node/archiving/missing_writes.py` finds the writes, and `ops/restore/missing_writes.py` resolves
them.
"""

from __future__ import annotations

import io
import json
import re
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.formats.archive.timeline import local_time

if TYPE_CHECKING:
    from pathlib import Path

    from raftdjango.formats.archive.reader import Archive
    from raftdjango.formats.archive.timeline import Timeline

DIRECTORY = "missing"
WATCHED = "watched"
"""Marks a timeline that release 0.9 or later has used. No other timeline is ever reported."""
COUNT_MAX = 10_000
"""Counting stops at this many writes, so that a long timeline does not delay the report."""

# Storage backends that never overwrite files append a suffix if the name is already in use.
_FINDING_PATTERN = re.compile(
    r"found_(\d+)_(\d+)_(\d+)_(\d+)_(\d+)_((?:[0-9a-f]{2})+-\d+)(?:_\w+)?"
)
_RESOLVED_PATTERN = re.compile(r"resolved_(\d+)_(\d+)(?:_\w+)?")


class Finding(NamedTuple):
    """A range of one timeline's entries that contains writes which another timeline is missing."""

    timeline: str
    first: int
    last: int
    write_count: int
    earliest_ms: int
    latest_ms: int
    missing_from: str
    """The name of the timeline that is missing the writes."""

    @property
    def file_name(self) -> str:
        return "_".join(["found", *map(str, self[1:])])

    def describe(self) -> str:
        """Return a sentence that says which writes are missing."""
        amount = describe_count(self.write_count)
        return (
            f"The database is missing {amount} that the archive has in timeline {self.timeline} "
            f"(log entries {self.first} to {self.last}, from {local_time(self.earliest_ms)} to "
            f"{local_time(self.latest_ms)})."
        )


def describe_count(write_count: int) -> str:
    amount = "1 write" if write_count == 1 else f"{write_count:,} writes"
    return f"at least {amount}" if write_count >= COUNT_MAX else amount


class Records:
    """The records of one timeline, as of the time when this object was created."""

    def __init__(self, timeline: Timeline) -> None:
        self._timeline = timeline
        _, names = timeline.location.list(f"{timeline.path}/{DIRECTORY}")
        self.is_watched = WATCHED in names
        self.findings: list[Finding] = []
        self._resolved_ranges: list[tuple[int, int]] = []
        for name in names:
            if match := _FINDING_PATTERN.fullmatch(name):
                first, last, count, earliest_ms, latest_ms = map(int, match.groups()[:5])
                self.findings.append(
                    Finding(timeline.name, first, last, count, earliest_ms, latest_ms, match[6])
                )
            elif match := _RESOLVED_PATTERN.fullmatch(name):
                self._resolved_ranges.append((int(match[1]), int(match[2])))

    def is_resolved(self, first: int, last: int) -> bool:
        """Return whether the operator has restored or dismissed a range of entries."""
        return any(start <= first and last <= end for start, end in self._resolved_ranges)

    def open_findings(self, missing_from: str | None) -> list[Finding]:
        """Return the unresolved findings of the named timeline, or of any timeline for None."""
        return [
            finding
            for finding in self.findings
            if missing_from in {None, finding.missing_from}
            and not self.is_resolved(finding.first, finding.last)
        ]

    def add(self, finding: Finding) -> None:
        if finding not in self.findings:
            _save_once(self._timeline, finding.file_name)

    def resolve(self, first: int, last: int) -> None:
        """Record that the operator has restored or dismissed a range of entries."""
        _save_once(self._timeline, f"resolved_{first}_{last}")


def read_findings(file: Path) -> list[Finding]:
    """Return a node's own copy of the open findings of one database."""
    try:
        return [Finding(*fields) for fields in json.loads(file.read_bytes())]
    except (OSError, ValueError, TypeError):
        return []  # The archive has the findings too.


def pass_on(archive: Archive, source: str, cluster_id: bytes) -> None:
    """Record that a cluster which was restored from a timeline is missing the same writes."""
    names = archive.timeline_names()
    if source not in names or archive.timeline(source).cluster_id == cluster_id:
        return
    for timeline in map(archive.timeline, set(names) - {source}):
        records = Records(timeline)
        for finding in records.open_findings(source):
            records.add(finding._replace(missing_from=f"{cluster_id.hex()}-1"))


def mark_as_watched(timeline: Timeline) -> None:
    _save_once(timeline, WATCHED)


def _save_once(timeline: Timeline, name: str) -> None:
    path = f"{timeline.path}/{DIRECTORY}/{name}"
    if not timeline.location.exists(path):
        timeline.location.save(path, io.BytesIO(b""))
