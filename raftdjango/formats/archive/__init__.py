"""The archive's file format and reader. Reading requires neither a raftnode nor a database.

docs/internals/formats.md describes the files, and `raftdjango.node.archiving` writes them.
"""

from __future__ import annotations

from raftdjango.formats.archive.errors import ArchiveError
from raftdjango.formats.archive.files import ArchiveFile
from raftdjango.formats.archive.reader import Archive, open_archive
from raftdjango.formats.archive.timeline import PointInTime, PointInTimeUnreachable, Span, Timeline

__all__ = [
    "Archive",
    "ArchiveError",
    "ArchiveFile",
    "PointInTime",
    "PointInTimeUnreachable",
    "Span",
    "Timeline",
    "open_archive",
]
