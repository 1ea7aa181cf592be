"""Passes a large file from one machine to another in chunks, under the digest of the whole."""

from __future__ import annotations

import hashlib
import os
from typing import TYPE_CHECKING

from raftdjango.fileio.durable import SYNC_BYTES, Pacer
from raftdjango.fileio.modes import private

if TYPE_CHECKING:
    from pathlib import Path

    from raftdjango.fileio.progress import Progress

CHUNK_BYTES = 1024 * 1024
WINDOW = 4
"""How many chunks are on their way at a time, so that neither end waits for the other."""
UNSYNCED_BYTES = SYNC_BYTES + CHUNK_BYTES
"""So much of the end of an incoming file may be wrong after a power cut."""


def digest_of(path: Path, progress: Progress) -> bytes:
    """Return the digest of a file. `progress` counts bytes."""
    digest, size = hashlib.sha256(), path.stat().st_size
    with path.open("rb") as file:
        while data := file.read(CHUNK_BYTES):
            digest.update(data)
            progress(file.tell(), size)
    return digest.digest()


class IncomingFile:
    """A file that arrives in chunks. Its methods block, and raise `OSError`."""

    def __init__(self, path: Path, size: int, digest: bytes, *, goes_on: bool = False) -> None:
        """With `goes_on`, keep what an earlier process has received. The digest covers that too."""
        self.path, self.size, self.digest = path, size, digest
        self._sum, self._pacer = hashlib.sha256(), Pacer()
        self._early: dict[int, bytes] = {}
        with open(path, "r+b" if goes_on else "w+b", opener=private) as file:
            self.received = max(0, min(size, os.fstat(file.fileno()).st_size) - UNSYNCED_BYTES)
            file.truncate(self.received)
            while data := file.read(CHUNK_BYTES):
                self._sum.update(data)

    @property
    def is_complete(self) -> bool:
        """Whether all of the file is here. It is then durable, and has the digest."""
        return self.received >= self.size

    def put(self, offset: int, data: bytes) -> None:
        """Take a chunk that may have overtaken others, or that is here already."""
        if offset == self.received or (offset > self.received and len(self._early) < WINDOW):
            self._early[offset] = data
        while chunk := self._early.pop(self.received, None):
            self.add(chunk)

    def add(self, data: bytes) -> None:
        """Append the next chunk."""
        received = self.received + len(data)
        with self.path.open("r+b") as file:
            file.seek(self.received)
            file.write(data)
            file.flush()
            (os.fsync if received >= self.size else self._pacer.keep_up)(file.fileno())
        self._sum.update(data)
        if received >= self.size and self._sum.digest() != self.digest:
            raise CorruptedInTransit("it was damaged on its way")
        self.received = received


class CorruptedInTransit(OSError):
    """A file has arrived with another digest than was announced."""
