"""Describes the periods that the archive can restore, for the `backups` command."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftdjango.conf import backed_up_aliases, get_settings, group_of
from raftdjango.formats.archive import ArchiveError, open_archive
from raftdjango.formats.archive.reader import has_data, main_group
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.text.tables import format_table
from raftdjango.ops.text.times import format_time, local_time
from raftdjango.ops.timelines.local_cluster import own_timeline
from raftdjango.ops.timelines.resolver import Scope, TimelineResolver
from raftdjango.utils.advice import command

if TYPE_CHECKING:
    from raftdjango.formats.archive.timeline import Span, Timeline
    from raftdjango.ops.dialog import Dialog


def show_archive_range(dialog: Dialog) -> list[dict[str, Any]]:
    """Display the ranges of restore points, and return them for the JSON output."""
    dialog.say("")
    if not get_settings().archive:
        dialog.say("The site has no archive, because RAFTDJANGO['ARCHIVE'] is not set.")
        return []
    spans = [(alias, span) for alias in backed_up_aliases() for span in _spans(alias)]
    rows = [[alias, format_time(span.first_ms), format_time(span.last_ms)] for alias, span in spans]
    dialog.say("The archive has these restore points:")
    dialog.say(format_table(["database", "earliest", "latest write"], rows))
    dialog.say(f"To restore the site as of a time, run:\n    {command('restore', 'TIME')}")
    dialog.say(f"To find and undo a single mistake, run:\n    {command('history')}")
    return [_span_json(alias, span) for alias, span in spans]


def show_other_timelines(dialog: Dialog) -> list[dict[str, Any]]:
    """Display the restore points that other clusters have left, and return them for the JSON."""
    if not get_settings().archive:
        return []
    try:
        timelines = {alias: _other_timelines(alias) for alias in backed_up_aliases()}
        restorable = _restorable_sites(timelines)
    except (OperationAborted, ArchiveError) as error:
        raise OperationAborted(
            f"The archive's other timelines cannot be listed. {error}"
        ) from error
    spans = [
        (alias, timeline.name, span)
        for alias, others in timelines.items()
        for timeline in others
        for span in timeline.spans()
    ]
    if spans:
        _show_spans_of_timelines(dialog, spans)
    for timeline in restorable:
        dialog.say(
            f"To restore the site that was last archived at {format_time(timeline.times()[1])}, "
            "run the following command, which replaces all current data. For an earlier point, "
            "replace 'latest' with a time."
        )
        dialog.say(f"    {_restore_command(timeline)}")
    return [_span_json(alias, span) | {"timeline": name} for alias, name, span in spans]


def _show_spans_of_timelines(dialog: Dialog, spans: list[tuple[str, str, Span]]) -> None:
    rows = [
        [alias, format_time(span.first_ms), format_time(span.last_ms), name]
        for alias, name, span in spans
    ]
    dialog.say("")
    dialog.say(
        "The following restore points are from other clusters, such as this site before a "
        "recovery. They never expire, unless their own cluster is still running. Delete a "
        "timeline's directory from the archive once you no longer need it, but not before this "
        "site has restore points of its own in every database."
    )
    dialog.say(format_table(["database", "earliest", "latest write", "timeline"], rows))


def _other_timelines(alias: str) -> list[Timeline]:
    archive = open_archive(group_of(alias))
    timelines = archive.timelines()
    own = own_timeline(alias, archive, timelines)
    return [timeline for timeline in timelines if timeline is not own]


def _restorable_sites(timelines: dict[str, list[Timeline]]) -> list[Timeline]:
    """Return the main database's timelines that have data. Each identifies a whole site."""
    aliases = {group_of(alias): alias for alias in timelines}
    main_timelines = timelines[aliases[main_group(aliases)]]
    return [item for item in main_timelines if item.is_reachable(item.end.last) and has_data(item)]


def _restore_command(timeline: Timeline) -> str:
    return command("restore", "latest", "--timeline", timeline.name)


def _span_json(alias: str, span: Span) -> dict[str, Any]:
    return {
        "database": alias,
        "since": local_time(span.first_ms).isoformat(),
        "until": local_time(span.last_ms).isoformat(),
    }


def _spans(alias: str) -> list[Span]:
    try:
        selector = TimelineResolver(Scope.DATABASE).timelines(alias, open_archive(group_of(alias)))
        return [span for timeline in selector.timelines for span in timeline.spans()]
    except (OperationAborted, ArchiveError) as error:
        raise OperationAborted(f"The archive of {alias} cannot be listed. {error}") from error
