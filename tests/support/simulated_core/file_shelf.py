"""raftcore's real snapshot store, on the same simulated disk as the log.

Power cuts lose what the store has not synced, and disk errors affect both the store and the log.
"""

from __future__ import annotations

import io
import random
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftcore import SnapshotMeta
from raftcore.storage import (
    DiskSnapshots,
    LogReader,
    SnapshotDamaged,
    SnapshotMissing,
    starting_point,
)
from tests.raftcore.storage.disks import PowerCut
from tests.support.simulated_core.shelf import KEPT, Shelf, Stored
from tests.support.simulated_core.violation import Violation

if TYPE_CHECKING:
    from tests.support.simulated_core.disk import FileDisk

_WRITE_BYTES = 200


@dataclass(slots=True)
class FileStored(Stored):
    """A snapshot stored in a file."""

    shelf: FileShelf

    @property
    def corrupt(self) -> bool:
        return self.meta.index in self.shelf.flipped

    def read(self) -> bytes:
        content = self.shelf.content(self.meta)
        if self.corrupt:
            raise Violation(f"corruption in the snapshot {self.meta} goes unnoticed")
        if content != self.content:
            raise Violation(f"the snapshot {self.meta} is not what was written")
        return content


class FileShelf(Shelf):
    """A snapshot store on files. `stored` lists the snapshots that must be durable."""

    disk: FileDisk

    def __init__(self, coverage: Counter[str], disk: FileDisk) -> None:
        super().__init__(coverage, disk)
        self.flipped: set[int] = set()
        """The indexes of the snapshots that have a flipped bit."""
        self._ever: dict[SnapshotMeta, bytes] = {}
        """Every snapshot whose write was ever started."""
        self._store: DiskSnapshots

    def content(self, meta: SnapshotMeta) -> bytes:
        """Read a snapshot from the store."""
        reader = self._store.open(meta)
        try:
            return reader.read(meta.size)
        finally:
            reader.close()

    def put(self, meta: SnapshotMeta, content: bytes) -> None:
        self.disk.files.error = self.disk.error
        self._ever[meta] = content
        writer = self._store.begin(meta)
        for start in range(0, len(content), _WRITE_BYTES):
            writer.write(content[start : start + _WRITE_BYTES])
        if writer.commit() != meta or self._store.latest() is None:
            raise Violation(f"{meta} was kept as something else")
        self.flipped.discard(meta.index)
        self.remove(meta)
        self.stored.append(FileStored(meta, content, 0, self))
        self.stored.sort(key=lambda snapshot: snapshot.meta.index)
        # Corrupt snapshots are unusable, but can still evict others from the store.
        held = self._store.snapshots()
        self.stored = [snapshot for snapshot in self.stored if snapshot.meta in held]
        self.lost = False

    def put_at_crash(self, rng: random.Random, meta: SnapshotMeta, content: bytes) -> None:
        if self.disk.error is not None or meta.index in self.flipped:
            # If a corrupt snapshot were being replaced, the test could not tell which version had
            # survived.
            return
        self.disk.files.error = None
        self._ever[meta] = content
        writer = self._store.begin(meta)
        self.disk.files.operations = rng.randint(0, 4)
        try:
            writer.write(content)
            writer.commit()
        except PowerCut:
            self.coverage["power cut while a snapshot was kept"] += 1
            # A crashed process cannot remove files, so only close the file.
            self.disk.files.operations = 0
            with suppress(PowerCut):
                writer.abort()
        self.disk.files.operations = 1 << 60

    def boot(self) -> SnapshotMeta | None:
        self.disk.files.error = self.disk.error
        self._store = DiskSnapshots(self.disk.directory / "snapshots", disk=self.disk.files)
        held = self._store.snapshots()
        found: list[Stored] = []
        for meta in reversed(held):
            if meta not in self._ever:
                raise Violation(f"{meta} was never written")
            snapshot = FileStored(meta, self._ever[meta], 0, self)
            try:
                snapshot.read()
            except SnapshotDamaged:
                if not snapshot.corrupt:
                    raise
                self.coverage["corrupt snapshot noticed at a start"] += 1
                self.lost = True
            else:
                found.append(snapshot)
        for known in self.stored:
            newer = [meta for meta in held if meta.index > known.meta.index]
            if known.meta not in held and not known.corrupt and len(newer) < KEPT:
                raise Violation(f"the snapshot {known.meta} is lost")
        self.lost = self.lost or any(snapshot.corrupt for snapshot in self.stored)
        self.stored = found
        return super().boot()

    def check_start(self, log: LogReader) -> None:
        """Check that raftcore's `starting_point` chooses the expected snapshot."""
        usable = [
            snapshot.meta for snapshot in self.stored if snapshot.meta.index >= log.first_index - 1
        ]
        expected = usable[-1] if usable else None
        try:
            found, _ = starting_point(self._store, log)
        except (SnapshotDamaged, SnapshotMissing):
            if usable or log.first_index == 1:
                raise
            return
        if found != expected:
            raise Violation(f"a start from {found}, and there is {expected}")

    def _flip_stored(self, stored: Stored, rng: random.Random) -> None:
        path = self._store.path(stored.meta)
        with io.FileIO(path, "r+") as file:
            at = rng.randrange(path.stat().st_size)
            file.seek(at)
            byte = file.read(1)[0]
            file.seek(at)
            file.write(bytes([byte ^ 1 << rng.randrange(8)]))
        self.flipped.add(stored.meta.index)
