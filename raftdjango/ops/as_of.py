"""Finds the moment in the archive that an operator means by `--as-of`."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, NamedTuple

from django.utils.translation import gettext

from raftdjango.archive import MomentMissing
from raftdjango.archive.dating import Present
from raftdjango.archive.reader import described
from raftdjango.client.local_database import local_state
from raftdjango.conf import database_path
from raftdjango.ops.errors import CommandRefused
from raftdjango.ops.own_entries import check_are_own
from raftdjango.ops.timelines import archiving, choose
from raftdjango.ops.times import format_time, parse_index, parse_time

if TYPE_CHECKING:
    from raftdjango.archive import Archive, Moment, Timeline
    from raftdjango.archive.reader import Choice

CATCH_UP_S, POLL_S = 15.0, 0.25
"""How long the archive may take to get the entries that this machine has applied."""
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


def present(alias: str) -> Present:
    """Return this machine's time, with what its raftnode thinks of that."""
    status = archiving(alias)
    return Present(now_ms(), 1000 * status.get("clock_ahead_s", 0) if status else 0)


def parse_moment(text: str, typed_ms: int | None = None) -> tuple[int | None, int | None]:
    """Return the log index and the time that a text may be. "latest" is neither."""
    if (index := parse_index(text)) is None and text.strip().lower() != LATEST:
        return None, parse_time(text, typed_ms or now_ms())
    return index, None


def find_moment(
    alias: str,
    archive: Archive,
    text: str,
    timeline: str = "",
    typed_ms: int | None = None,
    choice: Choice | None = None,
) -> Understood:
    """Return the moment of a time, a log index or "latest". Raise `ArchiveError` if it is lost.

    A time such as "10 minutes ago" counts from `typed_ms`, by default from now. `choice` has
    the timelines if they are chosen already.
    """
    index, asked_ms = parse_moment(text, typed_ms)
    choice = choice or choose(alias, archive, timeline)
    newest, is_behind = choice.timelines[-1], False
    end = newest.end
    if index > end.last if index is not None else (asked_ms or end.latest_ms) >= end.latest_ms:
        is_behind = lags(alias, newest)
    try:
        if index is not None:
            moment = choice.at_index(index)
        elif asked_ms is not None:
            moment = choice.at_time(asked_ms, present(alias))
        else:
            moment = choice.newest().at_index(newest.end.last)
    except MomentMissing as missing:
        if not (others := other_timelines(archive, newest)):
            raise
        raise CommandRefused(
            gettext("%(why)s With --timeline you can choose %(others)s.")
            % {"why": missing, "others": described(others)}
        ) from missing
    if not timeline:
        check_are_own(alias, moment.timeline, moment.index)
    is_latest = moment.index >= moment.timeline.end.last
    if is_behind and is_latest and asked_ms and moment.timeline is newest:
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
    return Understood(moment, asked_ms, is_latest, other_timelines(archive, moment.timeline))


def other_timelines(archive: Archive, timeline: Timeline) -> list[Timeline]:
    """Return the archive's timelines besides this one."""
    found = archive.timelines() if len(archive.names()) > 1 else []
    return [each for each in found if each.name != timeline.name]


def lags(alias: str, timeline: Timeline) -> bool:
    """Return whether this cluster's timeline lacks entries of this machine, even after a wait."""
    state = local_state(database_path(alias))
    if state is None or state.cluster_id != timeline.cluster_id:
        return False
    status = archiving(alias)
    is_own = status is None or status["timeline"] in {None, timeline.name}
    return is_own and not wait_for_archive(alias, timeline)


def wait_for_archive(alias: str, timeline: Timeline, index: int | None = None) -> bool:
    """Wait a moment for an entry, by default this machine's last. Say whether it has come."""
    if index is None:
        state = local_state(database_path(alias))
        index = state.applied_index if state else 0
    deadline = time.monotonic() + CATCH_UP_S
    while not timeline.bases_for(index):
        if time.monotonic() > deadline or not archiving(alias):
            return False
        time.sleep(POLL_S)
        timeline.refresh()
    return True
