"""Compares a fork with the earlier branches of the same database.

The raftnode of an old disk forks the archive as soon as it starts, even if the site then refuses to
serve. Such a fork is the newest timeline, but restoring it would discard the writes of the branch
that it has left. The comparison reads the entries, because the raftnode may have been stopped
before it could record the missing writes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.formats.archive import PointInTimeUnreachable
from raftdjango.formats.archive.missing_writes import Records
from raftdjango.node.archiving.missing_writes import is_lasting_write
from raftdjango.ops.timelines.local_cluster import contains_entry

if TYPE_CHECKING:
    from raftdjango.formats.archive import Timeline


class Fork:
    def __init__(self, timeline: Timeline, earlier_branches: list[Timeline]) -> None:
        """`earlier_branches` must be sorted from oldest to newest, and must not be empty."""
        self.timeline = timeline
        self._earlier_branches = earlier_branches
        self.previous = earlier_branches[-1]

    def is_untouched(self) -> bool:
        """Return whether nobody has written to the fork or dismissed the writes that it omits."""
        own_records = Records(self.timeline)
        # Releases before 0.9, whose timelines are not watched, cannot record a dismissal.
        if own_records.findings or not own_records.is_watched:
            return False
        records = Records(self.previous)
        findings = [item for item in records.findings if item.missing_from == self.timeline.name]
        if findings and not records.open_findings(self.timeline.name):
            return False
        return self._begins_at_divergence() and not _has_other_writes(
            self.timeline, self.timeline.start.first, self._earlier_branches
        )

    def is_missing_writes(self) -> bool:
        first = max(self.timeline.start.first, self.previous.start.first)
        return _has_other_writes(self.previous, first, [self.timeline])

    def _begins_at_divergence(self) -> bool:
        """Return False if pruning or log compaction may have hidden the fork's first writes."""
        fork = self.timeline
        if not fork.segments or not fork.is_intact(fork.segments[0]):
            return False
        index = fork.start.first - 1
        if all(index < branch.start.first for branch in self._earlier_branches):
            return True  # The disk is older than anything that the earlier branches have kept.
        _, cluster_ms = fork.read_segment(fork.segments[0])
        return any(contains_entry(branch, index, cluster_ms) for branch in self._earlier_branches)


def _has_other_writes(timeline: Timeline, first: int, others: list[Timeline]) -> bool:
    """Return whether a timeline may have a write from index `first` on that no other one has."""
    try:
        return any(
            not any(contains_entry(other, entry.index, entry.cluster_ms) for other in others)
            for entry in filter(is_lasting_write, timeline.entries(first, timeline.end.last))
        )
    except PointInTimeUnreachable:
        return True
