"""Transfers a large file between machines in chunks, and verifies it with a SHA-256 digest."""

from __future__ import annotations

import hashlib
import os
from typing import TYPE_CHECKING

from raftdjango.utils.files import durable, unsynced
from raftdjango.utils.files.durable import SYNC_BYTES

if TYPE_CHECKING:
    from pathlib import Path

    from raftdjango.utils.files.progress import ProgressCallback

CHUNK_BYTES = 1024 * 1024
CHUNKS_IN_FLIGHT_MAX = 4
"""Maximum number of chunks in flight. Pipelining keeps both the sender and the receiver busy."""
UNSYNCED_BYTES = SYNC_BYTES + CHUNK_BYTES
"""Number of bytes at the end of a partial file that cannot be trusted after a power failure."""


def digest_of(path: Path, progress: ProgressCallback) -> bytes:
    """Return the SHA-256 digest of a file, reporting progress in bytes."""
    digest = hashlib.sha256()
    size = path.stat().st_size
    with path.open("rb") as file:
        while data := file.read(CHUNK_BYTES):
            digest.update(data)
            progress(file.tell(), size)
    return digest.digest()


class IncomingFile:
    """A file that is being received in chunks. Its methods block and may raise `OSError`."""

    def __init__(self, path: Path, size: int, digest: bytes, *, resume: bool = False) -> None:
        """Create the file, or continue an interrupted transfer if `resume` is true.

        When a transfer is resumed, the final digest check also covers the data received earlier.
        """
        self.path = path
        self.size = size
        self.digest = digest
        self._hash = hashlib.sha256()
        self._flusher = durable.IncrementalFlusher()
        self._pending_chunks: dict[int, bytes] = {}
        with unsynced.open_file(path, "r+b" if resume else "w+b") as file:
            existing_bytes = min(size, os.fstat(file.fileno()).st_size)
            self.received = max(0, existing_bytes - UNSYNCED_BYTES)
            file.truncate(self.received)
            while data := file.read(CHUNK_BYTES):
                self._hash.update(data)

    @property
    def is_complete(self) -> bool:
        """Whether the whole file has been received, synced to disk and verified."""
        return self.received >= self.size

    def put(self, offset: int, data: bytes) -> None:
        """Accept a chunk at the given offset. Chunks may arrive out of order or more than once."""
        has_room = len(self._pending_chunks) < CHUNKS_IN_FLIGHT_MAX
        if offset == self.received or (offset > self.received and has_room):
            self._pending_chunks[offset] = data
        while chunk := self._pending_chunks.pop(self.received, None):
            self.add(chunk)

    def add(self, data: bytes) -> None:
        """Append the next chunk, and verify the file's digest if this is the last chunk."""
        received = self.received + len(data)
        is_last = received >= self.size
        with unsynced.open_file(self.path, "r+b") as file:
            file.seek(self.received)
            file.write(data)
            file.flush()
            if is_last:
                durable.sync_stream(file)
            else:
                self._flusher.flush(file.fileno())
        self._hash.update(data)
        if is_last and self._hash.digest() != self.digest:
            raise CorruptedInTransit("The file was corrupted in transit.")
        self.received = received


class CorruptedInTransit(OSError):
    """Raised when the digest of a received file does not match the expected digest."""
