"""The write-ahead log, which implements `LogStore` with segment files on disk.

A sync writes everything appended since the last sync as one frame. The log never overwrites durable
data. To replace conflicting entries it appends the replacement, so after a crash the log has either
the old entries or the new ones.

Compaction removes whole segments. A small file, the base, records where the log begins. Once a new
base is durable, the segments before it are obsolete and are removed. A compaction does not hold the
log's lock while it waits for the disk.

The docstring of `LogStore` describes the threading rules.
"""

from __future__ import annotations

import io
import os
import threading
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from raftcore.storage.contents import Contents
from raftcore.storage.disk import Disk
from raftcore.storage.entry_runs import check_compaction, check_contiguous, within_bytes
from raftcore.storage.errors import (
    LogDamaged,
    LogFailed,
    LogNotCompacted,
    advice,
    log_failed,
)
from raftcore.storage.log_base import Base
from raftcore.storage.log_index import LogIndex, Span, check_range
from raftcore.storage.record import decode_record, encode_record, record_entries
from raftcore.storage.recovery import Recovered, Segment, recover
from raftcore.storage.segment import (
    FRAME_OVERHEAD_BYTES,
    HEADER_BYTES,
    SEAL_BYTES,
    Header,
    Seal,
    encode_frame,
    read_frame,
)
from raftcore.storage.segment_folder import SegmentFolder
from raftcore.types import Entry, HardState, SnapshotMeta, columns

SEGMENT_BYTES = 16 << 20
FRAME_DATA_BYTES_MAX = 4 << 20
"""Maximum size of the data in one frame. A larger batch is split into several frames, each of which
is synced before the next, but an entry is never split. This limits how much must be read to
retrieve one entry.
"""

FRAME_MARGIN_BYTES = 4 * 1024
"""A generous estimate of the bytes that a frame with few entries needs in addition to their data.
"""


class WriteAheadLog:
    """A `LogStore` on disk."""

    def __init__(self, folder: SegmentFolder, disk: Disk, state: Recovered) -> None:
        """Set up a log from its recovered state. Callers use `open` instead."""
        self._folder = folder
        self._disk = disk
        self._lock = threading.Lock()
        """The lock for the index and the pending entries, which the writer, readers and compaction
        share.
        """
        self._base_lock = threading.Lock()
        """The lock that prevents `compact`, `reset` and `close` from running concurrently."""
        self._snapshot = state.snapshot
        self._index = state.index
        self._hard_state = self._framed_state = state.hard_state
        self._hard_state_pending = False
        self._pending: list[Entry] = []
        self._replacing: int | None = None
        """The segment with the oldest entry that the pending entries replace, if any. Compaction
        must keep that segment until the replacement is durable.
        """
        self._failure: LogFailed | None = None
        self._chain = state.chain
        self._sequence = state.sequence
        self._segments = state.segments
        self._offset = state.offset
        self._size = state.size
        self._file: io.FileIO | None = None
        self._should_end_segment = False

    @classmethod
    def open(
        cls,
        folder: str | os.PathLike[str],
        *,
        segment_bytes: int = SEGMENT_BYTES,
        disk: Disk | None = None,
        prepare_ahead: bool = True,
    ) -> WriteAheadLog:
        """Open the log in `folder`, creating it if necessary.

        Raise `LogDamaged`, `LogLocked`, `LogVersionUnknown` or `LogFailed` if that is not possible.
        """
        folder = Path(folder)
        disk = Disk() if disk is None else disk
        segments = SegmentFolder(folder, disk, segment_bytes, prepare_ahead=prepare_ahead)
        try:
            segments.take()
            log = cls(segments, disk, recover(segments, disk))
            log._start()
        except OSError as error:
            segments.close()
            raise log_failed(folder, "opening it", error) from error
        except BaseException:
            segments.close()
            raise
        return log

    def _start(self) -> None:
        """Open the newest segment for writing, or begin the first segment of a new log."""
        if self._size:
            self._file = self._disk.open(self._folder.segment(self._sequence))
            self._folder.prepare(self._sequence + 1)
        else:
            self._begin_segment(HEADER_BYTES)

    @property
    def snapshot(self) -> SnapshotMeta | None:
        return self._snapshot

    @property
    def first_index(self) -> int:
        return self._index.first_index

    @property
    def last_index(self) -> int:
        return self._index.last_index

    @property
    def hard_state(self) -> HardState:
        return self._hard_state

    @property
    def size_bytes(self) -> int:
        """The total size of the segment files, including the preallocated next segment."""
        return self._folder.size_bytes

    @property
    def content_bytes(self) -> int:
        """The size of the frames written. Unlike `size_bytes`, this excludes preallocated space."""
        with self._lock:
            return sum(segment.content_bytes for segment in self._segments.values())

    @property
    def position(self) -> tuple[int, int]:
        """The segment and offset up to which the log is durable. Only the writer may read this.

        The position never decreases, even after a crash. A driver that records it can therefore
        distinguish a truncated log from a torn write.
        """
        return self._sequence, self._offset

    @property
    def segment_first_index(self) -> int:
        """The index at which the newest segment begins.

        A compaction of all earlier entries removes the files of all earlier segments.
        """
        with self._lock:
            return self._segments[self._sequence].header.first_index

    def end_segment(self) -> None:
        """Make the next write begin a new segment. Any thread may call this.

        A compacted entry stays on disk until its whole segment is obsolete. Use this method to
        limit how long that takes in a log that grows slowly.
        """
        self._should_end_segment = True

    def term(self, index: int) -> int:
        """Return the term of the entry at `index`, or 0 for index 0."""
        with self._lock:
            return self._index.term(index)

    def membership_indexes(self) -> list[int]:
        """Return the indexes of the MEMBERSHIP entries, in order."""
        with self._lock:
            return self._index.membership_indexes()

    def entries(self, first: int, last: int, bytes_max: int) -> tuple[Entry, ...]:
        """Return the entries from `first` to `last` that fit in `bytes_max`, but at least one."""
        with self._lock:
            check_range(first, last, self._index.first_index, self._index.last_index)
            pending = [entry for entry in self._pending if first <= entry.index <= last]
            last_framed = pending[0].index - 1 if pending else last
            spans = self._index.spans(first, last_framed, bytes_max)
            seals = {span.segment: self._segments[span.segment].header.seal for span in spans}
        # Frames are never overwritten, so reading them needs no lock.
        try:
            entries = [
                entry
                for run in _adjacent(spans)
                for entry in self._read(run, seals[run[0].segment])
            ]
        except FileNotFoundError as error:
            # Either a compaction or another program has removed the file meanwhile.
            check_range(first, last, self.first_index, self.last_index)
            raise LogDamaged(Path(error.filename), 0, "this segment is missing") from error
        if not entries or entries[-1].index == last_framed:
            entries += pending
        return within_bytes(entries, bytes_max)

    def bytes_after(self, index: int) -> int:
        """Return the size of the frames, and of the pending data, for the entries after `index`."""
        with self._lock:
            index = max(index, self._index.first_index - 1)
            pending = sum(len(entry.data) for entry in self._pending if entry.index > index)
            return pending + self._index.bytes_after(index, self._last_framed)

    @property
    def _last_framed(self) -> int:
        """The last index that has been written to a frame. Later entries await `sync`."""
        return self._pending[0].index - 1 if self._pending else self._index.last_index

    def _read(self, run: Sequence[Span], seal: Seal) -> Iterator[Entry]:
        """Yield the entries of spans that are adjacent in one segment, using a single disk read."""
        start = run[0].offset
        path = self._folder.segment(run[0].segment)
        content = self._disk.read(path, start, run[-1].offset + run[-1].length - start)
        for span in run:
            frame = read_frame(content, span.offset - start, seal)
            if frame is None:
                raise LogDamaged(path, span.offset, "a record has changed since it was written")
            yield from record_entries(decode_record(frame[0]), span.skip, span.count)

    def append(self, hard_state: HardState | None, entries: Sequence[Entry]) -> None:
        """Buffer the hard state and entries until `sync` writes them; see `LogStore.append`."""
        self._check_alive()
        with self._lock:
            if entries:
                first = check_contiguous(entries, self._index.first_index, self._index.last_index)
                if first <= self._last_framed:
                    self._replacing = self._index.first_segment(first, self._last_framed)
                terms, kinds, _, _ = columns(entries)
                self._index.replace_from(first, terms, kinds)
                if self._pending and first <= self._pending[-1].index:
                    self._pending = [entry for entry in self._pending if entry.index < first]
                self._pending.extend(entries)
            if hard_state is not None:
                self._hard_state = hard_state
                self._hard_state_pending = True

    def sync(self) -> None:
        """Make everything appended durable. If this raises `LogFailed`, the log stays unusable."""
        self._check_alive()
        try:
            while self._pending or self._hard_state_pending:
                self._write_frame(within_bytes(self._pending, FRAME_DATA_BYTES_MAX))
        except OSError:
            with self._fatal_on_error("writing"):
                raise

    def has_room(self, data_bytes: int) -> bool:
        """Return whether this much more data fits in the current segment. Only the writer may call
        this.
        """
        return self._fits(data_bytes + FRAME_MARGIN_BYTES)

    def _fits(self, frame_bytes: int) -> bool:
        return not self._should_end_segment and self._offset + frame_bytes <= self._size

    def _write_frame(self, entries: Sequence[Entry]) -> None:
        """Write and sync one frame with `entries`, which are the oldest pending entries."""
        hard_state = self._hard_state if self._hard_state_pending else None
        payload = encode_record(hard_state, entries)
        if not self._fits(FRAME_OVERHEAD_BYTES + sum(map(len, payload))):
            # Each segment begins with the hard state, so that it does not depend on earlier
            # segments.
            payload = encode_record(self._hard_state, entries)
            self._begin_segment(HEADER_BYTES + FRAME_OVERHEAD_BYTES + sum(map(len, payload)))
        file = self._open_file()
        segment = self._segments[self._sequence]
        frame, crc = encode_frame(payload, self._chain, segment.header.seal, self._offset)
        self._disk.write(file, frame, self._offset)
        self._disk.sync(file)
        checksum = zlib.crc32(frame, segment.checksum)
        with self._lock:
            if entries:
                self._index.add_frame(entries[0].index, self._sequence, self._offset, len(frame))
                del self._pending[: len(entries)]
                self._replacing = None
            self._hard_state_pending, self._framed_state = False, self._hard_state
            segment.content_bytes += len(frame)
            segment.checksum = checksum
        self._chain = crc
        self._offset += len(frame)

    def _begin_segment(self, bytes_min: int) -> None:
        first = self._pending[0].index if self._pending else self._index.last_index + 1
        seal = Seal.drawn(self._disk.noise(SEAL_BYTES))
        header = Header(self._sequence + 1, first, self._chain, seal)
        if self._should_end_segment:
            self._should_end_segment = False
            # The new segment is already preallocated, so its successor is the first to be small.
            self._folder.restart_growth(header.sequence + 1)
        file, size = self._folder.begin(header, bytes_min, self._contents())
        if self._file is not None:
            self._file.close()
        self._file = file
        with self._lock:
            self._sequence = header.sequence
            self._segments[header.sequence] = Segment(header)
        self._offset = HEADER_BYTES
        self._size = size

    def _contents(self) -> Contents | None:
        """Return the current segment's table of contents, or None if it cannot be derived now.

        It cannot be derived while a replacement of entries is pending, because the index in memory
        then differs from what the segment holds.
        """
        with self._lock:
            segment = self._segments.get(self._sequence)
            if segment is None or self._replacing is not None:
                return None
            return Contents(
                segment.content_bytes,
                segment.checksum,
                self._chain,
                self._framed_state,
                self._index.newest(self._sequence, self._last_framed),
            )

    def compact(self, meta: SnapshotMeta, through: int) -> None:
        """Drop the entries up to `through`; see `LogStore.compact`.

        The new base is durable when this returns. After `LogNotCompacted`, the call can be retried.
        """
        with self._base_lock:
            self._check_alive()
            check_compaction(self, meta, through)
            with self._lock:
                first_index = max(through + 1, self._index.first_index)
                segment = self._index.first_segment(first_index, self._last_framed)
                if segment is None:
                    segment = self._replacing or self._sequence
                header = self._segments[segment].header
                # Use the hard state that is on disk. The commit index of a pending hard state may
                # cover entries that have not yet replaced older entries on disk.
                base = Base(meta, first_index, segment, header.chain, self._framed_state)
            unfinished = self._folder.base.with_suffix(".unfinished")
            try:
                self._disk.put(unfinished, base.encode())
            except OSError as error:
                raise LogNotCompacted(
                    f"The Raft log in {self._folder.path} could not be compacted ({error}). It is "
                    f"unchanged and still usable. {advice(error)}"
                ) from error
            with self._fatal_on_error("compacting it"):
                self._disk.rename(unfinished, self._folder.base)
                self._disk.sync_folder(self._folder.path)
            with self._lock:
                self._index.compact(first_index, self._last_framed)
                self._begin_at(base)
            self._remove_before(segment)

    def reset(self, meta: SnapshotMeta) -> None:
        """Replace the whole log with a snapshot, durably; see `LogStore.reset`."""
        with self._base_lock, self._fatal_on_error("replacing it with a snapshot"):
            self._check_alive()
            following = self._sequence + 1
            # Create the segment before the base names it, so that its absence always indicates
            # corruption.
            self._folder.make(following)
            base = Base(meta, meta.index + 1, following, self._chain, self._hard_state)
            unfinished = self._folder.base.with_suffix(".unfinished")
            self._disk.put(unfinished, base.encode())
            self._disk.rename(unfinished, self._folder.base)
            self._disk.sync_folder(self._folder.path)
            with self._lock:
                self._index = LogIndex(base.first_index)
                self._pending.clear()
                self._replacing = None
                self._hard_state_pending, self._framed_state = False, base.hard_state
                self._begin_at(base)
            self._begin_segment(HEADER_BYTES)
            self._remove_before(following)

    def _begin_at(self, base: Base) -> None:
        self._snapshot = base.snapshot
        for sequence in [old for old in self._segments if old < base.segment]:
            del self._segments[sequence]

    def _remove_before(self, sequence: int) -> None:
        # The segments are obsolete, and the next compaction or startup tries again to remove them.
        with suppress(OSError):
            self._folder.remove_before(sequence)

    @contextmanager
    def _fatal_on_error(self, doing: str) -> Iterator[None]:
        """Turn an `OSError` into a permanent `LogFailed`, since only recovery can tell what reached
        the disk.
        """
        try:
            yield
        except OSError as error:
            self._failure = log_failed(self._folder.path, doing, error)
            raise self._failure from error

    def _open_file(self) -> io.FileIO:
        if self._file is None:
            raise LogFailed("The log is closed.")
        return self._file

    def _check_alive(self) -> None:
        if self._failure is not None:
            raise LogFailed(str(self._failure)) from self._failure.__cause__
        self._open_file()

    def close(self) -> None:
        """Close the log's files. Anything that was appended but not synced is discarded."""
        with self._base_lock:
            if self._file is not None:
                self._file.close()
                self._file = None
            self._folder.close()


def _adjacent(spans: Sequence[Span]) -> Iterator[list[Span]]:
    """Group spans that follow each other in one segment."""
    run: list[Span] = []
    for span in spans:
        if run and (run[-1].segment, run[-1].offset + run[-1].length) != (
            span.segment,
            span.offset,
        ):
            yield run
            run = []
        run.append(span)
    if run:
        yield run
