"""The errors of reading and writing an archive."""

from __future__ import annotations

from raftdjango.fileio.locations import FileMissing, LocationError

ArchiveError = LocationError
"""The archive cannot do what was asked. No caller cares whether it or its place has failed."""
ArchiveFileMissing = FileMissing
"""A file that was listed is no longer there."""


class ArchiveFileCorrupt(ArchiveError):
    """A file does not have the content that its name promises."""
