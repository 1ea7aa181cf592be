"""Reads the entries that a compaction has dropped, but that are still in a segment file.

Compaction removes only whole segments, so the oldest segment usually begins before the log does.
A driver can use those entries to repair a state machine that has lost more than the log contains.
"""

from __future__ import annotations

from pathlib import Path

from raftcore.storage.disk import Disk
from raftcore.storage.log_base import read_base
from raftcore.storage.record import decode_record, record_entries
from raftcore.storage.recovery import read_index
from raftcore.storage.segment import FRAME_OVERHEAD_BYTES, HEADER_BYTES, decode_header, read_frame
from raftcore.storage.segment_folder import SegmentFolder
from raftcore.types import Entry


def read_compacted_entries(path: Path) -> list[Entry]:
    """Return consecutive committed entries that end just before a closed log's first entry.

    The list may be empty. Change no file, and raise `LogDamaged` if the log is corrupt.
    """
    first_index = read_index(path).first_index
    disk = Disk()
    folder = SegmentFolder(path, disk, segment_bytes=0, prepare_ahead=False)
    base = read_base(folder.base, disk)
    entries: list[Entry] = []
    for sequence in folder.sequences():
        if base is not None and sequence >= base.segment:
            _read_segment(disk.read(folder.segment(sequence)), entries, first_index)
    return entries if entries and entries[-1].index == first_index - 1 else []


def _read_segment(content: bytes, entries: list[Entry], first_index: int) -> None:
    """Update `entries` with a segment's entries before `first_index`, in the order of writing."""
    header = decode_header(content)
    offset = HEADER_BYTES
    while header is not None and (frame := read_frame(content, offset, header.seal)) is not None:
        payload, _, _ = frame
        offset += FRAME_OVERHEAD_BYTES + len(payload)
        record = decode_record(payload)
        if not record.terms or record.first_index >= first_index:
            continue
        # A frame replaces the entries from its first index on, which were never committed.
        while entries and entries[-1].index >= record.first_index:
            entries.pop()
        if entries and entries[-1].index + 1 != record.first_index:
            entries.clear()
        entries.extend(record_entries(record, 0, first_index - record.first_index))
