"""Buffer the entries that arrive while a replica is downloading a snapshot.

The entries are stored on the replica's disk so that the source does not have to retain its log for
the duration of a slow download.
"""

from __future__ import annotations

import os
from collections import deque
from tempfile import TemporaryFile
from typing import TYPE_CHECKING

from raftdjango.formats.wire.replica_pb2 import Entries

if TYPE_CHECKING:
    from pathlib import Path


class Spool:
    """A queue of `Entries` messages that is backed by an anonymous temporary file."""

    def __init__(self, directory: Path) -> None:
        self._file = TemporaryFile(dir=directory)  # noqa: SIM115 - closed by `close`
        self._sizes: deque[int] = deque()
        self._read_offset = 0

    def __len__(self) -> int:
        return len(self._sizes)

    def add(self, entries: Entries) -> None:
        """Append a message to the queue. Raise `OSError` if it cannot be written."""
        data = entries.SerializeToString()
        self._file.write(data)
        self._file.flush()
        self._sizes.append(len(data))

    def pop(self) -> Entries:
        """Remove and return the oldest message."""
        size = self._sizes.popleft()
        data = os.pread(self._file.fileno(), size, self._read_offset)
        self._read_offset += size
        return Entries.FromString(data)

    def close(self) -> None:
        """Close the temporary file, which frees its disk space."""
        self._file.close()
