"""Says how far back the archive reaches and how far it lags, for `raftctl status` and the admin."""

from __future__ import annotations

from typing import TYPE_CHECKING

from django.utils.translation import gettext

from raftdjango.archive.time_index import SKEW_MS
from raftdjango.archive.timeline import local_time

if TYPE_CHECKING:
    from raftdjango.wire.status import ArchiveStatus


def describe_archive(archive: ArchiveStatus) -> str:
    """Return one line for the key `archive` of a status."""
    oldest, complete = archive["oldest_time"], archive["complete_since"]
    if oldest is None:
        parts = [gettext("no moment yet")]
    else:
        parts = [gettext("back to %(time)s") % {"time": local_time(round(1000 * oldest))}]
        if complete is None:
            parts.append(gettext("no base copy for the latest writes yet"))
        elif complete > oldest:
            since = local_time(round(1000 * complete))
            parts.append(gettext("without a gap since %(time)s") % {"time": since})
    parts.append(gettext("%(seconds)d s behind") % {"seconds": round(archive["lag_s"])})
    if abs(ahead_s := archive.get("clock_ahead_s", 0)) > SKEW_MS / 1000:
        text = gettext("not dated by this machine's clock, which is off by %(seconds)+d s")
        parts.append(text % {"seconds": ahead_s})
    if archive["writer"]:
        parts.append(gettext("written by %(writer)s to %(place)s") % archive)
    return f"{', '.join(parts)}. {archive['error']}".rstrip()
