"""Passes a large file from one machine to another in chunks, under the digest of the whole."""

from __future__ import annotations

import hashlib
import os
from typing import TYPE_CHECKING

from raftdjango.files.modes import private

if TYPE_CHECKING:
    from pathlib import Path

    from raftdjango.files.progress import Progress

CHUNK_BYTES = 1024 * 1024
SYNC_BYTES = 4 * CHUNK_BYTES
"""One sync at the end would stall the logs on the same disk, and outlast its request."""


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

    def __init__(self, path: Path, size: int, digest: bytes) -> None:
        self.path, self.size, self.digest = path, size, digest
        self.received = self._synced = 0
        self._sum = hashlib.sha256()
        open(path, "wb", opener=private).close()

    @property
    def is_complete(self) -> bool:
        """Whether all of the file is here. It is then durable, and has the digest."""
        return self.received >= self.size

    def add(self, data: bytes) -> None:
        """Append the next chunk."""
        received = self.received + len(data)
        with self.path.open("r+b") as file:
            file.seek(self.received)
            file.write(data)
            file.flush()
            if received >= min(self.size, self._synced + SYNC_BYTES):
                os.fsync(file.fileno())
                self._synced = received
        self._sum.update(data)
        if received >= self.size and self._sum.digest() != self.digest:
            raise DamagedOnItsWay("it was damaged on its way")
        self.received = received


class DamagedOnItsWay(OSError):
    """A file has arrived with another digest than was announced."""
