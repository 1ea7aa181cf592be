"""A machine's disk: in memory, or the real write-ahead log on files with simulated power cuts.

`durable` is the log that the machine may rely on: the writes reported as synced and, after a crash,
whatever was found on disk. The run fails if the disk returns less.
"""

from __future__ import annotations

import errno
import io
import random
from collections import Counter, deque
from pathlib import Path

from raftcore import (
    Compact,
    Entry,
    HardState,
    InstallSnapshot,
    Membership,
    Persist,
    SnapshotMeta,
    align,
)
from raftcore.storage import (
    LogDamaged,
    LogFailed,
    LogNotCompacted,
    LogReader,
    LogStore,
    MemoryLog,
    WriteAheadLog,
)
from raftcore.storage.segment import FRAME_OVERHEAD_BYTES, HEADER_BYTES, decode_header, read_frame
from tests.raftcore.storage.disks import PowerCut, PowerCutDisk
from tests.support.simulated_core.violation import Violation

LogWrite = Persist | Compact | InstallSnapshot
"""The effects that modify a log."""
NEVER = 1 << 60
EVERYTHING = 1 << 40
Content = tuple[HardState, SnapshotMeta | None, int, list[Entry]]
"""The complete state of a log."""
_OWN_CHECK = range(16, 20)
"""The bytes of a frame that are ignored as long as the frame is intact."""


def entries_of(log: LogReader) -> list[Entry]:
    if log.last_index < log.first_index:
        return []
    return list(log.entries(log.first_index, log.last_index, EVERYTHING))


def content_of(log: LogStore) -> Content:
    return log.hard_state, log.snapshot, log.first_index, entries_of(log)


def apply_to(log: LogStore, write: LogWrite) -> None:
    """Carry out a write effect on a log."""
    match write:
        case Persist():
            log.append(write.hard_state, write.entries)
        case Compact():
            log.compact(write.meta, write.through)
        case InstallSnapshot():
            log.reset(write.meta)


def fill(twin: MemoryLog, log: LogStore) -> MemoryLog:
    """Copy `log` into the empty log `twin`, and return `twin`."""
    if log.first_index > 1:
        # The first entry needs a preceding snapshot, whose contents do not matter.
        twin.reset(SnapshotMeta(log.first_index - 1, 0, 0, Membership(frozenset())))
    twin.append(log.hard_state, entries_of(log))
    if log.snapshot is not None:
        twin.compact(log.snapshot, log.first_index - 1)
    return twin


class ReadLog(MemoryLog):
    """The log that the core reads. It counts reads for coverage."""

    def __init__(self, durable: MemoryLog, coverage: Counter[str]) -> None:
        super().__init__()
        self._coverage = coverage
        fill(self, durable)

    def entries(self, first: int, last: int, bytes_max: int) -> tuple[Entry, ...]:
        self._coverage["entries read back from disk"] += 1
        return super().entries(first, last, bytes_max)


class MemoryDisk:
    """An in-memory disk that loses some or all unsynced writes in a crash."""

    def __init__(self, coverage: Counter[str], *, read_early: bool) -> None:
        self.coverage = coverage
        self.read_early = read_early
        self.durable = MemoryLog()
        self.writes: deque[LogWrite] = deque()
        """Writes that have been accepted but not yet synced."""
        self.error: OSError | None = None
        """The error with which writes fail until an operator repairs the disk."""
        self.corrupt = False
        """Whether a bit flip has corrupted this disk."""
        self.log: LogStore

    def boot(self, newest: SnapshotMeta | None) -> LogReader:
        """Return the log for a starting core, aligned with the newest snapshot."""
        self.writes.clear()
        self._align(self.durable, newest)
        self.log = ReadLog(self.durable, self.coverage)
        return self.log

    def _align(self, log: LogStore, newest: SnapshotMeta | None) -> None:
        before = log.snapshot
        align(log, newest)
        if log.snapshot != before:
            self.coverage["log restarted at a start"] += 1

    def take(self, write: LogWrite) -> None:
        self.writes.append(write)
        if self.read_early:
            apply_to(self.log, write)

    def sync(self, count: int) -> list[LogWrite]:
        """Make the oldest `count` writes durable and return them, or raise `LogFailed`."""
        if self.error is not None:
            raise LogFailed(str(self.error))
        writes = [self.writes.popleft() for _ in range(count)]
        for write in writes:
            apply_to(self.durable, write)
            if not self.read_early:
                apply_to(self.log, write)
        return writes

    def crash(self, rng: random.Random, *, keeps_unsynced: bool) -> None:
        """Simulate a crash, in which pending writes may or may not reach the disk."""
        if keeps_unsynced and self.writes:
            kept = rng.randint(0, len(self.writes))
            for write in [self.writes.popleft() for _ in range(kept)]:
                apply_to(self.durable, write)
            if kept:
                self.coverage["unsynced write survived a crash"] += 1
            if self.writes and isinstance(self.writes[0], Persist) and rng.random() < 0.3:
                # A large batch is written in order, so a prefix of it may survive.
                persist = self.writes[0]
                some = rng.randint(0, len(persist.entries))
                self.durable.append(persist.hard_state, persist.entries[:some])
        if self.writes:
            self.coverage["write lost by a crash"] += 1

    def close(self) -> None:
        """Release the disk's resources."""

    def flip_bit(self, rng: random.Random) -> bool:
        """Corrupt data that was synced earlier, and return whether there was any."""
        return False


class _Files(PowerCutDisk):
    """Files that fail on demand.

    After a failed sync, the kernel considers the affected pages clean. A later sync therefore
    succeeds without writing them.
    """

    def __init__(self) -> None:
        super().__init__(NEVER)
        self.error: OSError | None = None
        self._forgotten: list[tuple[Path, int, bytes]] = []

    def _fail(self, *numbers: int) -> None:
        if self.error is not None and self.error.errno in numbers:
            raise self.error

    def create(self, path: Path, size: int) -> None:
        self._fail(errno.ENOSPC)
        super().create(path, size)

    def write(self, file: io.FileIO, data: bytes, offset: int) -> None:
        self._fail(errno.ENOSPC)
        super().write(file, data, offset)
        # Rewriting a range after a failed sync makes it dirty again. Keep its earlier contents, so
        # that a power cut can restore them.
        path = Path(str(file.name))
        for write in [write for write in self._forgotten if write[0] == path]:
            if offset <= write[1] and write[1] + len(write[2]) <= offset + len(data):
                self._forgotten.remove(write)
                self._unsynced.append(write)

    def settle(self, file: io.FileIO) -> None:
        self._fail(errno.EIO)
        super().settle(file)

    def rename(self, path: Path, to: Path) -> None:
        self._fail(errno.EIO)
        super().rename(path, to)

    def sync(self, file: io.FileIO) -> None:
        path = Path(str(file.name))
        if self.error is not None and self.error.errno == errno.EIO:
            self._forgotten += [write for write in self._unsynced if write[0] == path]
            self._unsynced = [write for write in self._unsynced if write[0] != path]
        self._fail(errno.EIO)
        super().sync(file)

    def lose(self, rng: random.Random) -> None:
        self._unsynced = self._forgotten + self._unsynced
        self._forgotten = []
        super().lose(rng)


class FileDisk(MemoryDisk):
    """The real write-ahead log.

    A power cut can interrupt any operation and lose any unsynced sectors. A process crash loses
    nothing, but syncs nothing either.
    """

    log: WriteAheadLog

    def __init__(self, coverage: Counter[str], directory: Path, segment_bytes: int) -> None:
        super().__init__(coverage, read_early=False)
        self.directory = directory
        self._segment_bytes = segment_bytes
        self.files = _Files()
        self._possible: list[Content] = []
        """Log states other than `durable` that are valid at the next start."""
        self._open = False
        self._corruption: tuple[Path, bytes] | None = None
        """The file with a flipped bit and, for the atomically replaced `base`, its contents."""

    def boot(self, newest: SnapshotMeta | None) -> LogReader:
        self.writes.clear()
        self.files.error = self.error
        log = WriteAheadLog.open(
            self.directory,
            segment_bytes=self._segment_bytes,
            disk=self.files,
            prepare_ahead=False,
        )
        self.log = log
        self._open = True
        self._check_corruption()
        found = content_of(log)
        if found != content_of(self.durable):
            if found not in self._possible:
                raise Violation(f"{self.directory.name}: the log forgets what was counted on")
            self.coverage["unsynced write survived a crash"] += 1
            self.durable = fill(MemoryLog(), log)
        self._possible = []
        twin = fill(MemoryLog(), self.durable)
        self._align(twin, newest)
        try:
            align(log, newest)
        except LogFailed:
            # The alignment may have written nothing, only the term, or everything.
            term = fill(MemoryLog(), self.durable)
            term.append(twin.hard_state, ())
            self._possible = [content_of(term), content_of(twin)]
            self.log.close()
            self._open = False
            raise
        self.durable = twin
        self.coverage["started from files"] += 1
        return log

    def _check_corruption(self) -> None:
        """Fail if the log opened although the corrupt file is still there."""
        if self._corruption is None:
            return
        path, content = self._corruption
        if path.exists() and (not content or path.read_bytes() == content):
            raise Violation(f"corruption in {path} goes unnoticed")
        self.coverage["corruption compacted away"] += 1
        self.corrupt = False
        self._corruption = None

    def sync(self, count: int) -> list[LogWrite]:
        self.files.error = self.error
        writes = [self.writes[i] for i in range(count)]
        for write in writes:
            try:
                self._write(write)
            except LogNotCompacted:
                # A failed compaction leaves the log unchanged and usable.
                self.coverage["log could not be compacted"] += 1
                self.writes.remove(write)
        self.log.sync()
        for write in [write for write in writes if write in self.writes]:
            apply_to(self.durable, write)
            self.writes.popleft()
        return writes

    def _write(self, write: LogWrite) -> None:
        if isinstance(write, Compact):
            # A compaction is durable at once, so sync earlier writes first to keep the order.
            self.log.sync()
        apply_to(self.log, write)

    def crash(self, rng: random.Random, *, keeps_unsynced: bool) -> None:
        if not self._open:
            return
        self._open = False
        failed = self.error is not None
        if self.writes and not failed:
            self._write_some(rng)
        elif self.writes:
            # Any prefix of the failed writes may have reached the disk.
            self._remember(len(self.writes))
        if self.writes:
            self.coverage["write lost by a crash"] += 1
        self.log.close()
        if rng.random() < 0.6:
            self.coverage["power cut"] += 1
            self.files.lose(rng)

    def close(self) -> None:
        if self._open:
            self._open = False
            self.log.close()

    def _write_some(self, rng: random.Random) -> None:
        count = rng.randint(1, len(self.writes))
        self._remember(count)
        self.files.error = None
        self.files.operations = rng.randint(0, 6)
        try:
            for write in [self.writes[i] for i in range(count)]:
                self._write(write)
            self.log.sync()
        except PowerCut:
            self.coverage["power cut during a write"] += 1
        self.files.operations = NEVER

    def _remember(self, count_max: int) -> None:
        """Record every prefix of the pending writes as a valid state after the restart."""
        twin = fill(MemoryLog(), self.durable)
        for write in [self.writes[i] for i in range(count_max)]:
            apply_to(twin, write)
            self._possible.append(content_of(twin))

    def flip_bit(self, rng: random.Random) -> bool:
        frames = []
        for path in sorted(self.directory.glob("*.wal")):
            content = path.read_bytes()
            offset = HEADER_BYTES
            header = decode_header(content)
            while header and (frame := read_frame(content, offset, header.seal)) is not None:
                length = FRAME_OVERHEAD_BYTES + len(frame[0])
                frames.append((path, offset, length))
                offset += length
        # Skip the last frame: corruption there looks like a torn write, and is truncated.
        if len(frames) < 3:
            return False
        path, offset, length = rng.choice(frames[:-1])
        at = rng.choice([n for n in range(length) if n not in _OWN_CHECK])
        base = self.directory / "base"
        if base.exists() and rng.random() < 0.2:
            path = base
            offset = 0
            at = rng.randrange(base.stat().st_size)
        with io.FileIO(path, "r+") as file:
            file.seek(offset + at)
            byte = file.read(1)[0]
            file.seek(offset + at)
            file.write(bytes([byte ^ 1 << rng.randrange(8)]))
        self.corrupt = True
        self._corruption = path, path.read_bytes() if path == base else b""
        return True


__all__ = ["FileDisk", "LogDamaged", "LogFailed", "MemoryDisk", "entries_of"]
