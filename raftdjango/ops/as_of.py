"""Finds the moment in the archive that an operator means by `--as-of`."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, NamedTuple

from django.utils.translation import gettext

from raftdjango.client.local_database import local_state
from raftdjango.conf import database_path
from raftdjango.ops.errors import CommandRefused
from raftdjango.ops.status import Unreachable, wait_until_open
from raftdjango.ops.times import format_time, parse_index, parse_time

if TYPE_CHECKING:
    from raftdjango.archive import Archive, Moment, Timeline

CATCH_UP_S, POLL_S = 15.0, 0.25
"""How long the archive may take to get the entries that this machine has applied."""
STATUS_TIMEOUT_S = 3.0
LATEST = "latest"


class Understood(NamedTuple):
    """A moment, with what the operator should know about it."""

    moment: Moment
    asked_ms: int | None
    """The time that was asked for. None for a log index, and for the archive's latest moment."""
    is_latest: bool
    """Whether the archive has no later entry."""
    other_timelines: list[Timeline]


def now_ms() -> int:
    """Return the time in milliseconds since 1970."""
    return time.time_ns() // 1_000_000


def find_moment(
    alias: str, archive: Archive, text: str, timeline: str = "", typed_ms: int | None = None
) -> Understood:
    """Return the moment of a time, a log index or "latest". Raise `ArchiveError` if it is lost.

    A time such as "10 minutes ago" counts from `typed_ms`, by default from now.
    """
    index, asked_ms = parse_index(text), None
    if index is None and text.strip().lower() != LATEST:
        asked_ms = parse_time(text, typed_ms or now_ms())
    own = own_timeline(alias, archive)
    is_behind = False
    if own is not None and own.name.startswith(timeline):
        end = own.end
        if index > end.last if index is not None else (asked_ms or now_ms()) >= end.latest_ms:
            is_behind = not wait_for_archive(alias, own)
    if index is not None:
        moment = archive.at_index(index, timeline)
    elif asked_ms is not None:
        moment = archive.at_time(asked_ms, timeline)
    else:
        newest = archive.existing(timeline)[-1]
        moment = newest.at_index(newest.end.last)
    is_latest = moment.index >= moment.timeline.end.last
    if is_behind and is_latest and asked_ms and own and own.name == moment.timeline.name:
        raise CommandRefused(
            gettext(
                "The archive ends with entry %(index)s of %(time)s, and this machine's database "
                "has later entries. So the archive may lack writes from before %(asked)s. Take "
                "what it has with --as-of latest, or see why it lags: manage.py raftctl status."
            )
            % {
                "index": moment.index,
                "time": format_time(moment.time_ms),
                "asked": format_time(asked_ms),
            }
        )
    others = archive.timelines() if len(archive.names()) > 1 else []
    others = [each for each in others if each.name != moment.timeline.name]
    return Understood(moment, asked_ms, is_latest, others)


def refuse_earlier_cluster(alias: str, archive: Archive, understood: Understood) -> None:
    """Refuse the end of another cluster's timeline for a time at which this one may have run."""
    state, moment = local_state(database_path(alias)), understood.moment
    is_past_end = understood.asked_ms is not None and understood.is_latest
    if is_past_end and state and state.cluster_id and own_timeline(alias, archive) is None:
        raise CommandRefused(
            gettext(
                "The archive has nothing of this machine's cluster. See why: manage.py raftctl "
                "status. It has another cluster up to %(time)s. To take that, add: --timeline "
                "%(name)s"
            )
            % {"time": format_time(moment.time_ms), "name": moment.timeline.name}
        )


def own_timeline(alias: str, archive: Archive) -> Timeline | None:
    """Return the timeline that the cluster of this machine's database writes, if there is one."""
    state = local_state(database_path(alias))
    found = archive.timelines(f"{state.cluster_id.hex()}-") if state and state.cluster_id else []
    return found[-1] if found else None


def wait_for_archive(alias: str, timeline: Timeline, index: int | None = None) -> bool:
    """Wait a moment for an entry, by default this machine's last. Say whether it has come."""
    if index is None:
        state = local_state(database_path(alias))
        index = state.applied_index if state else 0
    deadline = time.monotonic() + CATCH_UP_S
    while not timeline.bases_for(index):
        if time.monotonic() > deadline or not _is_archiving(alias):
            return False
        time.sleep(POLL_S)
        timeline.refresh()
    return True


def _is_archiving(alias: str) -> bool:
    try:
        return bool(wait_until_open(alias, timeout_s=STATUS_TIMEOUT_S).get("archive"))
    except Unreachable:
        return False
