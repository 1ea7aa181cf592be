"""The naming scheme and encoding of archive files.

File names contain all the metadata needed to plan a restore, so a directory listing can be used
instead of an index that the writers would have to share. Each name also includes a checksum of the
content, so a writer can never overwrite a file with different data.
"""

from __future__ import annotations

import gzip
import hashlib
import re
import zlib
from typing import IO, TYPE_CHECKING, NamedTuple, cast

import msgpack  # type: ignore[import-untyped]

from raftdjango.formats.archive.errors import ArchiveError, ArchiveFileCorrupt
from raftdjango.formats.entries.feed import FeedEntry

if TYPE_CHECKING:
    from collections.abc import Sequence
    from io import BufferedReader

FORMAT = 1
"""Version of the segment encoding."""

BASES = "bases"
"""Subdirectory of a timeline that holds base backups."""
MERGED = "entries"
"""Subdirectory of a timeline that holds merged segments."""
RECENT = "recent"
"""Subdirectory for new segments. Writers list it every few seconds, so it is kept small."""

# File extensions. They omit ".gz" because some storage backends would otherwise decompress the
# files in transit.
BASE = "base"
ENTRIES = "entries"
RESTORE = "restore"

SEGMENT_BYTES = 8 * 1024 * 1024
"""Target size of a segment. A segment ends as soon as it reaches this size."""
UNKNOWN_TIME_MS = -1
"""Placeholder for the cluster time of the entry preceding a segment, if that time is unknown."""

GZIP_LEVEL = 1
"""Compression level. Higher levels save about 10% of the space but triple the CPU time."""

_FILE_NAME_PATTERN = re.compile(
    # Storage backends that never overwrite files append a suffix if the name is already in use.
    rf"(\d+)_(\d+)_(\d+)_(\d+)_(\d+)_([0-9a-f]{{16}})_([A-Za-z0-9-]+)(?:_\w+)?"
    rf"\.({BASE}|{ENTRIES}|{RESTORE})"
)


class ArchiveFile(NamedTuple):
    """The metadata of a base backup or a segment, as encoded in its file name."""

    first: int
    last: int
    earliest_ms: int
    latest_ms: int
    cluster_ms: int
    """Cluster time of the last entry, used to distinguish diverged histories of one cluster."""
    checksum: str
    machine: str
    """Name of the machine that wrote the file, as returned by `sanitize_machine_name()`."""
    kind: str
    name: str = ""
    """Path of the file, relative to the root of the archive."""

    @property
    def file_name(self) -> str:
        """The file name that encodes this metadata."""
        return (
            f"{self.first:012}_{self.last:012}_{self.earliest_ms}_{self.latest_ms}"
            f"_{self.cluster_ms}_{self.checksum}_{self.machine}.{self.kind}"
        )

    @property
    def last_replayable(self) -> int:
        """The index of the last entry that can be replayed.

        A restore cannot be replayed, because its entry does not contain the restored data.
        """
        return self.last - 1 if self.kind == RESTORE else self.last


def parse_name(name: str) -> ArchiveFile | None:
    """Parse the path of an archive file. Return None if the path is not that of an archive file."""
    match = _FILE_NAME_PATTERN.fullmatch(name.rpartition("/")[2])
    if match is None:
        return None
    first, last, earliest_ms, latest_ms, cluster_ms = map(int, match.groups()[:5])
    return ArchiveFile(
        first=first,
        last=last,
        earliest_ms=earliest_ms,
        latest_ms=latest_ms,
        cluster_ms=cluster_ms,
        checksum=match[6],
        machine=match[7],
        kind=match[8],
        name=name,
    )


def sanitize_machine_name(machine: str) -> str:
    """Replace non-alphanumeric characters with hyphens so the name can be used in a file name."""
    return re.sub(r"[^A-Za-z0-9]", "-", machine)


def checksum(file: IO[bytes]) -> str:
    """Return the checksum of the entire file, leaving the file positioned at its start."""
    file.seek(0)
    digest = hashlib.file_digest(cast("BufferedReader", file), "sha256")
    file.seek(0)
    return digest.hexdigest()[:16]


def encode_segment(entries: Sequence[FeedEntry], after_ms: int) -> bytes:
    """Encode consecutive entries as a compressed segment.

    `after_ms` is the cluster time of the preceding entry, or -1 if it is unknown.
    """
    rows = [
        (
            entry.term,
            entry.cluster_ms,
            entry.time_ms,
            entry.command,
            entry.apply_result,
            entry.rejection,
        )
        for entry in entries
    ]
    data = msgpack.packb([FORMAT, entries[0].index, after_ms, rows])
    return gzip.compress(data, GZIP_LEVEL, mtime=0)


def decode_segment(segment: ArchiveFile, data: bytes) -> tuple[list[FeedEntry], int]:
    """Return a segment's entries and the cluster time of the preceding entry (-1 if unknown)."""
    try:
        version, *content = msgpack.unpackb(gzip.decompress(data), use_list=False)
        if version != FORMAT:
            raise ArchiveError(
                f"The archive file {segment.name} uses format {version}, but this release of "
                f"raftdjango supports only format {FORMAT}. Upgrade raftdjango on this machine."
            )
        first, after_ms, rows = content
        entries = [FeedEntry(index, *row) for index, row in enumerate(rows, first)]
    except (OSError, EOFError, zlib.error, ValueError, TypeError) as error:
        raise ArchiveFileCorrupt(
            f"The archive file {segment.name} is corrupt and cannot be decoded."
        ) from error
    if (first, first + len(entries) - 1) != (segment.first, segment.last):
        raise ArchiveFileCorrupt(
            f"The archive file {segment.name} is corrupt: its entries do not match the range of "
            "log indexes in its name."
        )
    return entries, after_ms
