"""Keeps the entries that come while a replica downloads a copy of the database.

The entries wait on this machine's disk, so no source has to keep its log for a slow download.
"""

from __future__ import annotations

import os
from collections import deque
from tempfile import TemporaryFile
from typing import TYPE_CHECKING

from raftdjango.wire.replica_pb2 import Entries

if TYPE_CHECKING:
    from pathlib import Path


class Spool:
    """A queue of entries in a file that has no name."""

    def __init__(self, directory: Path) -> None:
        self._file = TemporaryFile(dir=directory)  # noqa: SIM115 - `close` closes it
        self._sizes: deque[int] = deque()
        self._read_at = 0

    def __len__(self) -> int:
        return len(self._sizes)

    def add(self, entries: Entries) -> None:
        """Append a message, or raise `OSError`."""
        data = entries.SerializeToString()
        self._file.write(data)
        self._file.flush()
        self._sizes.append(len(data))

    def pop(self) -> Entries:
        """Remove and return the first message."""
        size = self._sizes.popleft()
        data = os.pread(self._file.fileno(), size, self._read_at)
        self._read_at += size
        return Entries.FromString(data)

    def close(self) -> None:
        """Give the disk space back."""
        self._file.close()
