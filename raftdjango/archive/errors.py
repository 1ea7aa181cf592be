"""The errors of reading and writing an archive."""

from __future__ import annotations

from raftdjango.fileio.places import FileMissing, PlaceError

ArchiveError = PlaceError
"""The archive cannot do what was asked. No caller cares whether it or its place has failed."""
PieceMissing = FileMissing
"""A file that was listed is no longer there."""


class PieceDamaged(ArchiveError):
    """A file does not have the content that its name promises."""
