"""A machine's snapshot store, including the snapshot that it is receiving.

Snapshots are stored atomically and durably. Any snapshot may suffer a bit flip, so each has a
checksum that readers verify.
"""

from __future__ import annotations

import random
import zlib
from collections import Counter
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from raftcore import SnapshotMeta
from raftcore.messages import Snapshot
from raftcore.storage import LogReader, SnapshotDamaged, SnapshotFailed

if TYPE_CHECKING:
    from tests.support.simulated_core.disk import MemoryDisk

KEPT = 3
"""The number of snapshots to keep.

This allows for the newest snapshot known to the core, plus a local snapshot and a received snapshot
that have not been reported to the core yet.
"""


@dataclass(slots=True)
class Stored:
    """A complete snapshot."""

    meta: SnapshotMeta
    content: bytes
    checksum: int

    @property
    def corrupt(self) -> bool:
        return zlib.crc32(self.content) != self.checksum

    def read(self) -> bytes:
        """Return the content, or raise `SnapshotDamaged` if it is corrupt."""
        if self.corrupt:
            raise SnapshotDamaged(str(self.meta.index), "a bit has flipped")
        return self.content


@dataclass(slots=True)
class Unfinished:
    """A partly received snapshot, which is lost when the process exits."""

    message: Snapshot
    """The message of the current transfer."""
    boots: int
    """The sender's boot count when the transfer started."""
    content: bytearray = field(default_factory=bytearray)
    good: bytearray = field(default_factory=bytearray)
    """The content without any bit flips."""


class Shelf:
    """An in-memory snapshot store."""

    def __init__(self, coverage: Counter[str], disk: MemoryDisk) -> None:
        self.coverage = coverage
        self.disk = disk
        self.stored: list[Stored] = []
        """The complete snapshots, oldest first."""
        self.unfinished: Unfinished | None = None
        self.lost = False
        """Whether a snapshot was lost or discarded as corrupt, and has not been replaced."""

    @property
    def newest(self) -> SnapshotMeta | None:
        return self.stored[-1].meta if self.stored else None

    @property
    def corrupt(self) -> bool:
        """Whether a snapshot is corrupt, or was lost and has not been replaced."""
        coming = self.unfinished
        flipped = coming is not None and coming.content != coming.good
        return flipped or self.lost or any(snapshot.corrupt for snapshot in self.stored)

    def find(self, meta: SnapshotMeta) -> Stored | None:
        """Return the snapshot at the index of `meta`, or None."""
        found = [snapshot for snapshot in self.stored if snapshot.meta.index == meta.index]
        return found[0] if found else None

    def put(self, meta: SnapshotMeta, content: bytes) -> None:
        """Store a snapshot durably, and keep only the newest `KEPT`.

        Raises `SnapshotFailed`.
        """
        if self.disk.error is not None:
            raise SnapshotFailed(str(self.disk.error))
        self.remove(meta)
        self.stored.append(Stored(meta, content, zlib.crc32(content)))
        self.stored.sort(key=lambda snapshot: snapshot.meta.index)
        del self.stored[:-KEPT]
        self.lost = False

    def put_at_crash(self, rng: random.Random, meta: SnapshotMeta, content: bytes) -> None:
        """Simulate a crash during `put`: the snapshot is stored completely or not at all."""
        if self.disk.error is None and rng.random() < 0.5:
            self.put(meta, content)

    def remove(self, meta: SnapshotMeta) -> None:
        self.stored = [snapshot for snapshot in self.stored if snapshot.meta.index != meta.index]

    def crash(self) -> None:
        """Discard the partly received snapshot."""
        if self.unfinished is not None:
            self.coverage["crash while a snapshot came in"] += 1
            self.unfinished = None

    def check_start(self, log: LogReader) -> None:
        """Hook with which `FileShelf` checks the real store's starting point."""

    def boot(self) -> SnapshotMeta | None:
        """Discard corrupt snapshots at startup, and return the newest intact one."""
        whole = [snapshot for snapshot in self.stored if not snapshot.corrupt]
        if len(whole) < len(self.stored):
            self.coverage["corrupt snapshot noticed at a start"] += 1
            self.lost = True
            self.stored = whole
        return self.newest

    def flip_bit(self, rng: random.Random) -> bool:
        """Corrupt a random snapshot, and return whether one was corrupted."""
        if self.unfinished is not None and self.unfinished.content and rng.random() < 0.8:
            content = self.unfinished.content
            content[rng.randrange(len(content))] ^= 1 << rng.randrange(8)
            return True
        if not self.stored or self.corrupt:
            return False
        self._flip_stored(rng.choice((self.stored[-1], *self.stored)), rng)
        return True

    def flip_bit_in(self, meta: SnapshotMeta, rng: random.Random) -> None:
        """Corrupt the given snapshot."""
        stored = self.find(meta)
        if stored is not None:
            self._flip_stored(stored, rng)

    def _flip_stored(self, stored: Stored, rng: random.Random) -> None:
        content = bytearray(stored.content)
        content[rng.randrange(len(content))] ^= 1 << rng.randrange(8)
        stored.content = bytes(content)
