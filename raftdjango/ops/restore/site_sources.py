"""Finds the source of each database for a log index, or for the undo points of a restore.

An undo point is spelled `ALIAS:INDEX`, `ALIAS:INDEX:TIMELINE` or `ALIAS:TIMESTAMP`, where the
timestamp names an undo backup on this machine. The undo command thus needs no stored record, and
does not depend on any clock.
"""

from __future__ import annotations

import re
from dataclasses import replace
from typing import TYPE_CHECKING

from raftdjango.conf import backed_up_aliases, get_settings, group_of, replicated_aliases
from raftdjango.formats.archive import ArchiveError, open_archive
from raftdjango.formats.data_dir import layout
from raftdjango.formats.data_dir.undo_backups import UNDO_BACKUP_DAYS
from raftdjango.ops.errors import OperationAborted, UsageError
from raftdjango.ops.restore.request import Source
from raftdjango.ops.restore.undo import UNDO_BACKUPS_MAX
from raftdjango.ops.site_databases import excludable_aliases
from raftdjango.ops.text.times import format_time, parse_index
from raftdjango.ops.timelines.resolver import Scope, TimelineResolver
from raftdjango.ops.timelines.restore_points import find_restore_point, now_ms
from raftdjango.shards.databases import KEYS_ALIAS
from raftdjango.utils.advice import instruction

if TYPE_CHECKING:
    from pathlib import Path

    from raftdjango.formats.archive import PointInTime
    from raftdjango.ops.restore.request import RestoreRequest
    from raftdjango.ops.restore.undo import ArchiveUndo

IDLE_MAX_MS = 10_000
"""A log index identifies a time only if the next entry followed within this period."""
_UNDO_POINT = re.compile(
    r"(?P<alias>[^:]+):(?:(?P<timestamp>\d{8}T\d{12})|(?P<index>\d+)(?::(?P<timeline>.+))?)"
)


def resolve(request: RestoreRequest) -> RestoreRequest:
    """Return a request in which each database has the source that it will be read from."""
    if request.undo_points:
        return _use_undo_points(request)
    if request.all_databases or request.includes_uploads:
        return _extend_log_index(request)
    return request


def _extend_log_index(request: RestoreRequest) -> RestoreRequest:
    """If the restore point is a log index, give the other databases the time of that entry."""
    source = request.source
    if source.as_of is None or parse_index(source.as_of) is None:
        return request
    alias = request.alias
    archive = open_archive(group_of(alias), source.archive)
    resolver = TimelineResolver(Scope.DATABASE, timeline_name=source.timeline)
    point = find_restore_point(alias, archive, resolver, source.as_of, now_ms())
    if request.all_databases:
        _check_identifies_time(request, point.position)
    others = replace(
        source,
        as_of=format_time(point.position.time_ms),
        timeline=point.position.timeline.name if point.other_timelines else "",
    )
    return replace(request, source=others, source_by_alias={alias: source})


def _check_identifies_time(request: RestoreRequest, position: PointInTime) -> None:
    """Reject a log index that would discard more of the other databases' rows than intended.

    In a quiet database, the entry before a mistake can be days older than the mistake. That does
    no harm to the uploads, because the restored rows refer only to earlier files.
    """
    others = set(request.source.aliases) - {request.alias, KEYS_ALIAS, *excludable_aliases()}
    if not others:
        return
    try:
        until_ms = position.timeline.at_index(position.index + 1).time_ms - 1
    except ArchiveError:
        until_ms = now_ms()
    if until_ms - position.time_ms > IDLE_MAX_MS:
        raise OperationAborted(
            f"Nothing was changed. Database {request.alias} was at log index {position.index} from "
            f'"{format_time(position.time_ms)}" to "{format_time(until_ms)}", so that index does '
            f"not identify a restore point for {', '.join(sorted(others))}. Specify a time in that "
            "period instead, without --database. A later time keeps more writes."
        )


def format_archive_undo(alias: str, undo: ArchiveUndo) -> str:
    """Return the argument of `--undo` for a position in the archive."""
    return f"{alias}:{undo.index}:{undo.timeline_name}".removesuffix(":")


def format_backup_undo(alias: str, file: Path) -> str:
    """Return the argument of `--undo` for an undo backup."""
    return f"{alias}:{file.stem.rpartition('-')[2]}"


def _use_undo_points(request: RestoreRequest) -> RestoreRequest:
    """Return a request that restores these undo points, and leaves other databases unchanged."""
    sources = dict(map(_parse_undo_point, request.undo_points))
    if sources.keys().isdisjoint(backed_up_aliases()):  # The cache is restored only by itself.
        alias, source = sources.popitem()
        return replace(request, source=source, alias=alias, all_databases=False)
    others = tuple(alias for alias in backed_up_aliases() if alias not in sources)
    return replace(request, source=Source(excluded_aliases=others), source_by_alias=sources)


def _parse_undo_point(text: str) -> tuple[str, Source]:
    match = _UNDO_POINT.fullmatch(text)
    if match is None or match["alias"] not in replicated_aliases():
        raise UsageError(
            f"{text} is not an undo point of this site. Copy the command that the restore printed. "
            f"To undo a change that the history lists, {instruction('undo', 'ID')} instead."
        )
    alias = match["alias"]
    if match["index"]:
        return alias, Source(as_of=match["index"], timeline=match["timeline"] or "")
    file = get_settings().group_dir(group_of(alias)) / layout.UNDO_BACKUP.format(match["timestamp"])
    if not file.exists():
        raise OperationAborted(
            f"Nothing was changed, because {file} does not exist. Run the command on the machine "
            "that ran the restore, or select that machine with --node. "
            f"Each machine keeps its last {UNDO_BACKUPS_MAX} undo backups, "
            f"for about {UNDO_BACKUP_DAYS} days."
        )
    return alias, Source(file=str(file))
