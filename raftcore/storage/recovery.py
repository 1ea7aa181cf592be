"""Reads the log at startup, repairs a torn last write, and rejects a corrupt log.

A full segment is checked against its table of contents (see `contents`). The last segment, and any
segment without a valid table, is parsed frame by frame.
"""

from __future__ import annotations

import zlib
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from raftcore.storage.contents import Contents, decode_contents
from raftcore.storage.disk import Disk
from raftcore.storage.errors import LogDamaged
from raftcore.storage.log_base import Base, read_base
from raftcore.storage.log_index import LogIndex
from raftcore.storage.record import decode_record, record_hard_state
from raftcore.storage.segment import (
    FRAME_OVERHEAD_BYTES,
    HEADER_BYTES,
    Header,
    decode_header,
    frame_follows,
    is_zero,
    looks_torn,
    read_frame,
    written_bytes,
)
from raftcore.storage.segment_folder import FIRST_SEQUENCE, SegmentFolder
from raftcore.types import HardState, SnapshotMeta


@dataclass(slots=True)
class Segment:
    """The header and running totals of a segment that is in use."""

    header: Header
    content_bytes: int = 0
    """The total size of the segment's frames."""
    checksum: int = 0
    """The CRC of the bytes of all the segment's frames."""


@dataclass(slots=True)
class Recovered:
    """The result of recovery: the log's index, its hard state, and the next write position."""

    index: LogIndex = field(default_factory=LogIndex)
    hard_state: HardState = field(default_factory=HardState)
    chain: int = 0
    """The CRC of the last frame read, which the next frame must repeat as `previous`."""
    sequence: int = FIRST_SEQUENCE - 1
    """The number of the newest segment with a header, or one less than the first segment's number
    if none has a header.
    """
    offset: int = HEADER_BYTES
    """The offset in the newest segment at which the next frame will be written."""
    last_frame: int = 0
    """The offset of the newest segment's last frame, or 0 if that segment has only a header."""
    size: int = 0
    """The file size of the newest segment."""
    segments: dict[int, Segment] = field(default_factory=dict)
    """The segments in use, by number, oldest first."""
    snapshot: SnapshotMeta | None = None
    anchored: bool = True
    """Whether recovery has read a frame that starts at or before the log's first index.

    Until then, the entries of frames are skipped. After a compaction the oldest frames may continue
    entries from removed segments, and a later frame replaces them.
    """

    @classmethod
    def from_base(cls, base: Base | None) -> Recovered:
        """Return the state with which recovery starts, before it has read any segment."""
        if base is None:
            return cls()
        return cls(
            index=LogIndex(base.first_index),
            hard_state=base.hard_state,
            chain=base.chain,
            sequence=base.segment - 1,
            snapshot=base.snapshot,
            anchored=False,
        )

    def contents(self) -> Contents:
        """Return the table of contents of the segment that was read last."""
        segment = self.segments[self.sequence]
        return Contents(
            segment.content_bytes,
            segment.checksum,
            self.chain,
            self.hard_state,
            self.index.newest(self.sequence, self.index.last_index),
        )


class _Scan(NamedTuple):
    """The state of a log as read from its files, and the repairs that the files need."""

    state: Recovered
    base: Base | None
    content: bytes
    """The content of the last segment."""
    torn: bool
    not_begun: bytes | None
    without_contents: dict[int, Contents]


def read_index(path: Path) -> LogIndex:
    """Return the index that a closed log will have once it is opened, without changing any file."""
    disk = Disk()
    return _scan(SegmentFolder(path, disk, segment_bytes=0, prepare_ahead=False), disk).state.index


def _scan(folder: SegmentFolder, disk: Disk) -> _Scan:
    base = read_base(folder.base, disk)
    state = Recovered.from_base(base)
    sequences = _sequences_in_use(folder, base)
    not_begun = _not_begun(folder.segment(sequences[-1]), disk) if sequences else None
    if not_begun is not None:
        sequences.pop()
    content, without_contents = _read_segments(folder, sequences, state, disk)
    torn = bool(sequences) and _has_torn_tail(folder.segment(sequences[-1]), content, state)
    return _Scan(state, base, content, torn, not_begun, without_contents)


def recover(folder: SegmentFolder, disk: Disk) -> Recovered:
    """Read all segments and repair a torn last write.

    If this raises `LogDamaged`, no file was modified.
    """
    state, base, content, torn, not_begun, without_contents = _scan(folder, disk)
    # Change nothing until everything is read, so that corrupt files are left untouched. Sync the
    # directory, because a visible file name may not be durable yet. That includes the preallocated
    # next segment, whose name is not synced again later.
    disk.sync_folder(folder.path)
    if base is not None:
        folder.remove_before(base.segment)
    for sequence, contents in without_contents.items():
        folder.put_contents(sequence, contents)
    if state.segments:
        state.size = len(content)
        path = folder.segment(state.sequence)
        if torn:
            _wipe(path, content, state.offset, disk)
        _make_durable(path, content[: state.offset], state.last_frame, disk)
    if not_begun:
        _wipe(folder.segment(state.sequence + 1), not_begun, 0, disk)
    return state


def _read_segments(
    folder: SegmentFolder, sequences: list[int], state: Recovered, disk: Disk
) -> tuple[bytes, dict[int, Contents]]:
    """Add the segments to `state`, in order.

    Return the content of the last segment, and a new table of contents for each full segment that
    had no valid table.
    """
    content = b""
    without_contents: dict[int, Contents] = {}
    for sequence in sequences:
        content = disk.read(folder.segment(sequence))
        header = _check_header(folder, sequence, content, state)
        state.segments[sequence] = Segment(header)
        state.sequence = sequence
        full = sequence != sequences[-1]
        if not (full and _load_contents(folder.contents(sequence), content, state, disk)):
            _replay(folder.segment(sequence), content, state)
            if full:
                without_contents[sequence] = state.contents()
    return content, without_contents


def _sequences_in_use(folder: SegmentFolder, base: Base | None) -> list[int]:
    """Return the numbers of the segments to read, from the base's segment on.

    Raise `LogDamaged` if the numbers have a gap, or if the base's segment is missing.
    """
    sequences = folder.sequences()
    first = FIRST_SEQUENCE
    if base is not None:
        first = base.segment
        sequences = [sequence for sequence in sequences if sequence >= first] or [first + 1]
    for expected, sequence in enumerate(sequences, first):
        if sequence != expected:
            raise LogDamaged(folder.segment(expected), 0, "this segment is missing")
    return sequences


def _make_durable(path: Path, content: bytes, start: int, disk: Disk) -> None:
    """Write the last frame again, unchanged, and sync it.

    The frame is readable, but may not be on disk. The process may have exited before its sync, or
    the sync may have failed, after which many kernels treat the pages as written. From now on this
    node relies on the frame, so it must survive a power failure.
    """
    with disk.open(path) as file:
        disk.write(file, content[start:], start)
        disk.sync(file)


def _not_begun(path: Path, disk: Disk) -> bytes | None:
    """Return None if the segment has a valid header, and otherwise the bytes written to it so far.

    A segment without a valid header was only preallocated, and is empty or has a torn header. It
    contains no entries, because a header is durable before the first frame is written.
    """
    content = disk.read(path)
    if decode_header(content) is not None:
        return None
    if not is_zero(content, HEADER_BYTES):
        raise LogDamaged(path, 0, "the segment's header is not what was written")
    return content[: written_bytes(content)]


def _check_header(folder: SegmentFolder, sequence: int, content: bytes, state: Recovered) -> Header:
    path = folder.segment(sequence)
    header = decode_header(content)
    if header is None:
        raise LogDamaged(path, 0, "the segment's header is not what was written")
    if header.sequence != sequence:
        raise LogDamaged(path, 0, f"this is segment {header.sequence}")
    gap = state.anchored and header.first_index > state.index.last_index + 1
    if header.chain != state.chain or gap:
        # The previous segment ends too early or is missing. Report the corruption in that segment.
        if state.segments:
            path, offset = folder.segment(state.sequence), state.offset
            raise LogDamaged(path, offset, "a record that was written here is damaged or missing")
        raise LogDamaged(path, 0, "earlier segments are missing")
    return header


def _load_contents(path: Path, content: bytes, state: Recovered, disk: Disk) -> bool:
    """Index a full segment from its table of contents. Return False if the table is missing or does
    not match the segment.
    """
    try:
        contents = decode_contents(disk.read(path))
    except OSError:
        return False
    if contents is None:
        return False
    end = HEADER_BYTES + contents.content_bytes
    if zlib.crc32(memoryview(content)[HEADER_BYTES:end]) != contents.checksum:
        return False
    index, segment_index = state.index, contents.segment_index
    state.anchored = state.anchored or bool(
        segment_index.frame_firsts and segment_index.first_index <= index.first_index
    )
    if segment_index.frame_firsts and state.anchored:
        index.extend(state.sequence, segment_index)
    segment = state.segments[state.sequence]
    segment.content_bytes, segment.checksum = contents.content_bytes, contents.checksum
    state.hard_state = contents.hard_state
    state.chain = contents.chain
    state.offset = end
    return True


def _replay(path: Path, content: bytes, state: Recovered) -> None:
    """Add a segment's frames to `state`, stopping at the first incomplete or invalid frame."""
    index, segment = state.index, state.segments[state.sequence]
    offset = HEADER_BYTES
    state.last_frame = 0
    while (frame := read_frame(content, offset, segment.header.seal)) is not None:
        payload, previous, crc = frame
        if previous != state.chain:
            raise LogDamaged(path, offset, "a record is missing before this one")
        length = FRAME_OVERHEAD_BYTES + len(payload)
        try:
            record = decode_record(payload)
            first = record.first_index
            state.anchored = state.anchored or bool(record.terms and first <= index.first_index)
            if record.terms and state.anchored:
                index.replace_from(first, record.terms, record.kinds)
                index.add_frame(first, state.sequence, offset, length)
        except (ValueError, IndexError) as error:
            raise LogDamaged(path, offset, f"a record that cannot be read ({error})") from error
        if (hard_state := record_hard_state(record)) is not None:
            state.hard_state = hard_state
        state.chain = crc
        state.last_frame = offset
        offset += length
        segment.content_bytes += length
    segment.checksum = zlib.crc32(memoryview(content)[HEADER_BYTES:offset])
    state.offset = offset


def _has_torn_tail(path: Path, content: bytes, state: Recovered) -> bool:
    """Return whether a torn write follows the last complete frame.

    Raise `LogDamaged` if anything other than zeros or a torn write is there.
    """
    offset, seal = state.offset, state.segments[state.sequence].header.seal
    if is_zero(content, offset):
        return False
    next_frame = frame_follows(content, offset, seal)
    if next_frame is not None:
        problem = f"the record here is not what was written, and a later one stands at {next_frame}"
        raise LogDamaged(path, offset, problem)
    if not looks_torn(content, offset, seal):
        raise LogDamaged(path, offset, "the last record was complete and is not what was written")
    return True


def _wipe(path: Path, content: bytes, offset: int, disk: Disk) -> None:
    """Overwrite a torn write with zeros, after saving a copy in another file.

    Otherwise a shorter new frame could later be followed by the remains of the torn write.
    """
    torn = content[offset : written_bytes(content)]
    saved_path = path.with_name(f"{path.stem}.torn-at-{offset}")
    disk.create(saved_path, len(torn))
    for target, position, data in ((saved_path, 0, torn), (path, offset, bytes(len(torn)))):
        with disk.open(target) as file:
            disk.write(file, data, position)
            disk.sync(file)
