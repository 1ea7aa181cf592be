"""Finds a change by one of its commits.

A commit records how long ago its origin began, but nothing records when an origin ends. The search
therefore runs from that beginning to the end of the archive, in every database.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from django.utils.translation import gettext

from raftdjango.backends.node_client.ids import ORIGIN_SLICE
from raftdjango.formats.entries.origins import read_origin
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.history.changes import OWN_HISTORY, ChangeId, CommitRange
from raftdjango.ops.history.collecting import (
    ChangeBuilder,
    Collector,
    Undos,
    change_key,
    machine_names,
)
from raftdjango.ops.history.commits import (
    Meter,
    first_entry_index,
    gap_before,
    index_at,
    is_commit,
    last_entry_index,
    proposal_id_of,
    read_entries,
)
from raftdjango.ops.history.window import archived_aliases, committed_index, current_timeline
from raftdjango.utils.advice import command, instruction
from raftdjango.utils.files.progress import no_progress

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from raftdjango.formats.archive import Timeline
    from raftdjango.formats.entries.feed import FeedEntry
    from raftdjango.ops.history.changes import Change, Source
    from raftdjango.ops.history.collecting import Undo
    from raftdjango.ops.history.commits import Gap
    from raftdjango.utils.files.progress import ProgressCallback

SEARCH_MARGIN_MS = 5 * 60_000
"""Allows for the delay between a proposal and its commit, and for the clocks of other leaders."""


def find_change(
    id: ChangeId,  # noqa: A002
    *,
    source: Source = OWN_HISTORY,
    progress: ProgressCallback = no_progress,
) -> Change:
    """Return the whole change to which a commit belongs, in all databases.

    Raise `OperationAborted` if there is no such commit, or if the archive may be missing a part.
    """
    timelines = _current_timelines(id.alias, source)
    entry = _commit_at(timelines[id.alias], id)
    origin = read_origin(entry.command or b"")
    since_ms = _search_start_ms(timelines[id.alias], entry, origin.age_ms if origin else 0)
    firsts = {alias: index_at(timeline, since_ms) for alias, timeline in timelines.items()}
    firsts[id.alias] = min(firsts[id.alias], id.index)

    undos = Undos()
    key = change_key(proposal_id_of(entry.command or b""), origin)
    collector = Collector([key], undos)
    total = sum(timelines[alias].end.last + 1 - first for alias, first in firsts.items())
    meter = Meter(progress, total)
    gaps: list[Gap] = []
    for alias, timeline in timelines.items():
        gaps += gap_before(timeline)
        entries = read_entries(timeline, firsts[alias], last_entry_index(timeline), gaps)
        collector.read(alias, meter(entries))
    builder = collector.builders[key]
    if gap := builder.gap_within(gaps):
        raise _incomplete(id, builder.build(undos, {}, is_whole=False), gap)
    return builder.build(undos, machine_names(), is_whole=True)


def find_commits(
    alias: str,
    first: int,
    last: int,
    *,
    source: Source = OWN_HISTORY,
    progress: ProgressCallback = no_progress,
) -> Change:
    """Return a change that has only the commits of a range with the origin id of its two ends."""
    timeline = current_timeline(alias, source)
    ends = [_commit_at(timeline, ChangeId(alias, index)) for index in (first, last)]
    origin_id, last_origin_id = map(_origin_id, ends)
    if origin_id != last_origin_id:
        raise OperationAborted(
            gettext(
                "The commits %(first)s and %(last)s were made by different requests or processes. "
                "To list the commits that belong to the first, %(advice)s."
            )
            % {
                "first": ChangeId(alias, first),
                "last": ChangeId(alias, last),
                "advice": instruction("history", "--change", ChangeId(alias, first)),
            }
        )
    builder = ChangeBuilder()
    for entry in Meter(progress, last + 1 - first)(timeline.entries(first, last)):
        if entry.command and _origin_id(entry) == origin_id:
            builder.add(alias, entry, read_origin(entry.command))
    return builder.build(Undos(), machine_names(), is_whole=False)


def find_undos(since_ms: int, skipped_aliases: Collection[str]) -> dict[bytes, Undo]:
    """Return the undos since about a time, by origin id, or none if the archive has a gap."""
    undos = Undos()
    collector = Collector([], undos)
    gaps: list[Gap] = []
    for alias in archived_aliases():
        if alias not in skipped_aliases:
            timeline = current_timeline(alias)
            first = index_at(timeline, since_ms)
            collector.read(alias, read_entries(timeline, first, last_entry_index(timeline), gaps))
    # A gap may hide the undo of an undo.
    return {} if gaps else undos.by_origin


def split_change(change: Change, *, source: Source = OWN_HISTORY) -> Iterator[Change]:
    """Yield each commit of a change as a change of its own, one database after another."""
    machines = machine_names()
    for alias, indexes in change.commits.items():
        timeline = current_timeline(alias, source, indexes[-1])
        wanted = set(indexes)
        for entry in timeline.entries(indexes[0], indexes[-1]):
            if entry.index in wanted:
                builder = ChangeBuilder()
                builder.add(alias, entry, read_origin(entry.command or b""))
                yield builder.build(Undos(), machines, is_whole=False)


def _current_timelines(alias: str, source: Source) -> dict[str, Timeline]:
    # A timeline's name is specific to one database, so a named timeline is read alone.
    aliases = [alias] if source.timeline else [*archived_aliases(source), alias]
    # Noting all positions first lets the archives catch up at the same time.
    indexes = {name: committed_index(name) for name in dict.fromkeys(aliases)}
    return {name: current_timeline(name, source, index) for name, index in indexes.items()}


def _origin_id(entry: FeedEntry) -> bytes:
    return proposal_id_of(entry.command or b"")[ORIGIN_SLICE]


def _commit_at(timeline: Timeline, commit: ChangeId) -> FeedEntry:
    if commit.index < first_entry_index(timeline):
        raise OperationAborted(
            gettext(
                "The change %(id)s is older than the archive. To list the backups from which you "
                "can restore rows, %(advice)s."
            )
            % {"id": commit, "advice": instruction("backups")}
        )
    if commit.index <= last_entry_index(timeline):
        (entry,) = timeline.entries(commit.index, commit.index)
        if is_commit(entry):
            return entry
    raise OperationAborted(
        gettext("There is no change with the id %(id)s. To list the changes, %(advice)s.")
        % {"id": commit, "advice": instruction("history")}
    )


def _search_start_ms(timeline: Timeline, entry: FeedEntry, age_ms: int) -> int:
    """Return a time before the first commit of an entry's origin, even if a clock has jumped."""
    # Cluster time never jumps, so it finds the entries from that time by whatever clock they had.
    cluster_ms = entry.cluster_ms - age_ms - SEARCH_MARGIN_MS
    first = next(file.first for file in timeline.segments if file.cluster_ms >= cluster_ms)
    entries = read_entries(timeline, first, entry.index, [])
    earliest = next((item for item in entries if item.cluster_ms >= cluster_ms), entry)
    return min(item.time_ms - (item.cluster_ms - cluster_ms) for item in (earliest, entry))


def _incomplete(commit: ChangeId, change: Change, gap: Gap) -> OperationAborted:
    indexes = change.commits[commit.alias]
    reason = gap.reason or gettext("It began before the archive does.")
    return OperationAborted(
        gettext(
            "The archive may be missing some commits of the change %(id)s. %(reason)s To undo only "
            "the commits that the archive has in this database, run: %(command)s"
        )
        % {
            "id": commit,
            "reason": reason,
            "command": command(
                "undo", "--commits", CommitRange(commit.alias, indexes[0], indexes[-1])
            ),
        }
    )
