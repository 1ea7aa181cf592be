"""Describe the archive's coverage and lag for `raftctl status` and the admin page."""

from __future__ import annotations

from typing import TYPE_CHECKING

from django.utils.translation import gettext

from raftdjango.formats.archive.time_index import CLOCK_SKEW_MAX_MS
from raftdjango.formats.archive.timeline import local_time

if TYPE_CHECKING:
    from raftdjango.formats.wire.status import ArchiveStatus


def describe_archive(archive: ArchiveStatus) -> str:
    """Return a one-line description of the `archive` section of a status."""
    sentences = _describe_coverage(archive)
    lag_s = round(archive["lag_s"])
    sentences.append(gettext("Archiving is %(seconds)d s behind.") % {"seconds": lag_s})
    clock_ahead_s = archive["clock_ahead_s"]
    if abs(clock_ahead_s) > CLOCK_SKEW_MAX_MS / 1000:
        text = gettext(
            "This machine's clock is off by %(seconds)+d s and is not used for the archive's "
            "timestamps."
        )
        sentences.append(text % {"seconds": clock_ahead_s})
    if archive["writer"]:
        sentences.append(gettext("The archive is written by %(writer)s to %(place)s.") % archive)
    return f"{' '.join(sentences)} {archive['error']}".rstrip()


def _describe_coverage(archive: ArchiveStatus) -> list[str]:
    """Return sentences that describe the available restore points."""
    oldest_time = archive["oldest_time"]
    complete_since = archive["complete_since"]
    if oldest_time is None:
        return [gettext("There are no restore points yet.")]
    oldest = local_time(round(1000 * oldest_time))
    sentences = [gettext("Restore points go back to %(time)s.") % {"time": oldest}]
    if complete_since is None:
        sentences.append(gettext("There is no base backup for the latest writes yet."))
    elif complete_since > oldest_time:
        since = local_time(round(1000 * complete_since))
        sentences.append(gettext("There have been no gaps since %(time)s.") % {"time": since})
    return sentences
