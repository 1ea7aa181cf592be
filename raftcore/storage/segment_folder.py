"""Manages the log's directory: names, creates and removes segment files, and holds the lock."""

from __future__ import annotations

import io
import os
import threading
from contextlib import suppress
from pathlib import Path

from raftcore.storage.contents import Contents
from raftcore.storage.disk import Disk
from raftcore.storage.errors import LogLocked
from raftcore.storage.segment import Header

FIRST_SEQUENCE = 1
FIRST_SEGMENT_BYTES = 128 << 10
"""The size of the first segment. Each later segment is four times as large as its predecessor, up
to the log's `segment_bytes`.

This way, a log that is rarely used takes up little space.
"""
_SUFFIX = ".wal"


class SegmentFolder:
    """Creates, finds and removes the segment files of one log.

    A background thread preallocates the next segment, since filling it with zeros takes longer than
    a commit may wait.
    """

    def __init__(self, path: Path, disk: Disk, segment_bytes: int, *, prepare_ahead: bool) -> None:
        self.path = path
        self._disk = disk
        self._segment_bytes = segment_bytes
        self._prepare_ahead = prepare_ahead
        self._preparing: threading.Thread | None = None
        self._not_prepared = False
        """Whether the preallocation thread failed, in which case a file that it left may not be
        durable.
        """
        self._lock: io.FileIO | None = None
        self._smallest_sequence = FIRST_SEQUENCE

    def take(self) -> None:
        """Create the directory if necessary and lock it. Raise `LogLocked` if another process holds
        the lock.
        """
        self._disk.make_folder(self.path)
        self._lock = io.FileIO(self.path / "lock", "a")
        if not self._disk.lock(self._lock):
            self._lock.close()
            raise LogLocked(self.path)
        for unfinished in self.path.glob("*.unfinished"):
            self._disk.remove(unfinished)

    def segment(self, sequence: int) -> Path:
        return self.path / f"{sequence:016d}{_SUFFIX}"

    def contents(self, sequence: int) -> Path:
        """Return the path of a full segment's table of contents."""
        return self.path / f"{sequence:016d}.contents"

    @property
    def base(self) -> Path:
        """The path of the file that records where a compacted log begins."""
        return self.path / "base"

    def sequences(self) -> list[int]:
        """Return the numbers of the existing segment files, in order."""
        names = (path.stem for path in self.path.glob(f"*{_SUFFIX}"))
        return sorted(int(name) for name in names if name.isdecimal())

    @property
    def size_bytes(self) -> int:
        """The total size of the segment files."""
        size = 0
        # A driver may poll this property, and `Path.glob()` would take several times as long.
        with suppress(OSError), os.scandir(self.path) as files:
            for file in files:
                if file.name.endswith(_SUFFIX):
                    with suppress(FileNotFoundError):  # A compaction has just removed the file.
                        size += file.stat().st_size
        return size

    def begin(
        self, header: Header, bytes_min: int, before: Contents | None = None
    ) -> tuple[io.FileIO, int]:
        """Begin a segment of at least `bytes_min` bytes, and return its open file and its size.

        The header is durable when this returns. `before` is the previous segment's table of
        contents, if known, and is saved as well.
        """
        path = self.make(header.sequence, bytes_min)
        if path.stat().st_size < bytes_min:
            self._disk.extend(path, bytes_min)
        file = self._disk.open(path)
        try:
            self._disk.write(file, header.encode(), 0)
            self._disk.sync(file)
            self.prepare(header.sequence + 1, before)
        except BaseException:
            file.close()
            raise
        return file, path.stat().st_size

    def make(self, sequence: int, bytes_min: int = 0) -> Path:
        """Create a segment's file, filled with zeros, unless it is already preallocated. Return its
        path.
        """
        self._wait()
        path = self.segment(sequence)
        if self._not_prepared or not path.exists():
            # After a failed preallocation, write the whole file again. Syncing it is not enough,
            # since many kernels treat the pages of a failed sync as written.
            self._disk.create(path, max(bytes_min, self._planned_bytes(sequence)))
            self._not_prepared = False
        return path

    def restart_growth(self, sequence: int) -> None:
        """Size the segments from `sequence` on like those of a new log.

        Otherwise a log whose segments end before they are full would grow to the largest size.
        """
        self._smallest_sequence = sequence

    def _planned_bytes(self, sequence: int) -> int:
        # Larger shifts are never needed.
        earlier = min(max(sequence - self._smallest_sequence, 0), 16)
        return min(self._segment_bytes, FIRST_SEGMENT_BYTES << 2 * earlier)

    def remove_before(self, sequence: int) -> None:
        """Remove the segments before `sequence` with their auxiliary files. This may be slow."""
        for contents in sorted(self.path.glob("*.contents")):
            if contents.name < self.contents(sequence).name:
                self._disk.remove(contents)
        stems = [f"{old:016d}" for old in self.sequences() if old < sequence]
        for stem in stems:
            for torn in sorted(self.path.glob(f"{stem}.torn-at-*")):
                self._disk.remove(torn)
            self._disk.remove(self.path / f"{stem}{_SUFFIX}")
        if stems:
            self._disk.sync_folder(self.path)

    def prepare(self, sequence: int, full: Contents | None = None) -> None:
        """Start to preallocate the segment `sequence` in the background, if preallocation is on.

        Also save `full`, the table of contents of the segment before the current one.
        """
        if self._prepare_ahead:
            self._preparing = threading.Thread(
                target=self._prepare, args=(sequence, full), name="raft-log-prepare", daemon=True
            )
            self._preparing.start()
        elif full is not None:
            self.put_contents(sequence - 2, full)

    def _prepare(self, sequence: int, full: Contents | None) -> None:
        try:
            if not self.segment(sequence).exists():
                self._disk.create(self.segment(sequence), self._planned_bytes(sequence))
        except OSError:
            # The current segment is unaffected. `begin` tries again when the segment is needed, and
            # the write that needs it reports any error.
            self._not_prepared = True
        if full is not None:
            self.put_contents(sequence - 2, full)

    def put_contents(self, sequence: int, contents: Contents) -> None:
        """Save a full segment's table of contents. Errors are ignored, since startup works without
        it.
        """
        with suppress(OSError):
            self._disk.put(self.contents(sequence), contents.encode())

    def _wait(self) -> None:
        if self._preparing is not None:
            self._preparing.join()
            self._preparing = None

    def close(self) -> None:
        """Wait for the preallocation thread, and release the directory lock."""
        self._wait()
        if self._lock is not None:
            self._lock.close()
            self._lock = None
