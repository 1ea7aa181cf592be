"""The files of an archive: their names, and their content.

A name says all that is needed to plan a restore, so a listing replaces an index that writers would
have to share. It has a checksum of the content, so no writer overwrites a file with other data.
"""

from __future__ import annotations

import gzip
import hashlib
import re
import zlib
from typing import IO, TYPE_CHECKING, NamedTuple, cast

import msgpack  # type: ignore[import-untyped]

from raftdjango.archive.errors import ArchiveError, ArchiveFileCorrupt
from raftdjango.entries.feed import FeedEntry

if TYPE_CHECKING:
    from collections.abc import Sequence
    from io import BufferedReader

FORMAT = 1
BASES, MERGED, RECENT = "bases", "entries", "recent"
"""The folders of a timeline. `RECENT` stays short, because writers list it every few seconds."""
BASE, ENTRIES, RESTORE = "base", "entries", "restore"
"""The endings of names. With ".gz", some storages would unpack a file on its way."""
SEGMENT_BYTES = 8 * 1024 * 1024
"""A segment ends after the entry with which its commands reach this size."""
GZIP_LEVEL = 1
"""Higher levels save about a tenth, for three times the processor time."""

_NAME = re.compile(
    # A storage that does not overwrite adds a suffix to the name of a file that it has already.
    rf"(\d+)_(\d+)_(\d+)_(\d+)_(\d+)_([0-9a-f]{{16}})_([A-Za-z0-9-]+)(?:_\w+)?"
    rf"\.({BASE}|{ENTRIES}|{RESTORE})"
)


class ArchiveFile(NamedTuple):
    """One file: a base, which is the database as of one entry, or a segment of entries."""

    first: int
    last: int
    earliest_ms: int
    latest_ms: int
    cluster_ms: int
    """The cluster time of the entry `last`. Two histories of one cluster differ in it."""
    checksum: str
    machine: str
    """The machine that wrote the file, as `in_names()` spells it."""
    kind: str
    name: str = ""
    """The path in the archive."""

    @property
    def file_name(self) -> str:
        """The name that a new file gets."""
        return (
            f"{self.first:012}_{self.last:012}_{self.earliest_ms}_{self.latest_ms}"
            f"_{self.cluster_ms}_{self.checksum}_{self.machine}.{self.kind}"
        )

    @property
    def replayable(self) -> int:
        """The last entry that can be replayed. The data of a restore is not in its entry."""
        return self.last - (self.kind == RESTORE)


def parse_name(name: str) -> ArchiveFile | None:
    """Return the piece at this path, or None if the file is something else."""
    if (match := _NAME.fullmatch(name.rpartition("/")[2])) is None:
        return None
    first, last, earliest_ms, latest_ms, cluster_ms = map(int, match.groups()[:5])
    return ArchiveFile(
        first, last, earliest_ms, latest_ms, cluster_ms, match[6], match[7], match[8], name
    )


def in_names(machine: str) -> str:
    """Return a machine's name without the characters that separate the parts of a file's name."""
    return re.sub(r"[^A-Za-z0-9]", "-", machine)


def checksum(file: IO[bytes]) -> str:
    """Return the checksum of a whole file, and rewind it."""
    file.seek(0)
    digest = hashlib.file_digest(cast("BufferedReader", file), "sha256")
    file.seek(0)
    return digest.hexdigest()[:16]


def encode_segment(entries: Sequence[FeedEntry], after_ms: int) -> bytes:
    """Encode consecutive entries. `after_ms` is the cluster time of the one before them, or -1."""
    rows = [
        (each.term, each.cluster_ms, each.time_ms, each.command, each.verdict, each.rejection)
        for each in entries
    ]
    data = msgpack.packb([FORMAT, entries[0].index, after_ms, rows])
    return gzip.compress(data, GZIP_LEVEL, mtime=0)


def decode_segment(piece: ArchiveFile, data: bytes) -> tuple[list[FeedEntry], int]:
    """Return what `encode_segment` was given."""
    try:
        version, *content = msgpack.unpackb(gzip.decompress(data), use_list=False)
        if version != FORMAT:
            raise ArchiveError(
                f"{piece.name} has format {version}, and this version of raftdjango knows format "
                f"{FORMAT}. Upgrade this machine."
            )
        first, after_ms, rows = content
        entries = [FeedEntry(index, *row) for index, row in enumerate(rows, first)]
    except (OSError, EOFError, zlib.error, ValueError, TypeError) as error:
        raise ArchiveFileCorrupt(f"{piece.name} is damaged: it cannot be unpacked.") from error
    if (first, first + len(entries) - 1) != (piece.first, piece.last):
        raise ArchiveFileCorrupt(
            f"{piece.name} is damaged: it has other entries than its name says."
        )
    return entries, after_ms
