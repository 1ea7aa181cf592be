"""Report the writes that the archive has and this cluster is missing.

There is one rule: a cluster is missing writes if another timeline with its cluster id contains a
write that is not in the cluster's history, and that the operator has neither restored nor
dismissed. `segments.py` moves to a new timeline as soon as the current one has a foreign entry, so
only the other timelines need to be examined. Retention never prunes them. The timelines of clusters
that were recovered from this cluster count too, because a disk image may predate the recovery.

The rule depends on what the archive contains, and not on having witnessed a fork. It therefore
doesn't matter which node forks, whether that node is killed, or how often disks are rolled back. A
restore stays in its timeline and a recovery changes the cluster id, so neither causes a report.

A finding is stored in the archive, where it outlives the log entries that prove it. Each node also
keeps a copy, in order to report the problem after a restart even if the archive is unreachable. If
the site is restored as a new cluster, the restore passes the open findings on to that cluster.
"""

from __future__ import annotations

import json
import logging
from itertools import islice
from operator import attrgetter
from typing import TYPE_CHECKING

from raftdjango.conf import database_arguments
from raftdjango.formats.archive import files
from raftdjango.formats.archive.errors import ArchiveError, ArchiveFileCorrupt
from raftdjango.formats.archive.missing_writes import COUNT_MAX, Finding, Records, read_findings
from raftdjango.formats.data_dir import layout
from raftdjango.formats.data_dir.cluster_id import ORIGIN_BYTES, recovery_count
from raftdjango.formats.entries import (
    MalformedCommand,
    Restore,
    Statement,
    WriteSet,
    decode_command,
)
from raftdjango.formats.system_tables.site_tables import HOSTING_TABLES
from raftdjango.formats.system_tables.transient import is_transient_operation
from raftdjango.node.archiving import heartbeats
from raftdjango.node.archiving.foreign_entries import ForeignEntries
from raftdjango.utils.advice import instruction
from raftdjango.utils.files import durable

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from pathlib import Path

    from raftdjango.formats.archive import Archive, ArchiveFile, Timeline
    from raftdjango.formats.entries import Operation
    from raftdjango.formats.entries.feed import FeedEntry
    from raftdjango.node.archiving.feed import Feed
    from raftdjango.node.archiving.segments import SegmentWriter

logger = logging.getLogger("raftdjango.node")

PROCESS_TABLES = frozenset(
    {*heartbeats.LEASE_COLUMNS, heartbeats.NOTICE_TABLE, "raft_named_lock", *HOSTING_TABLES}
)
"""The tables that only describe running processes. Even an idle site writes to them."""


class MissingWrites:
    """The open findings of one database.

    The segment thread calls `check()`, and the event loop reads `problem`.
    """

    def __init__(self, feed: Feed, *, group: str, data_dir: Path) -> None:
        self._feed = feed
        self._group = group
        self._file = data_dir / layout.MISSING_WRITES.format(group)
        self._saved_findings = read_findings(self._file)
        self._finding_by_timeline = {finding.timeline: finding for finding in self._saved_findings}
        self._examined_pairs: set[tuple[str, str]] = set()
        """The names of an own timeline and another timeline that have been compared."""
        self._examined_end_by_pair: dict[tuple[str, str], ArchiveFile | None] = {}
        """How far another timeline is known to have nothing that the own timeline is missing."""
        self.problem = self._describe()
        """The description of the missing writes and of the remedies, or ""."""

    def check(
        self, archive: Archive, writer: SegmentWriter, names: Iterable[str], *, is_trusted: bool
    ) -> None:
        """Update `problem`. `names` are the names of the archive's timelines.

        A node that is not trusted only reads the findings of other nodes.
        """
        own = writer.timeline
        self._finding_by_timeline.pop(own.name, None)
        other_names = {*names, *self._finding_by_timeline} - {own.name}
        try:
            for other in map(archive.timeline, sorted(other_names)):
                try:
                    records = Records(other)
                except ArchiveError:
                    if _is_related(other.name, own):
                        raise
                    continue  # This site may not have access to another site's directory.
                self._update_finding(other, own, records, is_trusted=is_trusted)
                # While the own timeline is empty, another history could still take its name.
                if writer.verified_index and other.name in self._finding_by_timeline:
                    records.add(self._finding_by_timeline[other.name])
        finally:
            self._publish()  # Report the problem even if the archive does not accept the record.

    def _update_finding(
        self, other: Timeline, own: Timeline, records: Records, *, is_trusted: bool
    ) -> None:
        findings = [*_recorded(other, own, records), *self._remembered(other, own, records)]
        # A clone's timeline may grow forever, so update an open finding only once per process.
        pair = (own.name, other.name)
        is_settled = findings and pair in self._examined_pairs
        if is_trusted and records.is_watched and not is_settled:
            findings += filter(None, [self._examine(other, own, records)])
            self._examined_pairs.add(pair)
        if findings:
            self._finding_by_timeline[other.name] = max(findings, key=_extent)
        else:
            self._finding_by_timeline.pop(other.name, None)

    def _remembered(self, other: Timeline, own: Timeline, records: Records) -> list[Finding]:
        """Return this node's copy of the finding, if the finding is still open."""
        finding = self._finding_by_timeline.get(other.name)
        if finding is None or not records.is_watched:
            return []
        if records.is_resolved(finding.first, finding.last):
            return []
        # A recovered cluster continues this node's history, so it is missing the same writes.
        was_recovered = not finding.missing_from.startswith(own.cluster_id.hex())
        is_inherited = was_recovered and _is_related(finding.missing_from, own)
        if is_inherited or finding.missing_from == own.name:
            return [finding._replace(missing_from=own.name)]
        return []

    def _examine(self, other: Timeline, own: Timeline, records: Records) -> Finding | None:
        """Compare another timeline with this node's history, unless nothing has changed."""
        if other.cluster_id != own.cluster_id and not _is_successor(other, own):
            return None
        end = max(other.list_files(files.RECENT), key=attrgetter("last"), default=None)
        pair = (own.name, other.name)
        if pair in self._examined_end_by_pair and self._examined_end_by_pair[pair] == end:
            return None
        last_index = self._feed.last_index
        foreign = ForeignEntries(other, self._feed)
        segments = foreign.segments()
        writes = list(islice(_unresolved_writes(foreign, segments, records), COUNT_MAX))
        if writes:
            return _create_finding(other, own, segments, writes)
        if end is None or end.last <= last_index or end in segments:
            self._examined_end_by_pair[pair] = end
        return None

    def _publish(self) -> None:
        problem = self._describe()
        if problem and problem != self.problem:
            logger.critical("Group %s: %s", self._group, problem)
        self.problem = problem
        findings = sorted(self._finding_by_timeline.values())
        if findings == self._saved_findings:
            return
        if findings:
            durable.write_atomically(self._file, json.dumps(findings))
        else:
            durable.remove(self._file)
        self._saved_findings = findings

    def _describe(self) -> str:
        findings = sorted(self._finding_by_timeline.values(), key=attrgetter("latest_ms"))
        if not findings:
            return ""
        sentences = [finding.describe() for finding in reversed(findings)]
        sentences.append(
            "Either a disk was rolled back to an earlier state, or a clone of the site's disks has "
            "written to the same archive."
        )
        return " ".join([*sentences, _advise(self._group, findings[-1].timeline)])


def is_lasting_write(entry: FeedEntry) -> bool:
    """Return whether an entry has changed data that a site would miss."""
    if entry.command is None or not entry.is_applied:
        return False
    try:
        body = decode_command(entry.command).body
    except MalformedCommand:
        return True  # A later release has applied this entry.
    if isinstance(body, WriteSet):
        return any(map(_is_lasting_operation, body.operations))
    return isinstance(body, Restore)


def _is_lasting_operation(operation: Operation) -> bool:
    if is_transient_operation(operation):
        return False
    return isinstance(operation, Statement) or operation.table.name not in PROCESS_TABLES


def _recorded(other: Timeline, own: Timeline, records: Records) -> list[Finding]:
    """Return the open findings in the archive that apply to the own timeline."""
    if other.cluster_id == own.cluster_id:
        return records.open_findings(own.name)
    # The cluster has been missing these writes since it began, so all its branches are.
    return [
        finding._replace(missing_from=own.name)
        for finding in records.open_findings(None)
        if finding.missing_from.startswith(own.cluster_id.hex())
    ]


def _unresolved_writes(
    foreign: ForeignEntries, segments: list[ArchiveFile], records: Records
) -> Iterator[tuple[int, int]]:
    """Yield the log index and the Unix time of each foreign write that is still unresolved."""
    read_index = 0
    for segment in segments:
        if segment.last <= read_index or records.is_resolved(segment.first, segment.last):
            continue
        try:
            entries = filter(is_lasting_write, foreign.read(segment))
            writes = [(entry.index, entry.time_ms) for entry in entries]
        except ArchiveFileCorrupt:
            writes = [(segment.last, segment.latest_ms)]  # The segment may have contained writes.
        for index, time_ms in writes:
            if index > read_index and not records.is_resolved(index, index):
                yield index, time_ms
        read_index = segment.last


def _create_finding(
    other: Timeline, own: Timeline, segments: list[ArchiveFile], writes: list[tuple[int, int]]
) -> Finding:
    first, earliest_ms = writes[0]
    last, latest_ms = writes[-1]
    if len(writes) == COUNT_MAX:
        end = max(segments, key=attrgetter("last"))
        last = end.last
        latest_ms = end.latest_ms
    return Finding(other.name, first, last, len(writes), earliest_ms, latest_ms, own.name)


def _extent(finding: Finding) -> tuple[int, int]:
    return finding.last, finding.write_count


def _is_related(name: str, own: Timeline) -> bool:
    """Return whether the named timeline descends from the same cluster as the own timeline."""
    return name.partition("-")[0].endswith(own.cluster_id[-ORIGIN_BYTES:].hex())


def _is_successor(other: Timeline, own: Timeline) -> bool:
    is_later = recovery_count(other.cluster_id) > recovery_count(own.cluster_id)
    return is_later and _is_related(other.name, own)


def _advise(group: str, timeline: str) -> str:
    database = database_arguments(group)
    rows = instruction(
        "restore", "latest", "--timeline", timeline, *database, "--missing-rows", "TABLE"
    )
    everything = instruction("restore", "latest", "--timeline", timeline)
    dismissal = instruction("restore", "--dismiss", timeline)
    return (
        f"To copy the missing rows back and keep later writes, {rows}. That omits updates, "
        "deletions, and rows whose primary keys have been reused. To get every write back and "
        f"discard later writes instead, {everything}. When you need nothing more from that "
        f"timeline, {dismissal}."
    )
