"""Describes the period that the archive can restore, for `raftdjango backups`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftdjango.archive import ArchiveError, open_archive
from raftdjango.conf import backed_up_aliases, get_settings, group_of
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.subcommands.formatting import format_table
from raftdjango.ops.text.times import format_time, local_time
from raftdjango.ops.timelines.resolver import Scope, TimelineResolver
from raftdjango.wire.advice import site_command

if TYPE_CHECKING:
    from raftdjango.archive.timeline import Span
    from raftdjango.ops.dialog import Dialog


def show_archive_range(dialog: Dialog) -> list[dict[str, Any]]:
    """Display the ranges of restore points, and return them for the JSON output."""
    if not get_settings().archive:
        dialog.say("The site has no archive, because RAFTDJANGO['ARCHIVE'] is not set.")
        return []
    spans = [(alias, span) for alias in backed_up_aliases() for span in _spans(alias)]
    rows = [[alias, format_time(span.first_ms), format_time(span.last_ms)] for alias, span in spans]
    dialog.say("The archive has these restore points:")
    dialog.say(format_table(["database", "earliest", "latest write"], rows))
    dialog.say(f"To restore the site as of a time, run:\n    {site_command('restore TIME')}")
    dialog.say(f"To find and undo a single mistake, run:\n    {site_command('history')}")
    return [
        {
            "database": alias,
            "since": local_time(span.first_ms).isoformat(),
            "until": local_time(span.last_ms).isoformat(),
        }
        for alias, span in spans
    ]


def _spans(alias: str) -> list[Span]:
    try:
        selector = TimelineResolver(Scope.DATABASE).timelines(alias, open_archive(group_of(alias)))
        return [span for timeline in selector.timelines for span in timeline.spans()]
    except (OperationAborted, ArchiveError) as error:
        raise OperationAborted(f"The archive of {alias} cannot be listed. {error}") from error
