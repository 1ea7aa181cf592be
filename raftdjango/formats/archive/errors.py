"""Exceptions raised while reading or writing an archive."""

from __future__ import annotations

from raftdjango.utils.files.locations import FileMissing, LocationError

ArchiveError = LocationError
"""An archive operation failed.

This is an alias of `LocationError`, because callers handle archive errors and storage errors in the
same way.
"""
ArchiveFileMissing = FileMissing
"""A file that appeared in a directory listing no longer exists."""


class ArchiveFileCorrupt(ArchiveError):
    """An archive file cannot be decoded, or does not match the checksum or range in its name."""


class FileLeftBehind(ArchiveError):
    """An operation has stored a file, and then failed to delete one. A retry would add another."""
